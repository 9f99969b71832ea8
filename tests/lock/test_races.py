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
from typing import Any, cast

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
from fencepost.lock.lease import renewer as keeper
from fencepost.lock.protocol import (
    STAY,
    AcquireAttempt,
    AcquireCleanup,
    AcquireRequest,
    Grant,
    drift,
    pause,
)
from fencepost.lock.scripts import Acquired, Busy
from fencepost.observe import Hook
from fencepost.testing import SimPort
from fencepost.wire.push.subscriber import Subscriber
from support.adapters.likes import every_face
from support.adapters.lock import LockFace, hurry, renewed, renewed_sync
from support.require import require
from support.servers.proxy import Proxy
from support.servers.valkey import ServerProcess, find_binary
from support.until import until, until_sync
from support.worlds.lock import Deaf, altered, make_place

OpenFace = Callable[..., LockFace]


@pytest.fixture
async def far(kind: str, open_face: OpenFace, proxy: Proxy) -> AsyncIterator[LockFace]:
    """A client of the API under test that connects through the proxy."""
    face = open_face(kind, proxy.url)
    yield face
    await face.settled()  # Finish cleanups before the proxy closes.


async def warm(face: LockFace) -> None:
    """Load the scripts, so that each later operation is one EVALSHA."""
    lease = await face.call(face.lock("warm").acquire)
    await renewed(lease)
    await face.call(lease.release)


# Lost messages


@every_face
async def test_acquire_succeeds_after_lost_reply(far: LockFace, proxy: Proxy) -> None:
    await warm(far)
    proxy.fault("reply", "EVALSHA", "cut")
    lease = await far.call(far.lock(wait=0).acquire)
    assert lease._tried.doubt  # A duplicate request may still be in flight.
    assert await far.call(lease.release)
    await far.settled()
    assert await far.keys() == set()
    marks = await far.command("KEYS", f"*{far.client.namespace}:lock:x}}:x:*")
    assert len(marks) == 1  # The tombstone would reject that duplicate.


@every_face
async def test_acquire_succeeds_after_lost_request(far: LockFace, proxy: Proxy) -> None:
    await warm(far)
    proxy.fault("request", "EVALSHA", "cut")
    lease = await far.call(far.lock(wait=0).acquire)
    assert await far.call(lease.release)


@every_face
async def test_two_lost_replies_raise_outcome_unknown_and_clean_up(
    far: LockFace, rival: LockFace, proxy: Proxy
) -> None:
    await warm(far)
    for _ in range(2):
        proxy.fault("reply", "EVALSHA", "cut")
    with pytest.raises(OutcomeUnknown):
        await far.call(far.lock(wait=0).acquire)
    await far.settled()
    assert await rival.keys() == set()


@every_face
async def test_lost_release_reply_is_not_reported_as_lease_loss(far: LockFace, proxy: Proxy) -> None:
    """The retry finds no lock, because the first request released it."""
    await warm(far)

    def body(lease: Any) -> None:
        proxy.fault("reply", "EVALSHA", "cut")

    await far.within(far.lock(), body)
    assert await far.keys() == set()


@every_face
async def test_release_that_fails_is_done_in_the_background(
    far: LockFace, rival: LockFace, proxy: Proxy
) -> None:
    await warm(far)
    lease = await far.call(far.lock(ttl=600).acquire)
    for _ in range(2):
        proxy.fault("request", "EVALSHA", "cut")
    with pytest.raises(OutcomeUnknown):
        await far.call(lease.release)
    await far.settled()
    assert await rival.lock().locked_by() is None
    assert lease.released
    assert not lease.lost


@every_face
async def test_renewal_continues_after_connection_errors(far: LockFace, proxy: Proxy) -> None:
    await warm(far)
    lease = await far.call(far.lock(ttl=600).acquire)
    for _ in range(3):
        failed = far.keeper.counts["failed"]
        proxy.cut()
        proxy.fault("reply", "EVALSHA", "cut")
        await renewed(lease)
        assert far.keeper.counts["failed"] >= failed
    assert not lease.lost
    other = await far.call(far.lock("other", ttl=600).acquire)
    await renewed(other, 2)
    for one in (lease, other):
        assert await far.call(one.release)


# Deadlines


