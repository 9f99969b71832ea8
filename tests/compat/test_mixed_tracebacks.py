"""The last release works in a queue in which this source has stored a shared traceback."""

# ruff: noqa: F401, F811 - the arguments are imported fixtures

from compat.test_mixed_deploy import database, pair, processes
from fencepost._core.port import run_sync
from fencepost.jobs.inspect import last_error
from fencepost.jobs.protocol import WorkerIdentity
from fencepost.operations.queues import queue_context
from support.worlds.jobs import QueueDriver, ack_with, make_job


def test_jobs_run_beside_a_shared_traceback(client, pair):
    queue, worker = QueueDriver(client, name="mail"), WorkerIdentity("new")
    queue.add(*(make_job(f"job{number}") for number in range(101)))
    claims = queue.take(worker, 101)
    acks = [ack_with(claim, "R", 3_600_000, "OSError: down\x1eline") for claim in claims]
    queue.turn(worker, 0, *acks)
    first, second = pair
    first.send("direct")
    assert second.work() == ["direct"]
    assert first.waiting() == second.waiting() == 101
    context = queue_context(client, "mail")
    task = run_sync(last_error(client.port, context)).task
    assert run_sync(last_error(client.port, context, task, "OSError")).traceback == "line"
