"""``DueJobs`` gives the same result on a slow machine."""

import time

import pytest

from fencepost import AsyncClient
from fencepost._core.port import run_sync
from fencepost.jobs import Backoff, protocol
from fencepost.testing import AsyncDueJobs, DueJobs
from fencepost.testing.due import _SHIFT
from support.until import until, until_sync

with_each_order = pytest.mark.parametrize(
    ("options", "expected"),
    [({"concurrency": 1}, [0, 1, 2]), ({"inline": True}, [0, 1, 2]), ({}, [2, 1, 0])],
    ids=["concurrency=1", "inline", "control"],
)


class SlowDueJobs(DueJobs):
    def run_due(self):
        attempts = super().run_due()
        time.sleep(0.1)  # The retry becomes due after the worker's last poll.
        return attempts


def test_retry_that_becomes_due_between_two_steps_does_not_end_the_advance(client):
    queue = client.jobs("mail")

    @queue.job(retries=3, backoff=Backoff(0.09, factor=1, jitter=0))
    def send() -> None:
        raise OSError

    send.send()
    assert SlowDueJobs(queue).advance(days=1) == 4


def test_limited_retry_that_maintenance_finds_due_does_not_end_the_advance(client):
    queue = client.jobs("mail")
    context = queue.binding.context

    @queue.job(concurrency=1, retries=3, backoff=Backoff(3600, factor=1, jitter=0))
    def send() -> None:
        raise OSError

    class MaintainedDueJobs(DueJobs):
        def run_due(self):
            attempts = super().run_due()
            time.sleep(0.002)  # The server's clock must pass the time of the last step.
            if client.command("EXISTS", keys.sleeping):
                run_sync(client.port.run(_SHIFT(names, (3_600_000, 0))))  # The retry is due now.
                run_sync(protocol.maintain(client.port, context, 0, None, None))
                assert not client.command("EXISTS", keys.sleeping)
            return attempts

    keys = context.keys
    names = (keys.due, keys.claimed, keys.remembered, keys.waiting, keys.sleeping, keys.expiries)
    send.send()
    assert MaintainedDueJobs(queue).advance(days=1) == 4


def none_is_running(handles):
    """A job that waits for this is overtaken by those that the worker has claimed with it."""
    return all(handle.status().state != "running" for handle in handles)


@with_each_order
@pytest.mark.parametrize("minutes", [0, 1], ids=["ready", "delayed"])
def test_jobs_that_run_one_at_a_time_keep_their_order(client, options, expected, minutes):
    queue, ran = client.jobs("mail"), []

    @queue.job()
    def note(n: int) -> None:
        until_sync(lambda: none_is_running(handles[n + 1 :]))
        ran.append(n)

    handles = queue.add_many([note.after(minutes=minutes).message(n) for n in range(3)])
    DueJobs(queue, **options).advance(minutes=minutes)
    assert ran == expected


@with_each_order
async def test_async_jobs_that_run_one_at_a_time_keep_their_order(
    client, server_url, namespace, options, expected
):
    async with AsyncClient.from_url(server_url, namespace=namespace) as async_client:
        queue, ran = async_client.jobs("mail"), []

        @queue.job()
        async def note(n: int) -> None:
            await until(lambda: none_is_running(handles[n + 1 :]))
            ran.append(n)

        handles = [client.jobs("mail").handle((await note.send(n)).id) for n in range(3)]
        await AsyncDueJobs(queue, **options).run_due()
        assert ran == expected