@every_face
async def test_frozen_connection_expires_the_lease_locally_first(
    far: LockFace, rival: LockFace, proxy: Proxy, kind: str
) -> None:
    """The negative control, ``trusting``, ignores the local deadline."""
    ttl = 0.5
    lease = await far.call(far.lock(ttl=ttl).acquire)
    proxy.hold("request")
    proxy.hold("reply")
    began = clock()
    taking = asyncio.create_task(rival.lock(wait=60).acquire())
    acts: list[float] = []
    trusting: list[float] = []
    came = 0.0
    while clock() < began + 4 * ttl or not taking.done():
        if lease.remaining() > 0:
            acts.append(clock())
        trusting.append(clock())
        if not came and taking.done():
            came = clock()
        await asyncio.sleep(0.001)
    assert max(acts, default=0.0) < came
    assert lease.until < came  # The lease expired locally before the next holder entered.
    assert max(trusting) > came
    assert lease.lost
    proxy.release("request")
    proxy.release("reply")
    hurry(lease)
    await far.settled()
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


def asked(**more: Any) -> AcquireRequest:
    return AcquireRequest("a", "me", **{"ttl": 10.0, "wait": 5.0, **more})


def test_validity_counts_from_before_the_request() -> None:
    """Reply latency does not extend the lease, and clock drift is subtracted."""
    slow = Slow(3.0)
    io = SimPort("a", clock=slow)
    grant, _ = drive(
        protocol.acquire(io, make_place(), asked(), Deaf(), AcquireAttempt()),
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
        protocol.acquire(io, make_place(), asked(wait=60.0), Deaf(), AcquireAttempt()),
        [Acquired(7), Acquired(7)],
        slow.reply,
    )
    assert [step.label for step in steps] == ["acquire", "acquire"]
    assert grant.sent == 1009.95
    assert grant.until > slow.at
    slow = Slow(20.0, 20.0)
    tried = AcquireAttempt()
    with pytest.raises(LockTimeout, match="raise ttl"):
        drive(
            protocol.acquire(
                SimPort("a", clock=slow), make_place(), asked(wait=0.0), Deaf(), tried
            ),
            [Acquired(7), Acquired(7)],
            slow.reply,
        )
    assert tried.open  # The attempt still needs a cleanup.


def test_clock_includes_system_suspend() -> None:
    expected = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    assert expected == aio._CLOCK


@every_face
async def test_expired_lease_leaves_no_local_state(face: LockFace, rival: LockFace) -> None:
    lock = face.lock()

    def body(lease: Any) -> None:
        lease._keeper.drop(lease)  # Simulate a paused process.
        lease.until = clock()

    with pytest.raises(LeaseLost, match=r"before its work had ended|was cancelled"):
        await face.within(lock, body)
    assert not lock._inside
    await face.settled()
    await face.within(lock, lambda lease: None)
    assert await rival.keys() == set()


@every_face
async def test_block_error_takes_precedence_over_lease_loss(face: LockFace) -> None:

    def body(lease: Any) -> None:
        lease.lose("a test says so")
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine") as caught:
        await face.within(face.lock(), body)
    assert "a test says so" in caught.value.__notes__[0]


async def test_blocked_event_loop_does_not_stop_renewal(open_face: OpenFace) -> None:
    face = open_face()
    async with face.lock(ttl=600) as lease:
        until_then = lease.until
        renewed_sync(lease, 3)  # This blocks the loop.
        assert lease.until > until_then


