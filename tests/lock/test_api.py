"""The sync and async lock APIs: validation, acquisition, renewal and release."""

from __future__ import annotations

import asyncio
import math
import os
import threading
from collections.abc import Callable
from typing import Any

import pytest

from fencepost import AsyncClient, Client
from fencepost._core.aio import clock
from fencepost.errors import ClientClosed, LeaseLost, LockTimeout, Refused, WaitTimeout
from fencepost.lock import Holder
from support.adapters.lock import LockAdapter, each_api, renew_now, renewed
from support.servers.proxy import Proxy
from support.until import until

OpenAdapter = Callable[..., LockAdapter]


@each_api
async def test_lock_is_exclusive_and_fences_increase(api: LockAdapter, rival: LockAdapter) -> None:
    first = await api.call(api.lock().acquire)
    assert first.name == "x"
    assert 0 < first.remaining() <= 10
    assert await rival.lock().try_acquire() is None
    assert await api.call(first.release)
    second = await rival.lock().try_acquire()
    assert second is not None
    assert second.fence > first.fence
    assert second.token != first.token
    assert await second.release()
    assert await api.keys() == set()


@each_api
async def test_timeout_reports_holder_and_remaining_time(
    api: LockAdapter, rival: LockAdapter
) -> None:
    async with rival.lock(owner="nightly@db1", ttl=30) as lease:
        with pytest.raises(LockTimeout, match="nightly@db1") as caught:
            await api.call(api.lock().acquire, wait=0)
        assert isinstance(caught.value, WaitTimeout)
        assert (caught.value.owner, caught.value.fence) == ("nightly@db1", lease.fence)
        assert 0 < caught.value.remaining <= 30
        with pytest.raises(LockTimeout, match=r"within 0\.01 s"):
            await api.call(api.lock(wait=0.01).acquire)
    await api.settled()
    assert await api.keys() == set()  # The queue is empty.


@each_api
async def test_zero_wait_sends_one_request(
    kind: str, open_adapter: OpenAdapter, proxy: Proxy
) -> None:
    api, rival = open_adapter(kind, proxy.url), open_adapter()
    await api.command("PING")
    async with rival.lock():
        for _ in range(2):  # The first call may have to load the script.
            before = proxy.count("EVALSHA")
            assert await api.call(api.lock().try_acquire) is None
        assert proxy.count("EVALSHA") == before + 1


@pytest.mark.parametrize("make", [AsyncClient.from_url, Client.from_url])
@pytest.mark.parametrize(
    "options",
    [
        *({"ttl": bad} for bad in (0, -1, 0.0004, math.nan, math.inf, -math.inf, 1e9, "10", None)),
        *({"wait": bad} for bad in (-0.1, math.nan, -math.inf, "10", None, True)),
        *({"max_hold": bad} for bad in (0, math.nan, -1, None)),
        {"ttl": 10, "max_hold": 5},
        {"max_ttl": 60},  # It needs after_restart="wait".
        *({"fair": "no"}, {"reentrant": None}, {"owner": ""}),
    ],
    ids=str,
)
def test_invalid_options_are_rejected(make: Any, options: dict[str, Any]) -> None:
    with pytest.raises(Refused):
        make("redis://localhost").lock("x", **options)


@pytest.mark.parametrize("name", ["", None, 7.5, True])
def test_invalid_name_is_rejected(name: Any) -> None:
    with pytest.raises(Refused):
        Client.from_url("redis://localhost").lock(name)


def test_invalid_acquire_arguments_are_rejected() -> None:
    lock = Client.from_url("redis://localhost").lock("x")
    for bad in ({"wait": -1}, {"wait": math.nan}, {"floor": -1}, {"floor": 1.5}, {"floor": 2**60}):
        with pytest.raises(Refused):
            lock.acquire(**bad)


