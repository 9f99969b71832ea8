"""An idle worker and an idle relay send few commands, and still find all work at their next poll."""

import re
import subprocess
import sys
from collections import Counter

import pytest

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.jobs import RateLimit
from fencepost.jobs.outbox import protocol as relaying
from fencepost.jobs.protocol import WorkerIdentity
from fencepost.jobs.worker import connections, loop, maintenance, sorter
from fencepost.lock.scripts import SCRIPTS as LOCK_SCRIPTS
from support.releases import PREVIOUS_RELEASE, release_env
from support.servers.valkey import ServerProcess
from support.until import until_sync
from support.worlds.jobs import QueueDriver, make_job

HOUR = 3600
OLD_PROGRAM = """
import os, sys
from fencepost import Client
queue = Client.from_url(sys.argv[1], namespace=sys.argv[2]).jobs("x")
"""


@pytest.fixture(autouse=True)
def tolerate_pauses(monkeypatch):
    monkeypatch.setattr(maintenance, "MAX_CLOCK_ERROR", 600)


@pytest.fixture
def private():
    with ServerProcess(port=0) as server, Client.from_url(server.url) as client:
        yield client


@pytest.fixture
def hurried(monkeypatch):
    """Make workers idle at once, and leave it to the idle check alone to find work."""
    monkeypatch.setattr(loop, "POLL_INTERVAL", 0.01)
    monkeypatch.setattr(maintenance, "IDLE_AFTER", 0)
    monkeypatch.setattr(maintenance, "CLEANUP_INTERVAL", HOUR)
    monkeypatch.setattr(connections.Connections, "listen", lambda *_: None)


@pytest.fixture
def run_old(server_url, namespace):
    def run(code):
        command = [sys.executable, "-c", OLD_PROGRAM + code, server_url, namespace]
        subprocess.run(command, env=release_env(PREVIOUS_RELEASE), check=True, timeout=120)

    return run


def commands(client):
    stats = client.command("INFO", "commandstats")
    text = stats.decode() if isinstance(stats, bytes) else stats
    return Counter({name: int(calls) for name, calls in re.findall(r"_(\w+):calls=(\d+)", text)})


def pass_polls(worker, count=10):
    target = worker.counts["turns"] + count
    until_sync(lambda: worker.counts["turns"] >= target)


def idle_check(driver):
    driver.take(WorkerIdentity("idle"))
    check = maintenance.IdleCheck(driver.io, driver.keys, "idle")
    check.polled(found_work=False)
    assert not run_sync(check.finds_work())
    return check


@pytest.mark.parametrize("idle_after", [0, HOUR], ids=["idle", "control"])
def test_idle_worker_stays_alive_without_the_script(
    client, driver, hurried, monkeypatch, idle_after
):
    monkeypatch.setattr(maintenance, "IDLE_AFTER", idle_after)
    task = client.jobs("x").job(name="note")(lambda: None)
    task.after(hours=1).send()
    with task.queue.worker() as worker:
        pass_polls(worker)
        last_poll = client.command("HGET", driver.keys.workers, worker.name)
        client.command("ZADD", driver.keys.alive, "XX", 1e15, worker.name)
        pass_polls(worker)
        assert float(client.command("ZSCORE", driver.keys.alive, worker.name)) < 1e15
        unchanged = client.command("HGET", driver.keys.workers, worker.name) == last_poll
        assert unchanged == (idle_after == 0)


def test_check_of_an_empty_queue_is_two_commands(private):
    check = idle_check(QueueDriver(private))
    before = commands(private)
    run_sync(check.finds_work())
    sent = commands(private) - before
    del sent["info"], sent["time"]  # These are also the connection's health check.
    assert sent == {"zadd": 1, "exists": 1}


@pytest.mark.parametrize("has_later_work", [False, True])
@pytest.mark.parametrize(
    "key", ["ready", "claimed", "open", "due", "sleeping", "expiries", "waiting"]
)
def test_next_check_finds_each_kind_of_work(client, driver, key, has_later_work):
    if has_later_work:
        task = client.jobs("x").task("limited", rate_limit=RateLimit(1, HOUR))
        task.after(hours=1).send()
    check = idle_check(driver)
    client.command("ZADD", getattr(driver.keys, key), 0, "u\tentry")
    assert run_sync(check.finds_work())


@pytest.mark.parametrize("skew", [-HOUR, 0, HOUR])
def test_polls_continue_if_the_queue_has_another_clock(client, driver, skew):
    check = idle_check(driver)
    client.command("ZINCRBY", driver.keys.alive, 1000 * skew, "idle")
    check.polled(found_work=False)
    assert run_sync(check.finds_work()) == bool(skew)


def test_check_works_on_a_cluster(cluster, namespace):
    with Client.from_url(cluster.url, namespace=namespace) as client:
        driver = QueueDriver(client)
        check = idle_check(driver)
        driver.add(make_job("1"))
        assert run_sync(check.finds_work())


def test_polls_resume_to_delete_expired_ids(client, driver):
    check = idle_check(driver)
    client.command("ZADD", driver.keys.remembered, 1, "iold")
    check.polled(found_work=False)
    assert run_sync(check.finds_work())


@pytest.mark.parametrize("delay", [0, 0.2])
def test_idle_worker_runs_a_job_whose_token_is_lost(client, hurried, delay):
    task = client.jobs("x").job(name="note")(lambda: "done")
    with task.queue.worker() as worker:
        pass_polls(worker)
        assert task.after(seconds=delay).send().result(wait=60) == "done"


