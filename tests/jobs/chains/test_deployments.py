"""Chains on a cluster, in child processes, in a transaction and through the outbox."""

import contextlib
import os
import sys

import pytest
import sqlalchemy as sa

from fencepost import Client, Refused
from fencepost.jobs import PREVIOUS, JobFailed, outbox
from fencepost.testing import DueJobs
from fencepost.wire.cluster.slots import slot_of
from support import preloaded
from support.process import TESTS, python_path
from support.until import TIMEOUT
from support.worlds import held_jobs
from support.worlds.held_jobs import Site

database = held_jobs.database
writing = held_jobs.writing


def test_steps_run_on_all_nodes_of_a_cluster(cluster, namespace):
    broken, failures = [4], []

    def square(n):
        if n in broken:
            raise ValueError(n)
        return n * n

    with Client.from_url(cluster.url, namespace=namespace, timeout=TIMEOUT) as client:
        candidates = [client.jobs(f"q{n}") for n in range(60)]
        by_node = {cluster.owner(slot_of(q.binding.context.keys.bodies)): q for q in candidates}
        home, second, third = queues = [*by_node.values()]
        tasks = [queue.job(retries=0)(square) for queue in queues]
        add_up = second.job(name="add_up")(lambda squares: [sum(squares), squares[:4]])
        note = third.job(name="note")(lambda: failures.append(1))
        parts = [tasks[n % 3].message(n) for n in range(300)]
        with home.worker(), second.worker(), third.worker():
            chain = home.chain.send(parts, add_up.message(PREVIOUS), on_failure=note.message())
            with pytest.raises(JobFailed, match="ValueError: 4"):
                chain.result(wait=TIMEOUT)
            broken.clear()
            home.dead.replay(chain.id)
            assert chain.result(wait=TIMEOUT) == [sum(n * n for n in range(300)), [0, 1, 4, 9]]
        DueJobs(third).run_due()
        assert failures == [1]

        chain = home.chain.send([task.after(60).message(1) for task in tasks])
        DueJobs(home).run_due()
        assert chain.cancel()
        assert [queue.count().due for queue in queues] == [0, 0, 0]


def test_steps_run_in_child_processes(client, server_url, namespace, tmp_path):
    queue = client.jobs("q")
    healthy, crashes = queue.task("healthy"), queue.task("crashes", crashes=1)
    passes = queue.chain.send(queue.task("sends_a_job").message(), [healthy.message()] * 3)
    fails = queue.chain.send(crashes.message(-1), on_failure=healthy.message())
    fed = queue.chain.send(healthy.message(), crashes.message(PREVIOUS))
    env = {"FENCEPOST_URL": server_url, "NAMESPACE": namespace, "PYTHONPATH": python_path(TESTS)}
    command = ["jobs", "work", "support.programs.jobs_app:queue", "--processes", "1"]
    worker = preloaded.WORKER.popen(
        [sys.executable, "-m", "fencepost.cli", *command], cwd=tmp_path, env=os.environ | env
    )
    try:
        pids = passes.result(wait=120)
        assert len(pids) == 3
        assert worker.pid not in pids
        with pytest.raises(JobFailed, match=r"'crashes' .* is dead: .* killed by signal 9"):
            fails.result(wait=120)
        with pytest.raises(JobFailed, match=r"stage 2 of 2 .* exited with status"):
            fed.result(wait=120)
    finally:
        worker.terminate()
        worker.wait()


def test_chain_waits_for_its_transaction(client, writing):
    site = Site(client)
    with writing():
        chain = site.queue.chain.send(site.task.message(1), site.task.message(2))
        assert site.work_elsewhere() == []
        assert site.queue.count().due == 1
    DueJobs(site.queue).run_due()
    assert chain.status().state == "done"


def test_chain_follows_the_commit_through_the_outbox(client, sqlite_url):
    engine, queue, ran = sa.create_engine(sqlite_url), client.jobs("work"), []
    note = queue.job(name="note")(lambda text: ran.append(text) or text)
    outbox.create_tables(engine)
    for text in ("kept", "undone"):
        with contextlib.suppress(KeyError), engine.begin() as connection:
            stages = (note.message(text), note.after(60).message(PREVIOUS))
            outbox.add(connection, queue.chain.named(text), *stages, on_failure=note.message("!"))
            with pytest.raises(Refused, match="PREVIOUS can only be"):
                outbox.add(connection, note, PREVIOUS)
            if text == "undone":
                raise KeyError
    relay = outbox.Relay(client, engine)
    assert relay.once() == 1
    DueJobs(queue).run_due()
    assert relay.cancel(queue, "kept")
    DueJobs(queue).advance(120)
    assert ran == ["kept"]
    engine.dispose()
