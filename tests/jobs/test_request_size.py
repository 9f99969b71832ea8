"""No request exceeds the number of arguments that some managed servers accept."""

import pytest
from sqlalchemy import create_engine

from fencepost._core.port import run_sync
from fencepost._core.script import Script
from fencepost.jobs import outbox, protocol
from fencepost.jobs.options import MAX_CONCURRENCY
from fencepost.jobs.protocol import MAX_ARGUMENTS, MAX_BATCH, Ack, NewJob, WorkerIdentity


@pytest.fixture
def sizes(monkeypatch):
    """Return the number of arguments of each script call."""
    sizes, build = [], Script.__call__

    def measure(script, keys, args=(), only=""):
        sizes.append(3 + len(keys) + len(args))
        return build(script, keys, args, only)

    monkeypatch.setattr(Script, "__call__", measure)
    return sizes


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
@pytest.mark.parametrize("limited", [True, False], ids=["limited", "control"])
def test_largest_outbox_batch(client, database_url, sizes, monkeypatch, limited):
    if not limited:
        monkeypatch.setattr(protocol, "MAX_ARGUMENTS", 10**6)
    engine = create_engine(database_url)
    outbox.create_tables(engine)
    queue = client.jobs("q")
    task = queue.task("send")
    with engine.begin() as connection:
        for _ in range(MAX_BATCH + 1):
            outbox.add(connection, task)
    assert outbox.Relay(client, engine, batch=1000).once() == queue.count().ready == MAX_BATCH + 1
    engine.dispose()
    assert (max(sizes) <= MAX_ARGUMENTS) is limited


def test_largest_requests_of_senders_and_workers(client, sizes):
    queue, worker = client.jobs("q").binding.context, WorkerIdentity("w")
    protocol.add_call(queue, [NewJob("id", f"+{n}", b"") for n in range(MAX_BATCH)], again=True)
    protocol.poll_call(queue, worker, MAX_CONCURRENCY, [Ack("id", 1, "D")] * MAX_BATCH)
    run_sync(protocol.renew(client.port, queue, worker, [("id", 1, 1.0)] * MAX_BATCH))
    # Jobs that are past their time limit keep their claims without a slot.
    run_sync(protocol.mark_stopping(client.port, queue, [("id", 1)] * 2 * MAX_CONCURRENCY))
    assert max(sizes) <= MAX_ARGUMENTS