def test_idle_worker_keeps_polling_a_full_server(private, hurried):
    with private.jobs("x").worker() as worker:
        pass_polls(worker)
        private.command("CONFIG", "SET", "maxmemory", 1)
        last_poll = worker._loop._identity.turn
        until_sync(lambda: worker._loop._identity.turn > last_poll + 3)


@pytest.mark.parametrize(
    "code",
    [
        "queue.task('note').send()",
        "queue.task('note').after(seconds=2.5).send()",  # This pushes no token.
        "queue.task('note', concurrency=1).after(seconds=2.5).send()",
        "queue.job(name='note')(lambda: os._exit(0)).send()\nqueue.worker().run()",
    ],
    ids=["ready", "delayed", "limited", "crashed"],
)
def test_next_check_finds_the_work_of_the_previous_release(driver, run_old, code):
    driver.add(make_job("later", when=f"+{HOUR * 1000}"))
    check = idle_check(driver)
    run_old(code)
    assert run_sync(check.finds_work())


def test_next_declaration_removes_a_limit_of_the_previous_release(
    client, driver, run_old, monkeypatch
):
    monkeypatch.setattr(sorter, "DECLARE_INTERVAL", 0)
    monkeypatch.setattr(sorter, "LIVE_TIME", 0.001)
    task = client.jobs("x").job(name="note")(lambda: None)
    worker = sorter.Sorter(driver.io, driver.queue, task.queue.tasks, "a")
    run_sync(worker.declare())
    run_old("queue.job(name='note', concurrency=1)(lambda: 1)\nqueue.worker().run(burst=True)")
    assert not client.command("HGET", driver.keys.rules, "tnote").startswith(b"- ")
    run_sync(worker.keep_declared())
    assert client.command("HGET", driver.keys.rules, "tnote").startswith(b"- ")


@pytest.mark.parametrize("change", [None, "lost", "limit", "task"])
def test_declaration_without_limits_is_repeated_after_a_change(client, driver, monkeypatch, change):
    monkeypatch.setattr(sorter, "DECLARE_INTERVAL", 0.002)
    queue = client.jobs("x")
    queue.job(name="note")(lambda: None)
    worker = sorter.Sorter(driver.io, driver.queue, queue.tasks, "a")
    run_sync(worker.declare())
    if change == "lost":
        client.command("DEL", driver.keys.rules)
    elif change == "limit":
        client.command("HSET", driver.keys.rules, "limited", " 1")
    elif change == "task":
        queue.job(name="other")(lambda: None)
    before = client.command("HGET", driver.keys.rules, "tnote")
    run_sync(worker.keep_declared())
    assert (client.command("HGET", driver.keys.rules, "tnote") != before) == bool(change)


@pytest.mark.parametrize("polling", ["old", "new"], ids=["beside another", "control"])
def test_worker_keeps_overruling_a_forgotten_limit(client, driver, monkeypatch, polling):
    monkeypatch.setattr(sorter, "DECLARE_INTERVAL", 0)
    monkeypatch.setattr(sorter, "LIVE_TIME", HOUR)
    limited = client.jobs("old").job(name="note", concurrency=1)(lambda: None)
    unlimited = client.jobs("x").job(name="note")(lambda: None)
    old = sorter.Sorter(driver.io, driver.queue, limited.queue.tasks, "old")
    new = sorter.Sorter(driver.io, driver.queue, unlimited.queue.tasks, "new")
    run_sync(old.declare())
    run_sync(new.declare())
    driver.take(WorkerIdentity(polling))
    # This is the state after FORGET_TIME, if the new worker has not declared recently.
    rules = driver.keys.rules
    client.command("HDEL", rules, "limited")
    declaration = client.command("HGET", rules, "tnote").rpartition(b" ")[0]
    client.command("HSET", rules, "tnote", declaration + b" 1")
    run_sync(new.keep_declared())
    run_sync(old.keep_declared())
    assert client.command("HGET", rules, "tnote").startswith(b"- ") == (polling == "old")


@pytest.mark.parametrize("debounced", [False, True])
def test_relay_uses_a_clock_reading_from_before_its_rows(client, monkeypatch, debounced):
    steps = []
    rows = []

    async def read_clock(io):
        steps.append("clock")
        return len(steps)

    class Store:
        def read(self, *_):
            steps.append("rows")
            return rows

    monkeypatch.setattr(relaying, "server_time_ms", read_clock)
    monkeypatch.setattr(relaying, "CLOCK_REUSE", HOUR)
    reader = relaying.Reader()
    for _ in range(2):
        run_sync(reader.read(client.port, Store(), 10))
    rows.append(relaying.Row(1, "id", "fp", "x", "+0", debounced, b"", 0, 0))
    _, deadline_ms = run_sync(reader.read(client.port, Store(), 10))
    assert steps == ["clock", "rows", "rows", "rows"] + ["clock", "rows"] * debounced
    assert deadline_ms - relaying.MAX_READ_AGE * 1000 == (5 if debounced else 1)
    run_sync(reader.read(client.port, Store(), 10))
    assert steps[-2:] == ["clock", "rows"]


def test_renewal_of_a_lock_touches_its_keys_three_times(private):
    keys = ("lock", "record")
    private.command("SET", "lock", "me 1 1 owner", "EX", HOUR)
    private.command("SET", "record", "1 me 1 1 owner")
    before = commands(private)
    run_sync(private.port.run(LOCK_SCRIPTS.renew(keys, ("me", 2000 * HOUR, ""))))
    sent = commands(private) - before
    assert [sent[name] for name in ("get", "pttl", "pexpire", "set")] == [1, 0, 1, 1]
    assert private.command("TTL", "lock") > HOUR
    assert re.fullmatch(rb"\d{13} me 1 1 owner", private.command("GET", "record"))
