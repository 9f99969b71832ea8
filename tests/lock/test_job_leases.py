"""A lease that a job has dropped expires after its handler has ended."""

import asyncio
import contextlib
import gc

import pytest

from fencepost.jobs.worker import execution
from support.until import until, until_sync


def is_renewed(client):
    gc.collect()
    renewer = client._lock_services().renewer
    renewer.keep_sweeping()  # Its next step notices the end of a scope.
    return bool(renewer.leases())


def in_handler(lock):
    def handler() -> None:
        lock.try_acquire()

    return handler


def in_failing_handler(lock):
    def handler() -> None:
        lease = lock.try_acquire()
        raise ValueError(lease.name)

    return handler


def on_the_loop(lock):
    async def handler() -> None:
        lock.try_acquire()

    return handler


def in_the_loops_pool(lock):
    async def handler() -> None:
        await asyncio.to_thread(lock.try_acquire)

    return handler


@contextlib.contextmanager
def after_job(client, handler):
    queue = client.jobs("feeds")
    task = queue.job(retries=0, name="import")(handler)
    with queue.worker():
        with contextlib.suppress(Exception):
            task.send().result(wait=60)
        yield


@pytest.mark.parametrize("make", [in_handler, in_failing_handler, on_the_loop, in_the_loops_pool])
def test_dropped_lease_is_left_to_expire(client, make):
    lock = client.lock("x", ttl=600)
    with after_job(client, make(lock)):
        until_sync(lambda: not is_renewed(client))
        assert lock.locked_by()


def test_control_dropped_lease_lasts_as_long_as_the_thread(client, monkeypatch):
    monkeypatch.setattr(execution, "begin_job", lambda: None)
    monkeypatch.setattr(execution, "as_own_thread", contextlib.nullcontext)
    with after_job(client, in_handler(client.lock("x", ttl=600))):
        client._lock_services().renewer._drop_ended()
        assert is_renewed(client)


async def test_gathered_acquire_ends_with_its_job(rival):
    client = rival.client
    queue = client.jobs("feeds")

    @queue.job(name="import")
    async def handler() -> None:
        await asyncio.gather(client.lock("x", ttl=600).try_acquire())

    async with queue.worker():
        await (await handler.send()).result(wait=60)
        await until(lambda: not is_renewed(client))
        assert await client.lock("x").locked_by()


def test_stored_lease_stays_held(client):
    held = []

    def handler() -> None:
        held.append(client.lock("x", ttl=600).acquire())

    with after_job(client, handler):
        client._lock_services().renewer._drop_ended()
        assert is_renewed(client)
        assert held[0].release()


def test_dropped_lease_is_renewed_while_its_handler_runs(client):
    seen = []

    async def handler() -> None:
        await asyncio.to_thread(lambda: bool(client.lock("x", ttl=600).acquire()))
        client._lock_services().renewer._drop_ended()
        seen.append(is_renewed(client))

    with after_job(client, handler):
        assert seen == [True]
