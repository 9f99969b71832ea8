"""Known races of distributed locks. README.md lists them."""

from __future__ import annotations

import asyncio
import dataclasses
import math
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest

from fencepost import AsyncClient
from fencepost._core import aio
from fencepost._core.aio import clock
from fencepost.errors import (
    LeaseLost,
    LockTimeout,
    OutcomeUnknown,
    Refused,
    ServerError,
    Unavailable,
)
from fencepost.lock import LeaseEnded, RenewalLate, protocol
from fencepost.lock.lease import renewer as renewer
from fencepost.lock.protocol import (
    WAITER_TTL,
    AcquireAttempt,
    AcquireCleanup,
    AcquireRequest,
    Grant,
    drift,
    poll_delay,
)
from fencepost.lock.scripts import SCRIPTS, Acquired, Busy
from fencepost.observe import Hook
from fencepost.testing import SimPort
from fencepost.wire.push.subscriber import Subscriber
from support.adapters.lock import LockAdapter, each_api, renew_now, renewed, renewed_sync
from support.explore import mutate
from support.require import require
from support.servers.proxy import Proxy
from support.servers.valkey import ServerProcess, find_binary
from support.until import until, until_sync
from support.worlds.lock import NullWaiter, make_target

OpenAdapter = Callable[..., LockAdapter]


@pytest.fixture
async def proxied(kind: str, open_adapter: OpenAdapter, proxy: Proxy) -> AsyncIterator[LockAdapter]:
    """A client of the API under test that connects through the proxy."""
    api = open_adapter(kind, proxy.url)
    yield api
    await api.settled()  # Finish cleanups before the proxy closes.


async def warm(api: LockAdapter) -> None:
    """Load the scripts, so that each later operation is one EVALSHA."""
    lease = await api.call(api.lock("warm").acquire)
    await renewed(lease)
    await api.call(lease.release)


# Lost messages


@each_api
async def test_acquire_succeeds_after_lost_reply(proxied: LockAdapter, proxy: Proxy) -> None:
    await warm(proxied)
    proxy.fault("reply", "EVALSHA", "cut")
    lease = await proxied.call(proxied.lock(wait=0).acquire)
    assert lease._progress.in_doubt  # A duplicate request may still be in flight.
    assert await proxied.call(lease.release)
    await proxied.settled()
    assert await proxied.keys() == set()
    marks = await proxied.command("KEYS", f"*{proxied.client.namespace}:lock:x}}:x:*")
    assert len(marks) == 1  # The tombstone would reject that duplicate.


@each_api
async def test_acquire_succeeds_after_lost_request(proxied: LockAdapter, proxy: Proxy) -> None:
    await warm(proxied)
    proxy.fault("request", "EVALSHA", "cut")
    lease = await proxied.call(proxied.lock(wait=0).acquire)
    assert await proxied.call(lease.release)


@each_api
async def test_two_lost_replies_raise_outcome_unknown_and_clean_up(
    proxied: LockAdapter, rival: LockAdapter, proxy: Proxy
) -> None:
    await warm(proxied)
    for _ in range(2):
        proxy.fault("reply", "EVALSHA", "cut")
    with pytest.raises(OutcomeUnknown):
        await proxied.call(proxied.lock(wait=0).acquire)
    await proxied.settled()
    assert await rival.keys() == set()


@each_api
async def test_lost_release_reply_is_not_reported_as_lease_loss(
    proxied: LockAdapter, proxy: Proxy
) -> None:
    """The retry finds no lock, because the first request released it."""
    await warm(proxied)

    def body(lease: Any) -> None:
        proxy.fault("reply", "EVALSHA", "cut")

    await proxied.within(proxied.lock(), body)
    assert await proxied.keys() == set()