@each_api
async def test_fractional_seconds_are_not_rounded(api: LockAdapter, rival: LockAdapter) -> None:
    lease = await api.call(api.lock(ttl=600.25).acquire)
    deadline_ms, _, _, since_ms, _ = (await api.command("GET", lease._target.keys.record)).split()
    assert int(deadline_ms) - int(since_ms) == 600_250
    await api.call(lease.release)
    async with rival.lock(ttl=30) as held:
        waits = asyncio.ensure_future(api.call(api.lock(wait=20.5).acquire))
        await rival.queued(held.name, 1)
    await api.call((await waits).release)


@each_api
async def test_block_releases_on_success_and_on_error(api: LockAdapter) -> None:
    assert await api.within(api.lock(), lambda lease: lease.fence) > 0

    def fails(lease: Any) -> None:
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        await api.within(api.lock(), fails)
    assert await api.keys() == set()


async def test_block_does_not_run_after_timeout(rival: LockAdapter) -> None:
    async with rival.lock():
        with pytest.raises(LockTimeout):
            async with rival.lock(wait=0):
                pytest.fail("it ran")


async def test_decorated_functions_hold_the_lock(open_adapter: OpenAdapter) -> None:
    api, threads = open_adapter(), open_adapter("threads")

    @api.lock("job")
    async def job(n: int, *, more: int = 0) -> Any:
        """Works."""
        return n + more, await api.lock("job").locked_by()

    @threads.lock("other")
    def other(n: int) -> Any:
        return n, threads.lock("other").locked_by()

    assert job.__doc__ == "Works."
    total, holder = await job(1, more=2)
    assert total == 3
    assert isinstance(holder, Holder)
    result, holder = await asyncio.to_thread(other, 5)
    assert result == 5
    assert isinstance(holder, Holder)
    assert await api.keys() == set()
    with pytest.raises(Refused, match="not a coroutine function"):
        api.lock("job")(lambda: None)
    with pytest.raises(Refused, match="is a coroutine function"):
        threads.lock("job")(job)

    def rows() -> Any:
        yield 1

    async def later() -> Any:
        yield 1

    for made, generator in ((threads, rows), (threads, later), (api, later)):
        with pytest.raises(
            Refused, match=r"is a generator.*with block"
        ):  # Its body would run after the release.
            made.lock("job")(generator)


@each_api
async def test_lease_is_renewed(api: LockAdapter) -> None:
    lease = await api.call(api.lock(ttl=60).acquire)
    key, until = lease._target.keys.lock, lease._until
    await api.command("PEXPIRE", key, 20_000)
    await renewed(lease, 3)
    assert await api.command("PTTL", key) > 50_000
    assert lease._until > until
    assert not lease.lost
    await api.call(lease.release)


@each_api
async def test_renewal_never_shortens_the_lease(api: LockAdapter) -> None:
    lease = await api.call(api.lock(ttl=10).acquire)
    await api.command(*lease._target.renew_call(lease.token, 60).words(whole=True))
    await renewed(lease)
    assert await api.command("PTTL", lease._target.keys.lock) > 50_000
    await api.call(lease.release)


@each_api
async def test_lease_expires_after_max_hold(
    api: LockAdapter, caplog: pytest.LogCaptureFixture
) -> None:
    lease = await api.call(api.lock(ttl=0.2, max_hold=0.5).acquire)
    began = lease._until
    assert await api.call(lease.wait_lost)
    assert lease._until < began + 0.5
    assert lease.reason == "max_hold was reached" or "not renewed in time" in lease.reason
    # The log is the only signal for a thread that never checks its lease.
    await until(lambda: f"was lost while it was held: {lease.reason}" in caplog.text)
    assert not await api.call(lease.release)


async def test_renewals_shrink_as_max_hold_approaches() -> None:
    from fencepost.lock.lease.state import LeaseState
    from fencepost.lock.protocol import AcquireAttempt, AcquireRequest, Grant, drift
    from support.worlds.lock import make_target

    class NullRenewer:
        pid = os.getpid()

        def add(self, lease: Any) -> None: ...

    now = clock()
    until = now + 10 - drift(10)
    lease = LeaseState(
        NullRenewer(),
        None,
        make_target(),
        AcquireRequest("a", "me", 10.0, 0.0),
        25.0,
        Grant(1, now, until),
        AcquireAttempt(),  # type: ignore[arg-type]
    )
    spans, at = [], now + 10 / 3
    assert lease._renewal_span(now) == 0  # A renewal would not extend the lease yet.
    while span := lease._renewal_span(at):
        before = lease._until
        lease._renewed(at, span)
        assert lease._until > before
        spans.append(span)
        at += 10 / 3
    assert spans[:4] == [pytest.approx(10)] * 4
    assert lease._until == pytest.approx(now + 25 - drift(10))
    assert lease._renewal_span(lease._until) == 0


