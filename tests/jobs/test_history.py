"""``queue.history()`` and ``queue.workers()``."""

import dataclasses

import pytest

from fencepost import Refused
from fencepost.jobs import history
from fencepost.jobs.protocol import NewJob, WorkerIdentity
from fencepost.jobs.scripts import SCRIPTS
from support.explore import mutate
from support.worlds.jobs import QueueDriver, ack_with, done


def recording(client, scripts=SCRIPTS):
    driver = QueueDriver(client, scripts)
    driver.queue = dataclasses.replace(driver.queue, history=100)
    return driver


async def test_each_end_of_an_attempt_names_its_task(client, aclient):
    driver = recording(client)
    queue = client.jobs("x", history=100)
    worker = WorkerIdentity("w")
    names = ["export", "Zoë's 100%41", "c" * 40, "lost"]
    for id, name in zip("abcd", names, strict=True):
        queue.task(name).named(id).send()
    first, second, _, _ = driver.take(worker)
    driver.turn(worker, 0, done(first), ack_with(second, "X", text="broken"))
    queue.handle("c").cancel(running=True)
    driver.expire_leases("d")
    driver.turn(worker, 0)
    entries = queue.history()
    assert [(entry.task, entry.worker) for entry in entries] == [(n, "w") for n in names[::-1]]
    assert await aclient.jobs("x").history(limit=2) == entries[:2]
    assert [entry.what for entry in queue.history("export")] == ["done"]
    assert queue.history(limit=0) == client.jobs("other").history() == []


def test_new_events_cause_no_repeats_or_gaps(client, monkeypatch):
    driver = recording(client)
    client.command("RPUSH", driver.keys.history, *[f"D j{n} 9 1 1 1 w t" for n in range(300)])
    parse = history.parse_entry

    def parse_during_traffic(line):
        if line.startswith("D j299 "):
            client.command("RPUSH", driver.keys.history, "A new 9 9")
        return parse(line)

    monkeypatch.setattr(history, "parse_entry", parse_during_traffic)
    ids = [entry.id for entry in client.jobs("x").history(limit=999)]
    assert ids == [f"j{n}" for n in reversed(range(300))]


@pytest.mark.parametrize("protected", [True, False])
def test_damaged_record_leaves_the_history_readable(client, protected):
    mutant = mutate(SCRIPTS, "cancel", "task = task:gsub", "task:gsub")
    driver = recording(client, SCRIPTS if protected else mutant)
    driver.add(NewJob("a", "+0", b"1 20000 5 3 - - 0\n\x92\xa2\xff\xfe\x90"))
    driver.take(WorkerIdentity("w"))
    queue = client.jobs("x")
    queue.binding.context = driver.queue
    queue.handle("a").cancel(running=True)
    assert client.command("LINDEX", driver.keys.history, -1).isascii() is protected


@pytest.mark.parametrize(("name", "value"), [("task", ""), ("limit", -1)])
def test_invalid_argument_is_refused(client, name, value):
    with pytest.raises(Refused, match=name):
        client.jobs("x").history(**{name: value})


async def test_workers_leaves_out_the_silent(client, aclient, driver):
    client.command("ZADD", driver.keys.alive, 2e15, "b", 1e15, "a", 1, "gone")
    workers = client.jobs("x").workers()
    assert [(worker.name, worker.silent) for worker in workers] == [("a", 0), ("b", 0)]
    assert await aclient.jobs("x").workers() == workers