@each_api
async def test_release_that_fails_is_done_in_the_background(
    proxied: LockAdapter, rival: LockAdapter, proxy: Proxy
) -> None:
    await warm(proxied)
    lease = await proxied.call(proxied.lock(ttl=600).acquire)
    for _ in range(2):
        proxy.fault("request", "EVALSHA", "cut")
    with pytest.raises(OutcomeUnknown):
        await proxied.call(lease.release)
    await proxied.settled()
    assert await rival.lock().locked_by() is None
    assert lease.released
    assert not lease.lost


@each_api
async def test_renewal_continues_after_connection_errors(
    proxied: LockAdapter, proxy: Proxy
) -> None:
    await warm(proxied)
    lease = await proxied.call(proxied.lock(ttl=600).acquire)
    for _ in range(3):
        failed = proxied.renewer.counts["failed"]
        proxy.cut()
        proxy.fault("reply", "EVALSHA", "cut")
        await renewed(lease)
        assert proxied.renewer.counts["failed"] >= failed
    assert not lease.lost
    other = await proxied.call(proxied.lock("other", ttl=600).acquire)
    await renewed(other, 2)
    for item in (lease, other):
        assert await proxied.call(item.release)


# Deadlines


@each_api
async def test_frozen_connection_expires_the_lease_locally_first(
    proxied: LockAdapter, rival: LockAdapter, proxy: Proxy, kind: str
) -> None:
    """The negative control, ``trusting``, ignores the local deadline."""
    ttl = 0.5
    lease = await proxied.call(proxied.lock(ttl=ttl).acquire)
    proxy.hold("request")
    proxy.hold("reply")
    began = clock()
    taking = asyncio.create_task(rival.lock(wait=60).acquire())
    acts: list[float] = []
    trusting: list[float] = []
    acquired_at = 0.0
    while clock() < began + 4 * ttl or not acquired_at or trusting[-1] <= acquired_at:
        if lease.remaining() > 0:
            acts.append(clock())
        trusting.append(clock())
        if not acquired_at and taking.done():
            acquired_at = clock()
        await asyncio.sleep(0.001)
    assert max(acts, default=0.0) < acquired_at
    assert lease._until < acquired_at  # The lease expired locally before the next holder entered.
    assert max(trusting) > acquired_at
    assert lease.lost
    proxy.release("request")
    proxy.release("reply")
    renew_now(lease)
    await proxied.settled()
    assert lease.lost  # The lease is not acquired again.
    with pytest.raises(LeaseLost):
        lease.check()
    assert (await taking).fence > lease.fence
    assert await taking.result().release()


class Slow:
    """A clock that advances by a scripted amount on each reply."""

    def __init__(self, *takes: float) -> None:
        self.at, self.takes = 1000.0, list(takes)

    def __call__(self) -> float:
        return self.at

    def reply(self) -> None:
        self.at += self.takes.pop(0)


def drive(work: Any, answers: list[Any], each: Callable[[], None] = lambda: None) -> Any:
    """Run a protocol over a simulated port; returns its result and the steps it took."""
    steps = []
    try:
        step = work.send(None)
        while True:
            steps.append(step)
            each() if step.kind == "run" else None
            answer = answers.pop(0) if step.kind == "run" else None
            step = work.throw(answer) if isinstance(answer, Exception) else work.send(answer)
    except StopIteration as stop:
        return stop.value, steps


def make_request(**more: Any) -> AcquireRequest:
    return AcquireRequest("a", "me", **{"ttl": 10.0, "wait": 5.0, **more})


def test_validity_counts_from_before_the_request() -> None:
    """Reply latency does not extend the lease, and clock drift is subtracted."""
    slow = Slow(3.0)
    io = SimPort("a", clock=slow)
    grant, _ = drive(
        protocol.acquire(io, make_target(), make_request(), NullWaiter(), AcquireAttempt()),
        [Acquired(7)],
        slow.reply,
    )
    assert grant == Grant(7, 1000.0, 1010.0 - drift(10.0))
    assert 0 < drift(10.0) < 0.2
    assert slow.at == 1003.0