@each_api
async def test_force_released_lease_is_lost_at_next_renewal(
    api: LockAdapter, rival: LockAdapter
) -> None:
    lease = await api.call(api.lock().acquire)
    waiting = asyncio.ensure_future(api.call(lease.wait_lost))
    found = await rival.lock().force_release()
    assert found is not None
    assert found.fence == lease.fence
    assert await rival.lock().force_release() is None
    await renewed(lease)
    assert await waiting
    assert lease.lost
    assert not lease.released
    with pytest.raises(LeaseLost, match="no longer exists"):
        lease.check()
    assert lease.remaining() == 0
    assert not await api.call(lease.release)


@each_api
async def test_check_does_no_io(kind: str, open_adapter: OpenAdapter, proxy: Proxy) -> None:
    api = open_adapter(kind, proxy.url)
    lease = await api.call(api.lock(ttl=30).acquire)
    requests = len(proxy.requests)
    assert 29 > lease.check(at_least=20) - 1 > 20
    with pytest.raises(LeaseLost, match="at_least"):
        lease.check(at_least=60)
    with pytest.raises(LeaseLost, match="at_least"):
        lease.check(at_least=math.nan)
    assert not lease.lost
    assert len(proxy.requests) == requests
    await api.call(lease.release)
    with pytest.raises(LeaseLost, match="released"):
        lease.check()
    assert not lease.lost  # A released lease is not lost.


@each_api
async def test_wait_lost_returns_false_on_timeout_or_release(api: LockAdapter) -> None:
    lease = await api.call(api.lock().acquire)
    assert not await api.call(lease.wait_lost, within=0.01)
    waiting = asyncio.ensure_future(api.call(lease.wait_lost))
    await asyncio.sleep(0)
    await api.call(lease.release)
    assert await waiting is False


@each_api
async def test_locked_by_reports_the_holder(api: LockAdapter, rival: LockAdapter) -> None:
    assert await api.call(api.lock().locked_by) is None
    async with rival.lock(owner="me") as lease:
        found = await api.call(api.lock().locked_by)
        assert (found.owner, found.fence, found.waiters) == ("me", lease.fence, 0)
        assert 0 < found.remaining <= 10
        assert abs(found.since * 1e6 - lease.fence) < 1e6


@each_api
async def test_second_release_does_not_affect_the_next_holder(
    api: LockAdapter, rival: LockAdapter
) -> None:
    lease = await api.call(api.lock().acquire)
    assert await api.call(lease.release)
    async with rival.lock():
        assert await api.call(lease.release)
        assert await rival.lock().locked_by() is not None


async def test_release_from_another_thread_or_task(open_adapter: OpenAdapter) -> None:
    threads = open_adapter("threads")
    lease = await asyncio.to_thread(threads.lock().acquire)
    done: list[bool] = []
    other = threading.Thread(target=lambda: done.append(lease.release()))
    other.start()
    await asyncio.to_thread(other.join)
    assert done == [True]
    api = open_adapter()
    lease = await api.lock().acquire()
    assert await asyncio.create_task(lease.release())
    assert await api.keys() == set()


async def test_lease_cannot_be_entered_twice(open_adapter: OpenAdapter) -> None:
    api, threads = open_adapter(), open_adapter("threads")
    lease = await api.lock().acquire()
    async with lease:
        with pytest.raises(Refused, match="already in use"):
            await lease.__aenter__()
    with pytest.raises(LeaseLost):
        await lease.__aenter__()

    def block(lease: Any) -> None:
        with lease:
            with pytest.raises(Refused, match="already in use"), lease:
                pytest.fail("it ran")
            assert lease.check()  # The inner block did not release the lease.
        with pytest.raises(LeaseLost), lease:
            pytest.fail("it ran")

    for lock in (threads.lock(), threads.client.lock_all(["a", "b"])):
        await threads.call(block, await threads.call(lock.acquire))


