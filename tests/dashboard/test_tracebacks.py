"""Beyond 100 retrying jobs, a job shows a similar job's traceback, or says where to find one."""

import asyncio

import pytest
from click.testing import CliRunner

from fencepost._core.port import run_sync
from fencepost.cli import main
from fencepost.jobs import Backoff, Retry
from fencepost.jobs.protocol import WorkerIdentity, maintain
from fencepost.operations.queues import queue_context
from support.until import until_sync
from support.worlds.jobs import QueueDriver, ack_with, make_job


def fail(queue, reasons):
    worker = WorkerIdentity(f"w{len(reasons)}")
    queue.add(*map(make_job, reasons))
    claims = queue.take(worker, len(reasons))
    acks = [ack_with(claim, "R", 3_600_000, f"{reasons[claim.id]}\x1eline") for claim in claims]
    queue.turn(worker, 0, *acks)


@pytest.fixture
def queue(client):
    queue = QueueDriver(client)
    fail(queue, {f"early{number}": "OSError: down" for number in range(100)})
    return queue


@pytest.fixture
def show(server_url, namespace):
    where = ["--url", server_url, "--namespace", namespace]
    return lambda id: CliRunner().invoke(main, ["jobs", "show", "x", id, *where]).output


@pytest.mark.usefixtures("queue")
async def test_each_task_and_error_type_leads_to_its_line(client, show, visit, caplog):
    jobs = client.jobs("x")

    @jobs.job(backoff=Backoff(3000))
    def invoice(divisor: int) -> None:
        share = 1 / divisor  # the division
        raise KeyError(share)  # the lookup

    @jobs.job(backoff=Backoff(3000))
    def receipt(later: int) -> None:
        raise Retry(after=3000) if later else KeyError  # the receipt

    calls = [(invoice, 0), (receipt, 0), (invoice, 1), (invoice, 1), (receipt, 1)]
    for id, (task, argument) in zip("abcde", calls, strict=True):
        task.named(id).send(argument)
    await asyncio.to_thread(jobs.worker(concurrency=1).run, burst=True)
    for id, line in {"a": "division", "b": "receipt", "c": "lookup", "d": "lookup"}.items():
        for text in (show(id), (await visit().get(f"/job?name=x&id={id}")).text):
            assert f"# the {line}" in text
            assert ("# the lookup" in text) == (line == "lookup")
            assert ("another job" in text) == (id == "c")
        until_sync(lambda line=line: f"# the {line}" in caplog.text)
    assert "traceback" not in show("e")

    def shared():
        return [name for name in client.command("HKEYS", head) if name.startswith(b"error ")]

    head = queue_context(client, "x").keys.head
    client.command("HDEL", head, *shared())  # Stored jobs may lack these.
    assert "log for this task" in show("a")


@pytest.mark.parametrize("is_current", [True, False])
async def test_unknown_task_replaces_an_outdated_error(client, visit, is_current):
    queue, worker = QueueDriver(client), WorkerIdentity("old")
    fail(queue, {"upload": "OSError: slow bucket"})
    if not is_current:
        client.jobs("x").handle("upload").cancel()
    queue.add(make_job("new"))
    [claim] = queue.take(worker)
    queue.turn(worker, 0, ack_with(claim, "U", 3_600_000, "this worker has no task '<b>'"))
    page = (await visit().get("/queue?name=x&state=running")).text
    assert "this worker has no task &#39;&lt;b&gt;" in page
    assert ("slow bucket" in page) == is_current


def test_shared_tracebacks_go_once_no_job_is_retrying(client, queue):
    def shared():
        fields = client.command("HKEYS", queue_context(client, "x").keys.head)
        return sum(name.startswith(b"error ") for name in fields)

    fail(queue, {"late": "OSError: down", "later": "OSError: still down"})
    jobs = client.jobs("x")
    for ids, left in ((["late"], 1), (["later", *(f"early{n}" for n in range(100))], 0)):
        for id in ids:
            jobs.handle(id).cancel()
        run_sync(maintain(client.port, queue_context(client, "x"), 0, None, None))
        assert shared() == left


@pytest.mark.parametrize("has_ended", [True, False])
def test_old_shared_traceback_stays_only_while_its_job_is_retrying(client, queue, has_ended):
    context = queue_context(client, "x")
    fail(queue, {"late": "OSError: down"})
    head = context.keys.head
    [field] = [name for name in client.command("HKEYS", head) if name.startswith(b"error ")]
    at_ms, rest = client.command("HGET", head, field).split(b"\n", 1)
    client.command("HSET", head, field, b"%d\n%s" % (int(at_ms) - 86_400_001, rest))
    if has_ended:
        client.jobs("x").handle("late").cancel()
    run_sync(maintain(client.port, context, 0, None, None))
    assert client.command("HEXISTS", head, field) == (not has_ended)


def settle(queue, verdict, delay_ms, reason, ids):
    worker = WorkerIdentity(ids[0])
    queue.add(*map(make_job, ids))
    while claims := queue.take(worker, 100):
        queue.turn(worker, 0, *(ack_with(claim, verdict, delay_ms, reason) for claim in claims))


async def test_dead_and_delayed_jobs_do_not_hide_a_retrying_one(client, visit):
    queue, jobs = QueueDriver(client), client.jobs("x")

    @jobs.job()
    def later() -> None: ...

    for _ in range(100):
        later.after(seconds=600).send()
    fail(queue, {"retrying": "OSError: smtp down"})
    settle(queue, "X", 0, "ValueError: declined\x1eline", [f"dead{n}" for n in range(2000)])
    page = (await visit().get("/queue?name=x&state=running")).text
    assert ("smtp down" in page, "declined" in page) == (True, False)


@pytest.mark.parametrize("reason", ["Retry: later", "OSError: down\x1eline"])
def test_stats_shows_the_latest_death_beside_a_retrying_job(client, server_url, namespace, reason):
    queue = QueueDriver(client)
    settle(queue, "R", 3_600_000, reason, ["waiting"])
    settle(queue, "X", 0, "ValueError: declined\x1ethe dead line", ["dead"])
    command = ["jobs", "stats", "x", "--url", server_url, "--namespace", namespace]
    assert "the dead line" in CliRunner().invoke(main, command).output