def test_expired_grant_is_retried_instead_of_returned() -> None:
    slow = Slow(9.95, 0.5)
    io = SimPort("a", clock=slow)
    grant, steps = drive(
        protocol.acquire(
            io, make_target(), make_request(wait=60.0), NullWaiter(), AcquireAttempt()
        ),
        [Acquired(7), Acquired(7)],
        slow.reply,
    )
    assert [step.label for step in steps] == ["acquire", "acquire"]
    assert grant.sent == 1009.95
    assert grant.until > slow.at
    slow = Slow(20.0, 20.0)
    progress = AcquireAttempt()
    with pytest.raises(LockTimeout, match="raise ttl"):
        drive(
            protocol.acquire(
                SimPort("a", clock=slow),
                make_target(),
                make_request(wait=0.0),
                NullWaiter(),
                progress,
            ),
            [Acquired(7), Acquired(7)],
            slow.reply,
        )
    assert progress.open  # The attempt still needs a cleanup.


def test_clock_includes_system_suspend() -> None:
    expected = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    assert aio.clock.args == (expected,)


@each_api
async def test_expired_lease_leaves_no_local_state(api: LockAdapter, rival: LockAdapter) -> None:
    lock = api.lock()

    def body(lease: Any) -> None:
        lease._renewer.drop(lease)  # Simulate a paused process.
        lease._until = clock()

    with pytest.raises(LeaseLost, match=r"before the block finished|was cancelled"):
        await api.within(lock, body)
    assert not lock._blocks._blocks
    await api.settled()
    await api.within(lock, lambda lease: None)
    assert await rival.keys() == set()


@each_api
async def test_block_error_takes_precedence_over_lease_loss(api: LockAdapter) -> None:

    def body(lease: Any) -> None:
        lease._lose("simulated loss")
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine") as caught:
        await api.within(api.lock(), body)
    assert "simulated loss" in caught.value.__notes__[0]


async def test_blocked_event_loop_does_not_stop_renewal(open_adapter: OpenAdapter) -> None:
    api = open_adapter()
    async with api.lock(ttl=600) as lease:
        until_then = lease._until
        renewed_sync(lease, 3)  # This blocks the loop.
        assert lease._until > until_then


