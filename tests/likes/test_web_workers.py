"""A site of recycled web workers, without any other process, saves every acknowledged like."""

import contextlib
import itertools
import random
import signal
import subprocess
import sys

import pytest
import sqlalchemy as sa

from fencepost.likes import SqlLikes
from support import preloaded
from support.programs import __file__ as programs
from support.releases import PREVIOUS_RELEASE, release_env
from support.until import until_sync
from support.worlds.likes import TABLES, add_item, drifted, likes_table, metadata

PROGRAM = programs.replace("__init__", "web_worker")
ITEMS = range(1, 9)


class Site:
    def __init__(self, stack, url, namespace, database):
        self.url = url
        self.engine = sa.create_engine(database)
        self.acknowledged = set()
        self._stack = stack
        self._arguments = [namespace, database]
        self._users = (f"u{number}" for number in itertools.count())
        stack.callback(self.engine.dispose)
        metadata.create_all(self.engine)
        SqlLikes(self.engine, **TABLES).create_tables()
        for item in ITEMS:
            add_item(self.engine, item)

    def start(self, *flags, env=None, popen=preloaded.SQL.popen):
        command = [sys.executable, PROGRAM, self.url, *self._arguments, *flags]
        pipe = subprocess.PIPE
        worker = popen(command, stdin=pipe, stdout=pipe, bufsize=0, env=env)
        self._stack.enter_context(worker)
        self._stack.callback(worker.kill)
        return worker

    def start_previous(self, *flags):
        return self.start(*flags, env=release_env(PREVIOUS_RELEASE))

    def request(self, worker, line):
        worker.stdin.write(f"{line}\n".encode())
        return worker.stdout.readline() == b"ok\n"

    def like(self, workers, method="like"):
        for worker, item in itertools.product(workers, ITEMS):
            user = next(self._users)
            if self.request(worker, f"{method} {item} {user}"):
                self.acknowledged.add((item, user))

    def unsaved(self):
        with self.engine.connect() as connection:
            rows = connection.execute(sa.select(*likes_table.c["activity_id", "user_id"]))
            return self.acknowledged - {*map(tuple, rows)}

    def wait_until_saved(self):
        until_sync(lambda: not self.unsaved(), "every like is saved", timeout=90, interval=0.05)


@pytest.fixture
def site(server_url, namespace, postgres_url):
    with contextlib.ExitStack() as stack:
        yield Site(stack, server_url, namespace, postgres_url)


def recycle(worker):
    worker.stdin.close()
    assert worker.wait(60) == 0


@pytest.mark.parametrize(
    ("topology", "old_worker", "rounds"),
    [
        ("server", "keep_warm", 1),
        ("cluster", None, 1),
        *(
            pytest.param(topology, old_worker, 4, marks=pytest.mark.robustness)
            for topology in ("server", "cluster")
            for old_worker in (None, "keep_warm", "no_auto_flush", "flusher")
        ),
    ],
)
def test_no_like_is_lost_under_kills_and_freezes(site, request, topology, old_worker, rounds):
    site.url = request.getfixturevalue(topology).url
    workers = [site.start("keep_warm") for _ in range(4)]
    old = [site.start_previous(old_worker)] if old_worker else []
    shuffle = random.Random(1).shuffle
    for _ in range(rounds):  # The first worker leads at first.
        site.like(workers + old)
        frozen, killed, recycled, survivor = workers
        frozen.send_signal(signal.SIGSTOP)
        site.like([survivor, recycled, killed])
        killed.kill()
        site.like(old)
        site.wait_until_saved()
        frozen.send_signal(signal.SIGCONT)
        site.like([frozen, recycled])
        recycle(recycled)
        workers = [frozen, survivor, site.start(), site.start()]
        shuffle(workers)
    site.like(workers)
    for worker in workers + old:
        worker.kill()
    assert site.request(site.start(), "status 1 ann")
    site.wait_until_saved()
    sent = (72 + 16 * len(old)) * rounds + 32
    assert len(site.acknowledged) >= min(sent, 80 * rounds + 1)
    assert drifted(site.engine) == []


@pytest.mark.parametrize(("flags", "unsaved"), [([], 0), (["no_auto_flush"], 8)])
def test_short_script_saves_its_likes_before_it_exits(site, flags, unsaved):
    script = site.start(*flags, popen=subprocess.Popen)
    site.like([script])
    recycle(script)
    assert len(site.acknowledged) == 8
    assert len(site.unsaved()) == unsaved


def test_reader_yields_to_a_writer_of_the_previous_release_and_rescues_its_likes(site, client):
    def leading_rank():
        keys = client.command("KEYS", f"*{client.namespace}*:flusher:*")
        return keys and client.command("HGET", keys[0], "rank")

    reader = site.start()
    writer = site.start_previous()
    assert site.request(reader, "status 1 ann")
    until_sync(lambda: leading_rank() == b"-1", interval=0.01)
    site.like([writer])
    until_sync(lambda: leading_rank() == b"0", interval=0.01)
    site.like([writer])
    writer.kill()
    site.wait_until_saved()
    assert len(site.acknowledged) == 16


def test_forked_child_saves_its_like_before_it_exits(site):
    parent = site.start(popen=subprocess.Popen)
    assert site.request(parent, "status 1 ann")
    assert site.request(parent, "fork like 1 ann")
    parent.send_signal(signal.SIGSTOP)
    site.acknowledged.add((1, "ann"))
    site.wait_until_saved()