async def test_closed_client_stops_renewing(open_adapter: OpenAdapter) -> None:
    api = open_adapter()
    lease = await api.lock(ttl=600).acquire()
    await api.client.aclose()
    lease._until = clock() + 0.1
    renew_now(lease)
    assert await lease.wait_lost(30)
    assert "client was closed" in lease.reason


async def test_self_deadlock_is_rejected(open_adapter: OpenAdapter) -> None:
    api, threads = open_adapter(), open_adapter("threads")
    lock = api.lock(wait=math.inf)
    async with lock:
        with pytest.raises(Refused, match="wait for itself"):
            async with lock:
                pytest.fail("it ran")

        async def other() -> bool:
            return await lock.try_acquire() is None

        assert await asyncio.create_task(other())

    def block() -> None:
        sync_lock = threads.lock(wait=math.inf)
        with sync_lock, pytest.raises(Refused, match="wait for itself"), sync_lock:
            pytest.fail("it ran")

    await threads.call(block)
    assert await api.keys() == set()


async def test_reentrant_lock_reuses_the_lease(open_adapter: OpenAdapter) -> None:
    api, threads = open_adapter(), open_adapter("threads")
    lock = api.lock(reentrant=True)
    async with lock as outer:
        async with lock as inner:
            assert inner is outer
        assert not outer.released  # The inner block did not release the lease.

        async def other() -> bool:
            return await lock.try_acquire() is None

        assert await asyncio.create_task(other())  # Another task is a different holder.
    assert outer.released

    def block() -> bool:
        sync_lock = threads.lock(reentrant=True)
        with sync_lock as first:
            with sync_lock as second:
                assert first is second
            assert not first.released
        return first.released

    assert await threads.call(block)
    assert await api.keys() == set()


async def test_one_lock_object_serves_many_tasks(open_adapter: OpenAdapter) -> None:
    api = open_adapter()
    lock, inside, fences = api.lock(wait=60), [0], []

    async def worker() -> None:
        async with lock as lease:
            inside[0] += 1
            assert inside[0] == 1
            fences.append(lease.fence)
            await asyncio.sleep(0)
            inside[0] -= 1

    async with asyncio.TaskGroup() as group:
        for _ in range(20):
            group.create_task(worker())
    assert fences == sorted(set(fences))
    assert not lock._blocks._blocks
    assert await api.keys() == set()


async def test_one_lock_object_serves_many_threads(open_adapter: OpenAdapter) -> None:
    api = open_adapter("threads")
    lock, inside, fences = api.lock(wait=60), [0], []

    def worker() -> None:
        with lock as lease:
            inside[0] += 1
            assert inside[0] == 1
            fences.append(lease.fence)
            inside[0] -= 1

    await asyncio.gather(*(api.call(worker) for _ in range(16)))
    assert fences == sorted(set(fences))
    assert not lock._blocks._blocks
    assert await api.keys() == set()


@each_api
async def test_closed_client_cannot_acquire(api: LockAdapter) -> None:
    lock = api.lock()
    lease = await api.call(lock.acquire)
    await api.call(lease.release)
    await api.call(api.client.aclose if api.kind == "async" else api.client.close)
    with pytest.raises(ClientClosed):
        await api.call(lock.acquire)


async def test_names_that_look_alike_are_different_locks(rival: LockAdapter) -> None:
    names = ["a", "a:l", "{a}", "a}", "a%7D", "ä", "a" * 500, "a" * 501]
    leases = [await rival.lock(name).try_acquire() for name in names]
    assert all(leases)
    tags = {key.rpartition("}")[0] for key in (lease._target.keys.lock for lease in leases)}
    assert len(tags) == len(names)
    for lease in leases:
        await lease.release()