@each_api
async def test_short_leases_share_one_renewer_thread(
    api: LockAdapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Starting a thread costs more than acquiring a lock."""
    monkeypatch.setattr(renewer, "_LINGER", 600.0)
    began: list[str] = []
    start = threading.Thread.start

    def counted(thread: threading.Thread) -> None:
        began.append(thread.name)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", counted)
    for _ in range(20):
        lease = await api.call(api.lock().acquire)
        await api.call(lease.release)
    assert began.count("fencepost-lease-renewer") == 1


def test_renewer_stays_alive_while_leases_come_and_go(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 1000.0
    monkeypatch.setattr(renewer, "clock", lambda: now)
    idle = renewer.LeaseRenewer(None, 1.0, Hook(None))
    for _ in range(5):
        idle._used = True  # A lease was acquired and released since the last step.
        assert idle._step() == renewer._LINGER
        now += renewer._LINGER
    assert idle._step() is None


def test_repeated_renewal_errors_are_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    lease_renewer = renewer.LeaseRenewer(None, 1.0, Hook(None))
    for _ in range(3):
        lease_renewer._failed([], [], ServerError("MISCONF no space left on device"))
    assert lease_renewer.counts["failed"] == 3
    assert len(caplog.records) == 1


@each_api
async def test_renewal_of_a_new_lease_logs_the_end_of_an_outage(api: LockAdapter, caplog) -> None:
    caplog.set_level("INFO", "fencepost")
    lease = await api.call(api.lock(ttl=600).acquire)
    lease._renewer._failed([], [], ServerError("MISCONF no space left on device"))
    lease._renewer.renew_by(lease, clock())
    await until(lambda: "lease renewal or cleanup recovered" in caplog.text)
    await api.call(lease.release)


@each_api
async def test_late_renewal_emits_an_event(api: LockAdapter) -> None:
    events: list[Any] = []
    api.client.observe(events.append)
    lease = await api.call(api.lock(ttl=600).acquire)
    before = lease._renewer.counts["renewed"]
    lease._due = clock() - 100
    lease._renewer.add(lease)
    await until(lambda: lease._renewer.counts["renewed"] > before)
    assert lease._renewer.lateness >= 100
    [late] = [item for item in events if isinstance(item, RenewalLate)]
    assert (late.lock, late.fence, late.late >= 100, late.left > 100) == (
        "x",
        lease.fence,
        True,
        True,
    )
    await api.call(lease.release)


@each_api
async def test_each_lost_lease_emits_one_event(api: LockAdapter, rival: LockAdapter) -> None:
    events: list[Any] = []
    api.client.observe(events.append)

    def ends() -> list[Any]:
        return [(item.lock, item.fence) for item in events if isinstance(item, LeaseEnded)]

    revoked = await api.call(api.lock("taken", ttl=600).acquire)
    await rival.lock("taken").force_release()
    await renewed(revoked)
    await until(lambda: len(ends()) == 1)
    late = await api.call(api.lock("late", ttl=600).acquire)
    late._until = clock()  # Simulate missed renewals.
    renew_now(late)
    await until(lambda: len(ends()) == 2)
    kept = await api.call(api.lock("kept", ttl=600).acquire)
    await api.call(kept.release)
    assert ends() == [("taken", revoked.fence), ("late", late.fence)]
    assert "not renewed" in [item.reason for item in events if isinstance(item, LeaseEnded)][1]
    unnoticed = await api.call(api.lock("unnoticed", ttl=600).acquire)
    await rival.lock("unnoticed").force_release()
    for lease in (revoked, late, unnoticed, unnoticed):
        assert not await api.call(lease.release)
    assert [name for name, _ in ends()] == ["taken", "late", "unnoticed"]


@each_api
async def test_one_thread_renews_all_leases_in_one_write(
    proxied: LockAdapter, proxy: Proxy
) -> None:
    await warm(proxied)
    leases = [await proxied.call(proxied.lock(f"n{n}", ttl=600).acquire) for n in range(20)]
    before = proxy.count("EVALSHA")
    with leases[0]._renewer._lock:  # Make all leases due together.
        for lease in leases:
            renew_now(lease)
    await until(lambda: proxy.count("EVALSHA") >= before + 20)
    assert len({lease._renewer._thread for lease in leases}) == 1
    for lease in leases:
        await proxied.call(lease.release)


# Waiting


def test_waiter_retries_right_after_subscribing() -> None:
    """Otherwise it would miss a release between its first try and the subscription."""
    held = Busy(5000, "b", 5, 0)
    _, steps = drive(
        protocol.acquire(
            SimPort("a"), make_target(), make_request(), NullWaiter(), AcquireAttempt()
        ),
        [held, held, Acquired(7)],
    )
    assert [step.label for step in steps] == ["acquire", "listen", "acquire", "wait", "acquire"]


@pytest.mark.parametrize("left_ms", [-2, -1, 0, 1, 200, 10_000])
@pytest.mark.parametrize("ahead", [0, 1, 500])
def test_a_waiter_never_sleeps_beyond_the_holders_lease(left_ms: int, ahead: int) -> None:
    """Notifications can be lost."""
    seconds = poll_delay(Busy(left_ms, "b", 5, ahead), left=60.0)
    assert seconds <= max(left_ms, 0) / 1000 + 0.11
    assert seconds <= WAITER_TTL / 3  # It refreshes its queue entry in time.
    assert seconds >= 0.001  # It never spins.
    assert poll_delay(Busy(left_ms, "b", 5, ahead), left=0.002) <= 0.002


@pytest.mark.usefixtures("fast_polling")
@each_api
async def test_waiter_polls_when_notifications_are_lost(
    api: LockAdapter, rival: LockAdapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Subscriber, "add", lambda *args: None)
    held = await rival.lock().acquire()
    waiting = asyncio.create_task(api.call(api.lock(wait=60).acquire))
    await rival.queued("x", 1)
    await held.release()
    await api.call((await waiting).release)
    assert await rival.keys() == set()


@each_api
async def test_waiter_acquires_after_holder_dies(api: LockAdapter, rival: LockAdapter) -> None:
    """An expiry sends no notification."""
    held = await rival.lock(ttl=0.3).acquire()
    rival.renewer.drop(held)
    lease = await api.call(api.lock(wait=60).acquire)
    assert lease.fence > held.fence
    assert held.lost
    await api.call(lease.release)


@each_api
async def test_waiter_survives_subscriber_reconnects(api: LockAdapter, rival: LockAdapter) -> None:
    held = await rival.lock(ttl=600).acquire()
    waiting = asyncio.create_task(api.call(api.lock(wait=600).acquire))
    await rival.queued("x", 1)
    subscriber = api.client._subscriber
    await until(lambda: bool(subscriber._confirmed))
    for times in (2, 3):
        await rival.command("CLIENT", "KILL", "TYPE", "pubsub")
        await until(lambda times=times: subscriber.connections >= times and subscriber._confirmed)  # type: ignore[misc]
    assert not waiting.done()
    assert not held.lost
    await held.release()
    await api.call((await waiting).release)


@each_api
async def test_subscriber_recovers_from_thread_start_failure(
    api: LockAdapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Refused(threading.Thread):
        def start(self) -> None:
            raise RuntimeError("can't start new thread")

    subscriber, notified = api.client._subscriber, threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr("threading.Thread", Refused)
        with pytest.raises(RuntimeError, match="can't start"):
            subscriber.add("c", "word", notified.set, notified.set)
        subscriber.remove("c", "word")
    subscriber.add("c", "word", notified.set, notified.set)
    await until(notified.is_set)
    subscriber.remove("c", "word")


async def test_waiters_share_one_subscription_per_lock(
    open_adapter: OpenAdapter, proxy: Proxy, rival: LockAdapter
) -> None:
    api = open_adapter("async", proxy.url)
    held = await rival.lock().acquire()
    tasks = [asyncio.create_task(api.lock(wait=600).acquire()) for _ in range(10)]
    await rival.queued("x", 10)
    subscriber = api.client._subscriber
    await until(lambda: bool(subscriber._confirmed))
    assert proxy.count("SUBSCRIBE") == 1
    await held.release()
    for _ in tasks:
        done, waiting = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        assert len(done) == 1
        await done.pop().result().release()
        tasks = list(waiting)
    assert subscriber._channels == {}
    await proxy.seen(lambda: proxy.count("UNSUBSCRIBE") == 1)
    assert await rival.keys() == set()
    assert subscriber.connections == 1


@pytest.mark.usefixtures("no_polling")
async def test_fair_lock_serves_in_arrival_order(open_adapter: OpenAdapter) -> None:
    apis = [open_adapter("async"), open_adapter("threads"), open_adapter("async")]
    held = await apis[0].lock(fair=True).acquire()
    served: list[int] = []

    async def worker(number: int) -> None:
        api = apis[number % 3]
        lease = await api.call(api.lock(fair=True, wait=600).acquire)
        served.append(number)
        await api.call(lease.release)

    tasks = []
    for number in range(9):
        tasks.append(asyncio.create_task(worker(number)))
        await apis[0].queued("x", number + 1)
    await held.release()
    await asyncio.gather(*tasks)
    assert served == list(range(9))
    assert await apis[0].keys() == set()


async def test_dead_waiter_expires_from_a_fair_queue(
    open_adapter: OpenAdapter, rival: LockAdapter
) -> None:
    api = open_adapter()
    held = await rival.lock(fair=True, ttl=600).acquire()
    target, dead = rival.lock()._target, AcquireRequest("dead", "dead", 600.0, 60.0, 0)
    await rival.client.port.run(target.acquire_call(dead))
    waiting = asyncio.create_task(api.lock(fair=True, ttl=600, wait=600).acquire())
    await rival.queued("x", 2)
    await held.release()
    lease = await waiting
    assert lease.fence > held.fence
    await lease.release()


# Server failures and permissions


async def test_empty_restart_raises_the_fence_and_ends_the_old_lease(
    namespace: str, open_adapter: OpenAdapter
) -> None:
    require("valkey", find_binary("valkey") is not None)
    with ServerProcess("valkey") as server:
        api, rival = open_adapter("async", server.url), open_adapter("threads", server.url)
        first = await api.lock(ttl=600).acquire()
        server.restart(empty=True)
        second = await rival.call(rival.lock(wait=60).acquire)
        assert second.fence > first.fence
        assert not first.lost  # Only fencing protects the resource until the next renewal.
        await renewed(first)
        assert first.lost
        assert "no longer exists" in first.reason
        assert not await first.release()
        assert await rival.call(rival.lock().locked_by) is not None
        await rival.call(second.release)
        await api.close()
        await rival.close()


@each_api
async def test_every_lock_operation_survives_a_script_flush(
    api: LockAdapter, rival: LockAdapter
) -> None:
    lease = await api.call(api.lock().acquire)
    for step in (
        lambda: renewed(lease),
        lambda: api.call(api.lock("other").acquire),
        lambda: api.call(api.lock().locked_by),
        lambda: api.call(lease.release),
    ):
        await rival.command("SCRIPT", "FLUSH")
        await step()
    assert not lease.lost
    assert lease.released


async def test_losing_one_lease_does_not_affect_another(open_adapter: OpenAdapter) -> None:
    api = open_adapter()
    first, second = [await api.lock(name, ttl=600).acquire() for name in ("one", "two")]
    await api.lock("one").force_release()
    with api.renewer._lock:
        renew_now(first)
        renew_now(second)
    await until(lambda: first.lost)
    await renewed(second)
    assert not second.lost
    assert await second.release()


@each_api
async def test_renewer_recovers_from_thread_start_failure(
    api: LockAdapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Refused(threading.Thread):
        def start(self) -> None:
            raise RuntimeError("can't start new thread")

    await api.command("PING")  # Connect while threads can still be started.
    with monkeypatch.context() as patch:
        patch.setattr(threading, "Thread", Refused)
        with pytest.raises(RuntimeError, match="can't start"):
            api.renewer.clean_up(AcquireCleanup(make_target(), "a"), 60)
    lease = await api.call(api.lock("y").acquire)
    await renewed(lease)
    assert await api.call(lease.release)


@each_api
async def test_late_renewal_reply_does_not_revive_a_lost_lease(
    api: LockAdapter, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = await api.call(api.lock(ttl=0.5).acquire)  # The test waits for the expiry.
    transport = api.renewer._transport
    maintain = transport.maintain

    def late(renewals: Any, cleanups: Any, within: float) -> list[Any]:
        answers = maintain(renewals, cleanups, within)
        if renewals:
            until_sync(lambda: lease.lost)
        return answers

    monkeypatch.setattr(transport, "maintain", late)
    await until(lambda: lease.lost)
    await until(lambda: lease not in api.renewer.leases() or not lease.lost)
    assert lease.lost
    assert "not renewed in time" in lease.reason
    assert not await api.call(lease.release)


@each_api
async def test_renewal_error_of_one_lease_does_not_affect_others(
    api: LockAdapter, rival: LockAdapter, caplog: pytest.LogCaptureFixture
) -> None:
    leases = [await api.call(api.lock(name, ttl=600).acquire) for name in ("one", "two", "bad")]
    bad, original = leases[2], leases[2]._target
    # This script always fails.
    refused = mutate(SCRIPTS, "renew", "if not is_positive_int(ttl_ms)", "if true")
    bad._target = dataclasses.replace(original, scripts=refused)
    before = api.renewer.counts["renewed"]
    with api.renewer._lock:
        for lease in leases:
            renew_now(lease)
    await until(lambda: api.renewer.counts["renewed"] >= before + 2)
    await until(lambda: api.renewer.counts["failed"] >= 1)
    assert "positive integer" in caplog.text
    assert not any(lease.lost for lease in leases)
    bad._target = original
    for lease in leases:
        assert await api.call(lease.release)


@each_api
async def test_cleanup_is_not_retried_after_noperm(
    kind: str, open_adapter: OpenAdapter, caplog: pytest.LogCaptureFixture
) -> None:
    require("valkey", find_binary("valkey") is not None)
    with ServerProcess("valkey") as server:
        admin = open_adapter("async", server.url)
        await admin.command("ACL", "SETUSER", "reader", "on", ">p", "~*", "+@read", "+info")
        api = open_adapter(kind, server.url.replace("unix://", "unix://reader:p@"))
        with pytest.raises(ServerError, match="NOPERM"):
            await api.call(api.lock().acquire)
        await api.settled()
        assert not caplog.records
        await api.close()
        await admin.close()


async def test_interrupt_while_subscribing_propagates(
    open_adapter: OpenAdapter, monkeypatch: pytest.MonkeyPatch
) -> None:

    def interrupted(*_: Any) -> None:
        raise KeyboardInterrupt

    client = open_adapter("threads").client
    with client.lock("x"):
        monkeypatch.setattr("fencepost.lock.base.SyncWaiter", interrupted)
        with pytest.raises(KeyboardInterrupt):
            client.lock("x").acquire()


@each_api
async def test_interrupted_release_stops_renewal(
    api: LockAdapter, monkeypatch: pytest.MonkeyPatch
) -> None:

    def interrupted(*_: Any) -> None:
        raise RuntimeError("the time of this task is over")

    lease = await api.call(api.lock().acquire)
    with monkeypatch.context() as patched:
        patched.setattr("fencepost.lock.lease.state.clock", interrupted)
        with pytest.raises(RuntimeError, match="time of this task"):
            await api.call(lease.release)
    assert lease not in api.renewer.leases()
    assert await api.call(lease.release)


async def test_documented_acl_is_sufficient(open_adapter: OpenAdapter) -> None:
    require("valkey", find_binary("valkey") is not None)
    docs = "\n".join(page.read_text() for page in Path(__file__).parents[3].glob("docs/*.md"))
    acl = next(line.split() for line in docs.splitlines() if "ACL SETUSER app" in line)
    with ServerProcess("valkey") as server:
        admin = open_adapter("async", server.url)
        await admin.command(*acl)
        url = server.url.replace("unix://", "unix://app:secret@")
        async with AsyncClient.from_url(url) as client:
            async with client.lock_all(["a", "b"]), client.election("e").lead():
                await client.hotkeys.start()
            # Every new server starts in quarantine.
            with pytest.raises(Unavailable, match="quarantined"):
                await client.lock("a", after_restart="wait", wait=0).acquire()
        await admin.close()


@pytest.mark.usefixtures("fast_polling")
@each_api
async def test_lock_works_when_acl_forbids_the_channel(
    kind: str, namespace: str, open_adapter: OpenAdapter
) -> None:
    require("valkey", find_binary("valkey") is not None)
    with ServerProcess("valkey") as server:
        admin = open_adapter("async", server.url)
        await admin.command("ACL", "SETUSER", "mute", "on", ">p", "~*", "+@all", "resetchannels")
        api = open_adapter(kind, server.url.replace("unix://", "unix://mute:p@"))
        held = await api.call(api.lock(ttl=600).acquire)
        waiting = asyncio.create_task(api.call(api.lock(wait=600).acquire))
        await admin.queued("x", 1)
        assert await api.call(held.release)
        lease = await waiting  # The waiter polled, because it could not subscribe.
        await api.call(lease.release)
        await api.settled()
        assert await admin.keys() == set()
        await api.close()
        await admin.close()


async def test_block_exited_in_another_task_or_thread_releases(open_adapter: OpenAdapter) -> None:
    """asyncio closes an abandoned generator in a new task. Frameworks may use another thread."""
    api, threads = open_adapter(), open_adapter("threads")

    for lock in (
        api.lock(),
        api.client.lock_all(["a", "b"]),
        api.client.semaphore("s", permits=1),
    ):

        async def rows(lock: Any = lock) -> AsyncIterator[int]:
            async with lock:
                yield 1

        async for _ in rows():
            break
        async with asyncio.timeout(30):
            while await api.keys():  # noqa: ASYNC110
                await asyncio.sleep(0)

    for other in (threads.lock(), threads.client.lock_all(["a", "b"])):
        entered = threading.Thread(target=other.__enter__)
        entered.start()
        await asyncio.to_thread(entered.join)
        other.__exit__(None, None, None)
        assert await api.keys() == set()


async def test_generators_driven_by_a_pool_keep_separate_leases(open_adapter: OpenAdapter) -> None:
    """Web frameworks run each step of a generator in any thread, with a copied context."""
    client = open_adapter("threads").client

    def step(pool: ThreadPoolExecutor, rows: Iterator[Any]) -> Any:
        return pool.submit(copy_context().run, next, rows, None).result()

    def rows(lock: Any) -> Iterator[Any]:
        with lock as lease:
            yield lease

    with ThreadPoolExecutor(1) as first_pool, ThreadPoolExecutor(1) as other:
        for shared in (client.semaphore("s", permits=3), client.rwlock("r").read()):
            begun = [rows(shared) for _ in range(3)]
            leases = [step(first_pool, each) for each in begun]
            for each, pool in ((0, other), (2, first_pool), (1, other)):
                assert not leases[each].released
                step(pool, begun[each])
                assert leases[each].released

        # The thread has moved on to other work, so its next caller is a different holder.
        for exclusive in (
            client.lock("a", wait=0, reentrant=True),
            client.lock("b", wait=0),
            client.lock_all(["c", "d"], wait=0),
        ):
            begun = [rows(exclusive), rows(exclusive)]
            assert step(first_pool, begun[0])
            with pytest.raises(LockTimeout):
                step(first_pool, begun[1])
            step(other, begun[0])


async def test_sync_lock_held_by_another_task_is_rejected_instead_of_hanging(
    open_adapter: OpenAdapter,
) -> None:
    """Waiting would block the loop that the holder needs in order to finish."""
    client = open_adapter("threads").client

    async def enters(lock: Any) -> None:
        with lock:
            pass

    for lock in (
        client.lock("x", wait=math.inf),
        client.lock("x", wait=math.inf, reentrant=True),
        client.semaphore("x", permits=1, wait=math.inf),
    ):
        task = asyncio.create_task(enters(lock))  # The task has its own context.
        with lock, pytest.raises(Refused, match="wait for itself"):
            await task


async def test_ambiguous_exit_from_another_task_raises(rival: LockAdapter) -> None:
    permits = rival.client.semaphore("s", permits=2)
    leases = [await asyncio.create_task(permits.__aenter__()) for _ in range(2)]
    with pytest.raises(RuntimeError, match="entered in another task"):
        await permits.__aexit__(None, None, None)
    for lease in leases:
        await lease.release()
