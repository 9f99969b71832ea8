"""The outage matrix of a small site on a hosted server that allows 20 connections.

Three web processes serve one request at a time and flush likes. One worker runs the tasks.
"""

import contextlib
import itertools
import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy as sa

from fencepost.likes import SqlLikes
from support import programs
from support.require import require
from support.servers.hosted import QUOTA, HostedServer
from support.servers.postgres import PostgresProcess, has_postgres
from support.servers.valkey import ServerProcess
from support.until import until_sync

from .test_outage_matrix import metadata, post_likes, posts

pytestmark = pytest.mark.robustness
PROGRAM = Path(programs.__file__).with_name("hosted_site.py")
POST = 1
RECOVERY = 90


class HostedSite:
    """The site's processes, and a visitor who checks every response."""

    def __init__(self, stack, hosted, database, log):
        self._stack = stack
        self._database = database
        self._numbers = itertools.count(1)
        self.hosted = hosted
        self.log = log
        self.version = 0
        self.likers = set()
        self.engine = sa.create_engine(database)
        stack.callback(self.engine.dispose)
        metadata.create_all(self.engine)
        SqlLikes(
            self.engine, item=posts.c.id, count=posts.c.like_count, likes=post_likes
        ).create_tables()
        with self.engine.begin() as db:
            db.execute(posts.insert().values(id=POST))
        self._start("worker")
        self.web = [self._start("web") for _ in range(3)]

    def _start(self, role):
        command = [sys.executable, PROGRAM, role, self.hosted.url, self._database]
        with self.log.open("a") as log:
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def recycle(self):
        oldest = self.web.pop(0)
        oldest.stdin.close()
        oldest.wait()
        self.web.append(self._start("web"))

    def request(self, process, *request):
        print(json.dumps(request), file=process.stdin, flush=True)
        response = json.loads(process.stdout.readline())
        assert "error" not in response
        return response

    def pages(self):
        return [self.request(process, "page", POST) for process in self.web]

    def edit_everywhere(self):
        """Edit the post in each process. All processes must show each edit at once."""
        for process in self.web:
            self.version += 1
            self.request(process, "edit", POST, self.version)
            assert {page["version"] for page in self.pages()} == {self.version}

    def like(self, process):
        user = f"user{next(self._numbers)}"
        self.request(process, "like", POST, user)
        self.likers.add(user)

    def query(self, statement):
        with self.engine.connect() as db:
            return set(db.scalars(statement))

    def check_healthy(self):
        hits = [{"version": self.version, "status": "hit"}] * len(self.web)
        until_sync(lambda: self.pages() == hits, "pages are hits", timeout=RECOVERY)
        self.edit_everywhere()
        for process in self.web:
            self.like(process)
        saved = sa.select(post_likes.c.user_id)
        until_sync(lambda: self.query(saved) == self.likers, "likes are saved", timeout=RECOVERY)
        assert self.query(sa.select(posts.c.like_count)) == {len(self.likers)}
        for user in self.likers:
            self.wait_for_log(f"notified {user}.")

    def wait_for_log(self, text):
        until_sync(lambda: text in self.log.read_text(), f"{text} is logged", timeout=RECOVERY)


@pytest.fixture(scope="module")
def postgres():
    require("postgres", has_postgres())
    with PostgresProcess() as postgres:
        yield postgres


@pytest.fixture
def site(postgres, tmp_path):
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(ServerProcess("valkey", "--maxmemory", "25mb"))
        hosted = stack.enter_context(HostedServer(server, limit=20))
        site = HostedSite(stack, hosted, postgres.create_database(), tmp_path / "site.log")
        site.check_healthy()
        yield site


def test_recycled_processes_lose_nothing_and_fit_the_plan(site):
    for _ in range(3):
        site.like(site.web[0])
        site.recycle()
        site.edit_everywhere()
    site.check_healthy()
    assert site.hosted.refused == 0


def test_other_programs_take_the_remaining_connections(site):
    site.hosted.limit = 0
    site.hosted.error = "LOADING the dataset"  # Recovery must need no new connection either.
    assert {page["status"] for page in site.pages()} == {"loaded_unpublished"}
    site.hosted.error = ""
    site.check_healthy()


def test_server_answers_with_errors(site):
    site.hosted.error = QUOTA
    site.recycle()
    site.edit_everywhere()
    site.wait_for_log(QUOTA)
    site.hosted.error = ""
    site.check_healthy()


def test_process_freezes_while_it_saves_likes(site):
    frozen, *others = site.web
    for process in others:  # Only the first process can claim the like.
        process.kill()
    waiting = sa.text("SELECT pid FROM pg_locks WHERE NOT granted")
    with site.engine.begin() as db:
        db.execute(sa.text("LOCK post_likes IN SHARE MODE"))
        site.like(frozen)
        until_sync(lambda: site.query(waiting), "the flusher is in its transaction")
        frozen.send_signal(signal.SIGSTOP)
    site.web = others
    for _ in range(2):
        site.recycle()
    site.check_healthy()
    frozen.send_signal(signal.SIGCONT)
    site.web.append(frozen)
    site.check_healthy()


def test_bug_in_a_task_is_logged_and_stops_nothing_else(site):
    site.request(site.web[0], "send_digest")
    site.wait_for_log("KeyError: 'misspelt'")
    assert "ERROR:fencepost" in site.log.read_text()
    site.check_healthy()