@every_face
async def test_short_leases_share_one_renewer_thread(
    face: LockFace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Starting a thread costs more than acquiring a lock."""
    monkeypatch.setattr(keeper, "_LINGER", 600.0)
    began: list[str] = []
    start = threading.Thread.start

    def counted(thread: threading.Thread) -> None:
        began.append(thread.name)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", counted)
    for _ in range(20):
        lease = await face.call(face.lock().acquire)
        await face.call(lease.release)
    assert began.count("fencepost-keeper") == 1


def test_renewer_stays_alive_while_leases_come_and_go(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It ended whenever it found none at its look, and each second somebody waited for a new one."""
    monkeypatch.setattr(keeper, "_LINGER", 0.0)
    mine = keeper.LeaseRenewer(cast("keeper.Tender", None), 1.0, Hook(None))
    looks = 0

    class Between(threading.Condition):
        def wait(self, timeout: float | None = None) -> bool:
            nonlocal looks
            looks += 1
            mine._used = looks < 5  # somebody has taken a lock, and given it back
            return False

    mine._changed = Between()
    mine._used = True
    assert not mine._wait()
    assert looks == 5


def test_repeated_renewal_errors_are_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    mine = keeper.LeaseRenewer(cast("keeper.Tender", None), 1.0, Hook(None))
    for _ in range(3):
        mine._failed([], [], ServerError("MISCONF no space left on device"))
    assert mine.counts["failed"] == 3
    assert len(caplog.records) == 1


@every_face
async def test_late_renewal_emits_an_event(face: LockFace) -> None:
    told: list[Any] = []
    face.client.observe(told.append)
    lease = await face.call(face.lock(ttl=600).acquire)
    before = lease._keeper.counts["renewed"]
    lease.due = clock() - 100
    lease._keeper.keep(lease)
    await until(lambda: lease._keeper.counts["renewed"] > before)
    assert lease._keeper.lateness >= 100
    [late] = [one for one in told if isinstance(one, RenewalLate)]
    assert (late.lock, late.fence, late.late >= 100, late.left > 100) == (
        "x",
        lease.fence,
        True,
        True,
    )
    await face.call(lease.release)


@every_face
async def test_each_lost_lease_emits_one_event(face: LockFace, rival: LockFace) -> None:
    told: list[Any] = []
    face.client.observe(told.append)

    def ends() -> list[Any]:
        return [(one.lock, one.fence) for one in told if isinstance(one, LeaseEnded)]

    taken = await face.call(face.lock("taken", ttl=600).acquire)
    await rival.lock("taken").force_release()
    await renewed(taken)
    await until(lambda: len(ends()) == 1)
    late = await face.call(face.lock("late", ttl=600).acquire)
    late.until = clock()  # Simulate missed renewals.
    hurry(late)
    await until(lambda: len(ends()) == 2)
    kept = await face.call(face.lock("kept", ttl=600).acquire)
    await face.call(kept.release)
    assert ends() == [("taken", taken.fence), ("late", late.fence)]
    assert "not prolonged" in [one.reason for one in told if isinstance(one, LeaseEnded)][1]
    for lease in (taken, late):
        assert not await face.call(lease.release)


@every_face
async def test_one_thread_renews_all_leases_in_one_write(far: LockFace, proxy: Proxy) -> None:
    await warm(far)
    leases = [await far.call(far.lock(f"n{n}", ttl=600).acquire) for n in range(20)]
    before = proxy.count("EVALSHA")
    with leases[0]._keeper._changed:  # Make all leases due together.
        for lease in leases:
            hurry(lease)
    await until(lambda: proxy.count("EVALSHA") >= before + 20)
    [thread] = {one._keeper._thread for one in leases}
    assert thread.name == "fencepost-keeper"
    for lease in leases:
        await far.call(lease.release)


# Waiting


def test_waiter_retries_right_after_subscribing() -> None:
    """Otherwise it would miss a release between its first try and the subscription."""
    held = Busy(5000, "b", 5, 0)
    _, steps = drive(
        protocol.acquire(SimPort("a"), make_place(), asked(), Deaf(), AcquireAttempt()),
        [held, held, Acquired(7)],
    )
    assert [step.label for step in steps] == ["acquire", "listen", "acquire", "wait", "acquire"]


@pytest.mark.parametrize("left_ms", [-2, -1, 0, 1, 200, 10_000])
@pytest.mark.parametrize("ahead", [0, 1, 500])
def test_a_waiter_never_sleeps_beyond_the_holders_lease(left_ms: int, ahead: int) -> None:
    """Notifications can be lost."""
    seconds = pause(Busy(left_ms, "b", 5, ahead), left=60.0)
    assert seconds <= max(left_ms, 0) / 1000 + 0.11
    assert seconds <= STAY / 3  # It refreshes its queue entry in time.
    assert seconds >= 0.001  # It never spins.
    assert pause(Busy(left_ms, "b", 5, ahead), left=0.002) <= 0.002


@every_face
async def test_waiter_polls_when_notifications_are_lost(
    face: LockFace, rival: LockFace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Subscriber, "add", lambda *args: None)
    held = await rival.lock().acquire()
    waiting = asyncio.create_task(face.call(face.lock(wait=60).acquire))
    await rival.queued("x", 1)
    await held.release()
    await face.call((await waiting).release)
    assert await rival.keys() == set()


@every_face
async def test_waiter_acquires_after_holder_dies(face: LockFace, rival: LockFace) -> None:
    """An expiry sends no notification."""
    held = await rival.lock(ttl=0.3).acquire()
    rival.keeper.drop(held)
    lease = await face.call(face.lock(wait=60).acquire)
    assert lease.fence > held.fence
    assert held.lost
    await face.call(lease.release)


@every_face
async def test_waiter_survives_subscriber_reconnects(face: LockFace, rival: LockFace) -> None:
    held = await rival.lock(ttl=600).acquire()
    waiting = asyncio.create_task(face.call(face.lock(wait=600).acquire))
    await rival.queued("x", 1)
    listener = face.client.subscriber
    await until(lambda: bool(listener._confirmed))
    for times in (2, 3):
        await rival.command("CLIENT", "KILL", "TYPE", "pubsub")
        await until(lambda times=times: listener.connections >= times and listener._confirmed)  # type: ignore[misc]
    assert not waiting.done()
    assert not held.lost
    await held.release()
    await face.call((await waiting).release)


@every_face
async def test_subscriber_recovers_from_thread_start_failure(
    face: LockFace, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Refused(threading.Thread):
        def start(self) -> None:
            raise RuntimeError("can't start new thread")

    listener, rung = face.client.subscriber, threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr("fencepost.wire.push.subscriber.threading.Thread", Refused)
        with pytest.raises(RuntimeError, match="can't start"):
            listener.add("c", "word", rung.set, rung.set)
        listener.remove("c", "word")
    listener.add("c", "word", rung.set, rung.set)
    await until(rung.is_set)
    listener.remove("c", "word")


async def test_waiters_share_one_subscription_per_lock(
    open_face: OpenFace, proxy: Proxy, rival: LockFace
) -> None:
    face = open_face("async", proxy.url)
    held = await rival.lock().acquire()
    tasks = [asyncio.create_task(face.lock(wait=600).acquire()) for _ in range(10)]
    await rival.queued("x", 10)
    listener = face.client.subscriber
    await until(lambda: bool(listener._confirmed))
    assert proxy.count("SUBSCRIBE") == 1
    await held.release()
    for _ in tasks:
        done, waiting = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        assert len(done) == 1
        await done.pop().result().release()
        tasks = list(waiting)
    assert listener._channels == {}
    await proxy.seen(lambda: proxy.count("UNSUBSCRIBE") == 1)
    assert await rival.keys() == set()
    assert listener.connections == 1


async def test_fair_lock_serves_in_arrival_order(open_face: OpenFace) -> None:
    faces = [open_face("async"), open_face("threads"), open_face("async")]
    held = await faces[0].lock(fair=True).acquire()
    served: list[int] = []

    async def one(number: int) -> None:
        face = faces[number % 3]
        lease = await face.call(face.lock(fair=True, wait=600).acquire)
        served.append(number)
        await face.call(lease.release)

    tasks = []
    for number in range(9):
        tasks.append(asyncio.create_task(one(number)))
        await faces[0].queued("x", number + 1)
    await held.release()
    await asyncio.gather(*tasks)
    assert served == list(range(9))
    assert await faces[0].keys() == set()


async def test_dead_waiter_expires_from_a_fair_queue(open_face: OpenFace, rival: LockFace) -> None:
    face = open_face()
    held = await rival.lock(fair=True, ttl=600).acquire()
    place, dead = rival.lock()._place, AcquireRequest("dead", "dead", 600.0, 60.0, 0)
    await rival.client.port.run(place.take(dead))
    waiting = asyncio.create_task(face.lock(fair=True, ttl=600, wait=600).acquire())
    await rival.queued("x", 2)
    await held.release()
    lease = await waiting
    assert lease.fence > held.fence
    await lease.release()


# Server failures and permissions


async def test_empty_restart_raises_the_fence_and_ends_the_old_lease(namespace: str, open_face: OpenFace) -> None:
    require("valkey", find_binary("valkey") is not None)
    with ServerProcess("valkey") as server:
        face, rival = open_face("async", server.url), open_face("threads", server.url)
        first = await face.lock(ttl=600).acquire()
        server.restart(empty=True)
        second = await rival.call(rival.lock(wait=60).acquire)
        assert second.fence > first.fence
        assert not first.lost  # Only fencing protects the resource until the next renewal.
        await renewed(first)
        assert first.lost
        assert "does not know it" in first.why
        assert not await first.release()
        assert await rival.call(rival.lock().locked_by) is not None
        await rival.call(second.release)
        await face.close()
        await rival.close()


@every_face
async def test_script_flush(face: LockFace, rival: LockFace) -> None:
    lease = await face.call(face.lock().acquire)
    for step in (
        lambda: renewed(lease),
        lambda: face.call(face.lock("other").acquire),
        lambda: face.call(face.lock().locked_by),
        lambda: face.call(lease.release),
    ):
        await rival.command("SCRIPT", "FLUSH")
        await step()
    assert not lease.lost
    assert lease.released


async def test_losing_one_lease_does_not_affect_another(open_face: OpenFace) -> None:
    face = open_face()
    one, two = [await face.lock(name, ttl=600).acquire() for name in ("one", "two")]
    await face.lock("one").force_release()
    with face.keeper._changed:
        hurry(one)
        hurry(two)
    await until(lambda: one.lost)
    await renewed(two)
    assert not two.lost
    assert await two.release()


@every_face
async def test_renewer_recovers_from_thread_start_failure(
    face: LockFace, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Refused(threading.Thread):
        def start(self) -> None:
            raise RuntimeError("can't start new thread")

    await face.command("PING")  # Connect while threads can still be started.
    with monkeypatch.context() as patch:
        patch.setattr(keeper.threading, "Thread", Refused)
        with pytest.raises(RuntimeError, match="can't start"):
            face.keeper.end(AcquireCleanup(make_place(), "a"), 60)
    lease = await face.call(face.lock("y").acquire)
    await renewed(lease)
    assert await face.call(lease.release)


@every_face
async def test_late_renewal_reply_does_not_revive_a_lost_lease(
    face: LockFace, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = await face.call(face.lock(ttl=0.5).acquire)  # The test waits for the expiry.
    tender = face.keeper._tender
    tend = tender.tend

    def late(renewals: Any, endings: Any, within: float) -> list[Any]:
        answers = tend(renewals, endings, within)
        if renewals:
            until_sync(lambda: lease.lost)
        return answers

    monkeypatch.setattr(tender, "tend", late)
    await until(lambda: lease.lost)
    await until(lambda: lease not in face.keeper._held or not lease.lost)
    assert lease.lost
    assert "not prolonged in time" in lease.why
    assert not await face.call(lease.release)


@every_face
async def test_renewal_error_of_one_lease_does_not_affect_others(
    face: LockFace, rival: LockFace, caplog: pytest.LogCaptureFixture
) -> None:
    leases = [await face.call(face.lock(name, ttl=600).acquire) for name in ("one", "two", "bad")]
    bad, right = leases[2], leases[2].place
    refused = altered("renew", "if not whole(ttl_ms)", "if true")  # This script always fails.
    bad.place = dataclasses.replace(right, scripts=refused)
    before = face.keeper.counts["renewed"]
    with face.keeper._changed:
        for lease in leases:
            hurry(lease)
    await until(lambda: face.keeper.counts["renewed"] >= before + 2)
    await until(lambda: face.keeper.counts["failed"] >= 1)
    assert "positive whole number" in caplog.text
    assert not any(lease.lost for lease in leases)
    bad.place = right
    for lease in leases:
        assert await face.call(lease.release)


@every_face
async def test_cleanup_is_not_retried_after_noperm(
    kind: str, open_face: OpenFace, caplog: pytest.LogCaptureFixture
) -> None:
    require("valkey", find_binary("valkey") is not None)
    with ServerProcess("valkey") as server:
        admin = open_face("async", server.url)
        await admin.command("ACL", "SETUSER", "reader", "on", ">p", "~*", "+@read", "+info")
        face = open_face(kind, server.url.replace("unix://", "unix://reader:p@"))
        with pytest.raises(ServerError, match="NOPERM"):
            await face.call(face.lock().acquire)
        await face.settled()
        assert not caplog.records
        await face.close()
        await admin.close()


async def test_interrupt_while_subscribing_propagates(
    open_face: OpenFace, monkeypatch: pytest.MonkeyPatch
) -> None:

    def interrupted(*_: Any) -> None:
        raise KeyboardInterrupt

    client = open_face("threads").client
    with client.lock("x"):
        monkeypatch.setattr("fencepost.lock.base.SyncBell", interrupted)
        with pytest.raises(KeyboardInterrupt):
            client.lock("x").acquire()


@every_face
async def test_interrupted_release_stops_renewal(
    face: LockFace, monkeypatch: pytest.MonkeyPatch
) -> None:

    def interrupted(*_: Any) -> None:
        raise RuntimeError("the time of this task is over")

    lease = await face.call(face.lock().acquire)
    with monkeypatch.context() as patched:
        patched.setattr(type(lease), "_why", interrupted)
        with pytest.raises(RuntimeError, match="time of this task"):
            await face.call(lease.release)
    assert lease not in face.keeper._held
    assert await face.call(lease.release)


async def test_documented_acl_is_sufficient(open_face: OpenFace) -> None:
    require("valkey", find_binary("valkey") is not None)
    docs = (Path(__file__).parents[2] / "docs" / "topologies.md").read_text()
    words = next(line.split() for line in docs.splitlines() if "ACL SETUSER app" in line)
    with ServerProcess("valkey") as server:
        admin = open_face("async", server.url)
        await admin.command(*words)
        url = server.url.replace("unix://", "unix://app:secret@")
        async with AsyncClient.from_url(url) as client:
            async with client.lock_all(["a", "b"]), client.election("e").lead():
                await client.hotkeys.start()
            # Every new server starts in quarantine.
            with pytest.raises(Unavailable, match="may have forgotten"):
                await client.lock("a", after_restart="wait", wait=0).acquire()
        await admin.close()


@every_face
async def test_lock_works_when_acl_forbids_the_channel(
    kind: str, namespace: str, open_face: OpenFace
) -> None:
    require("valkey", find_binary("valkey") is not None)
    with ServerProcess("valkey") as server:
        admin = open_face("async", server.url)
        await admin.command("ACL", "SETUSER", "mute", "on", ">p", "~*", "+@all", "resetchannels")
        face = open_face(kind, server.url.replace("unix://", "unix://mute:p@"))
        held = await face.call(face.lock(ttl=600).acquire)
        waiting = asyncio.create_task(face.call(face.lock(wait=600).acquire))
        await admin.queued("x", 1)
        assert await face.call(held.release)
        lease = await waiting  # The waiter polled, because it could not subscribe.
        await face.call(lease.release)
        await face.settled()
        assert await admin.keys() == set()
        await face.close()
        await admin.close()


async def test_block_exited_in_another_task_or_thread_releases(open_face: OpenFace) -> None:
    """asyncio closes an abandoned generator in a new task. Frameworks may use another thread."""
    face, threads = open_face(), open_face("threads")

    for lock in (
        face.lock(),
        face.client.lock_all(["a", "b"]),
        face.client.semaphore("s", permits=1),
    ):

        async def rows(lock: Any = lock) -> AsyncIterator[int]:
            async with lock:
                yield 1

        async for _ in rows():
            break
        async with asyncio.timeout(30):
            while await face.keys():  # noqa: ASYNC110  # noqa: ASYNC110
                await asyncio.sleep(0)

    for other in (threads.lock(), threads.client.lock_all(["a", "b"])):
        entered = threading.Thread(target=other.__enter__)
        entered.start()
        await asyncio.to_thread(entered.join)
        other.__exit__(None, None, None)
        assert await face.keys() == set()


async def test_generators_driven_by_a_pool_keep_separate_leases(open_face: OpenFace) -> None:
    """Web frameworks run each step of a generator in any thread, with a copied context."""
    client = open_face("threads").client

    def step(pool: ThreadPoolExecutor, rows: Iterator[Any]) -> Any:
        return pool.submit(copy_context().run, next, rows, None).result()

    def rows(taker: Any) -> Iterator[Any]:
        with taker as lease:
            yield lease

    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as other:
        for several in (client.semaphore("s", permits=3), client.rwlock("r").read()):
            begun = [rows(several) for _ in range(3)]
            leases = [step(one, each) for each in begun]
            for each, pool in ((0, other), (2, one), (1, other)):
                assert not leases[each].released
                step(pool, begun[each])
                assert leases[each].released

        # The thread has moved on to other work, so its next caller is a different holder.
        for alone in (
            client.lock("a", wait=0, reentrant=True),
            client.lock("b", wait=0),
            client.lock_all(["c", "d"], wait=0),
        ):
            begun = [rows(alone), rows(alone)]
            assert step(one, begun[0])
            with pytest.raises(LockTimeout):
                step(one, begun[1])
            step(other, begun[0])


async def test_sync_lock_held_by_another_task_is_rejected_instead_of_hanging(
    open_face: OpenFace,
) -> None:
    """Waiting would block the loop that the holder needs in order to finish."""
    client = open_face("threads").client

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


async def test_ambiguous_exit_from_another_task_raises(rival: LockFace) -> None:
    permits = rival.client.semaphore("s", permits=2)
    leases = [await asyncio.create_task(permits.__aenter__()) for _ in range(2)]
    with pytest.raises(RuntimeError, match="entered in another task"):
        await permits.__aexit__(None, None, None)
    for lease in leases:
        await lease.release()
