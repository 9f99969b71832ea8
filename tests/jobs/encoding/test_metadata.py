"""A later release can add a field to a job's metadata, and this one keeps it."""

import functools

import msgspec
import pytest

from fencepost import Refused
from fencepost.jobs import PREVIOUS, Backoff, Snooze, this_job
from fencepost.jobs.encoding import record as records
from fencepost.testing import DueJobs

EVERY_1000_S = Backoff(1000, factor=1, jitter=0)
TRACE = {"span": [1, b"\xff"]}


class LaterMetadata(records.Metadata):
    trace: dict | None = None


@pytest.fixture(autouse=True)
def later_sender(monkeypatch):
    """Only senders get the new field. Workers and operators still decode today's class."""
    monkeypatch.setattr(
        "fencepost.jobs.task.Metadata", functools.partial(LaterMetadata, trace=TRACE)
    )


def metadata_of(record):
    _, _, _, metadata, *_ = msgspec.msgpack.decode(record.partition(b"\n")[2])
    return metadata


@pytest.mark.parametrize(
    "options", [{}, {"expires": 9000}, {"concurrency": 1}, {"key": lambda order: order}], ids=list
)
def test_snooze_retry_and_replay_keep_an_unknown_field(client, options):
    queue, seen = client.jobs("q"), []

    @queue.job(retries=1, backoff=EVERY_1000_S, **options)
    def charge(order):
        seen.append(metadata_of(this_job().record)["trace"])
        if len(seen) == 1:
            raise Snooze(1000)
        if len(seen) < 4:
            raise OSError("the bank is busy")

    handle, jobs = charge.send(7), DueJobs(queue)
    for seconds in (0, 1001, 1001):
        jobs.advance(seconds)
    assert queue.dead.replay(handle.id) == 1
    jobs.advance(0)
    assert (seen, handle.status().state) == ([TRACE] * 4, "done")


def test_step_that_gets_the_previous_result_keeps_an_unknown_field(client):
    queue, seen = client.jobs("q"), []

    @queue.job()
    def double(number):
        seen.append(metadata_of(this_job().record).get("trace"))
        return 2 * number

    chain = queue.chain.send(double.message(1), double.message(PREVIOUS))
    DueJobs(queue).run_due()
    assert (chain.result(), seen) == (4, [TRACE, TRACE])


def extend_deadline(client):
    """Send a duplicate of a retrying job, so that a script adds a field. Return the record."""
    queue = client.jobs("q")

    @queue.job(key=lambda order: order, backoff=EVERY_1000_S, expires=9000)
    def charge(order):
        raise OSError("the bank is busy")

    handle = charge.send(7)
    queue.worker().run(burst=True)
    bodies = queue.binding.context.keys.bodies
    # A worker that rewrites a record shortens its header, so this restores the sender's bytes.
    client.command("HSET", bodies, handle.id, charge.message(7).new.record)
    assert charge.after(5000).send(7).id == handle.id
    return client.command("HGET", bodies, handle.id)


def test_script_can_edit_the_metadata_of_a_class_with_over_15_fields(client):
    assert len(LaterMetadata.__struct_fields__) > 15
    record = extend_deadline(client)
    assert records.unpack(record).metadata.deadline is not None
    assert metadata_of(record)["trace"] == TRACE


def test_control_script_corrupts_metadata_with_the_long_header(client, monkeypatch):
    monkeypatch.setattr(records, "_as_short_map", lambda fields: fields)
    with pytest.raises(records.Unreadable):
        records.unpack(extend_deadline(client))


def test_job_with_over_15_fields_is_refused():
    names = [f"field_{number}" for number in range(16)]
    wide = msgspec.defstruct("Wide", names)
    with pytest.raises(Refused, match="15 fields, got 16"):
        records.pack("task", (), {}, 1000, wide(*names))
