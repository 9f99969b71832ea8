"""The protocol that acquires, renews and releases a lock on one server.

These properties hold despite pauses, crashes and lost replies, as long as the server keeps its data
and its clock does not jump forward:

1. At most one attempt holds the lock. One script checks and sets the holder, and only that attempt
   can renew or release it.
2. Fencing tokens increase. Each is the maximum of the server's time in microseconds, the last token
   plus one, and the caller's floor. The clock covers an empty restart, and the counter covers a
   clock that steps back.
3. A lease expires locally before it expires on the server. The local deadline is
   ``sent + ttl - drift``, where ``sent`` is read before the request is sent.
4. Requests are idempotent because they carry the attempt id. An abandoned attempt leaves a
   tombstone, so a delayed duplicate cannot acquire a lock that no caller would release.
5. A release notifies the first waiter. Waiters also poll, so a lost notification only delays them.
6. A dead waiter blocks the queue for at most ``WAITER_TTL``.
7. A ``volatile-*`` eviction policy removes no lease, because the holder and its deadline are also
   recorded in a key without a TTL. ``sweep.py`` removes the records of crashed holders.

The protocol retries ``acquire`` and ``release`` itself instead of leaving that to the transport. It
has to know when a reply was lost, because a duplicate may then still be in flight.

A holder can be paused after checking its lease, and a server that loses data can admit a second
holder. Only a fencing check at the resource protects against those cases. An empty restart combined
with a backward clock step can repeat a token, so fencing checks also compare the attempt id.
"""

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from msgspec import Struct

from fencepost import errors
from fencepost._core.backoff import Backoff
from fencepost._core.keys import LockKeys, lock_keys
from fencepost._core.port import Port, Waiter
from fencepost._core.script import Argument, Call
from fencepost.lock import scripts
from fencepost.lock.options import COUNTER_TTL, MAX_TTL
from fencepost.lock.scripts import SCRIPTS, Busy, Holder, Scripts

WAITER_TTL: Final = 1.5
"""Seconds until a queue entry expires unless its waiter polls again."""
TOMBSTONE_TTL: Final = 60.0
"""Seconds that an abandoned attempt stays blocked. This must exceed any network delay."""
OVERTAKES: Final = 16
"""How many new callers in a row may overtake the first waiter. Strict order would cost a wake-up
per handover, and unlimited overtaking would starve the waiters."""
RETRY: Final = Backoff(0.02, 1.0)
MIN_DELAY: Final = 0.001
STAGGER: Final = 0.005
"""Seconds by which waiters spread their polls after a lease expires."""
KEPT: Final = " (until its transaction ends)"
"""Ends the owner of a lease that is kept for a transaction. A renewal stores such an owner."""


@dataclass(frozen=True, slots=True)
class LockTarget:
    """The keys and operations of one lock. Subclasses adapt them for permits and for quorums."""

    name: str
    keys: LockKeys
    scripts: Scripts = SCRIPTS

    @property
    def weight(self) -> int:
        """The number of permits that a lease holds."""
        return 1

    @property
    def is_exclusive(self) -> bool:
        """Whether a lease excludes every other one."""
        return True

    @property
    def protects_data(self) -> bool:
        """Whether it keeps writers apart, unlike a semaphore that only limits their number."""
        return True

    @property
    def max_ttl(self) -> float:
        """The longest safe ``ttl``, in seconds."""
        return MAX_TTL

    @property
    def deadlines(self) -> str:
        """The key that records when each lease expires."""
        return self.keys.record

    def renamed(self, namespace: str, name: str) -> LockTarget:
        """Return the same kind of target under another name."""
        return replace(self, name=name, keys=lock_keys(namespace, name))

    def acquire_call(self, request: AcquireRequest) -> Call[Any]:
        """Build the idempotent call that acquires the lock or joins its queue."""
        keys, tombstone = self.keys, self.keys.ended(request.attempt)
        return self.scripts.acquire(
            (keys.lock, keys.fences, keys.queue, keys.alive, tombstone, keys.record),
            request.arguments(),
        )

    def renew_call(self, attempt: str, ttl: float, owner: str = "") -> Call[Any]:
        """Build the call that renews a lease."""
        args = (attempt, ms(ttl), owner if owner.endswith(KEPT) else "")
        return self.scripts.renew((self.keys.lock, self.deadlines), args)

    def release_call(self, attempt: str) -> Call[Any]:
        """Build the call that releases a lease."""
        keys = self.keys
        return self.scripts.release(
            (keys.lock, keys.queue, keys.alive, self.deadlines), (attempt, keys.channel)
        )

    def undo_call(self, attempt: str) -> Call[Any]:
        """Build the call that removes an attempt in any state and writes its tombstone."""
        keys = self.keys
        return self.scripts.undo(
            (keys.lock, keys.queue, keys.alive, keys.ended(attempt), self.deadlines),
            (attempt, keys.channel, ms(TOMBSTONE_TTL)),
        )

    def inspect_call(self) -> Call[Any]:
        """Build the call that reads the holders."""
        return self.scripts.inspect((self.keys.lock, self.keys.queue, self.deadlines))

    def force_release_call(self, *selection: Argument) -> Call[Any]:
        """Build the call that removes the holders. A shared lock takes a fencing token or ``""``."""
        keys = self.keys
        return self.scripts.force_release(
            (keys.lock, keys.queue, keys.alive, self.deadlines), (keys.channel, *selection)
        )

    def describe(self) -> str:
        """Name the lock in an error message."""
        return f"lock {self.name!r}"

    def acquire(
        self, io: Any, request: AcquireRequest, waiter: Waiter, progress: AcquireAttempt
    ) -> Coroutine[Any, Any, Grant]:
        """Run the acquire protocol for this kind of lock."""
        return acquire(io, self, request, waiter, progress)

    def release(
        self, io: Any, attempt: str, progress: AcquireAttempt, clean_up: Callable[[], None]
    ) -> Coroutine[Any, Any, bool]:
        """Run the release protocol for this kind of lock."""
        return release(io, self, attempt, progress, clean_up)

    async def inspect(self, io: Any) -> Holder | None:
        """Return the current holder, if any."""
        reply = await io.run(self.inspect_call())
        return reply if isinstance(reply, Holder) else None

    async def force_release(self, io: Any) -> Holder | None:
        """Remove and return the current holder, if any."""
        reply = await io.run(self.force_release_call())
        return reply if isinstance(reply, Holder) else None

    async def broadcast(self, io: Any, call: Call[Any]) -> None:
        """Send a command to every server that stores the lock."""
        await io.run(call)

    def new_attempt(self) -> AcquireAttempt:
        """Return the initial progress of an attempt."""
        return AcquireAttempt()


class AcquireRequest(Struct, frozen=True):
    """The parameters of one attempt.

    Args:
        attempt: Random id that is never reused.
        owner: Display name of the holder.
        ttl: Seconds until the lease expires without renewal.
        wait: Seconds to wait. 0 tries once.
        overtakes: How many new callers in a row may overtake the first waiter.
        floor: Minimum fencing token.
        retry_errors: Retry connection errors and overload until ``wait`` has passed. One lost
            reply is always retried.
        counter_ttl: Seconds that the token counter is kept after the server's clock has reached it.
    """

    attempt: str
    owner: str
    ttl: float
    wait: float
    overtakes: int = OVERTAKES
    floor: int = 0
    retry_errors: bool = True
    counter_ttl: float = COUNTER_TTL

    def arguments(self) -> tuple[Argument, ...]:
        """Return the arguments that the single-server acquire scripts share."""
        waiter_ttl_ms = _WAITER_TTL_MS if self.wait > 0 else 0
        return (
            self.attempt,
            self.owner,
            ms(self.ttl),
            self.floor,
            self.overtakes,
            waiter_ttl_ms,
            ms(self.counter_ttl),
        )


@dataclass(slots=True)
class AcquireAttempt:
    """The progress of an attempt. After a cancellation, the caller reads it to clean up.

    Args:
        open: The attempt may hold the lock or a queue entry.
        in_doubt: A request got no reply and may still be in flight.
        abandoned: Earlier attempt ids of the same call, which all need a cleanup.
        before_wait: Gets the holder and the waiter before each wait, and may raise to end the attempt.
    """

    open: bool = False
    in_doubt: bool = False
    abandoned: Sequence[str] = ()
    before_wait: Callable[[Busy, Any], None] | None = None

    def any_in_flight(self) -> bool:
        """Return whether a request may still reach any server."""
        return self.in_doubt

    def to_undo(self, attempt: str) -> list[str]:
        """Return the attempt ids that need a cleanup if the caller gives up."""
        return [attempt] if self.open else []


class Grant(Struct, frozen=True):
    """The result of a successful attempt.

    Args:
        fence: The fencing token.
        sent: Local time just before the request was sent.
        until: Local time at which the lease expires.
        attempt: The attempt id, if it can differ from the one in the request.
    """

    fence: int
    sent: float
    until: float
    attempt: str = ""


class Renewal(Struct, frozen=True):
    """A request to extend a lease to ``ttl`` seconds from now."""

    target: LockTarget
    attempt: str
    ttl: float
    owner: str = ""
    fence: int = 0


class AcquireCleanup(Struct, frozen=True):
    """A request to remove the lease or queue entry of an abandoned attempt."""

    target: LockTarget
    attempt: str


def drift(ttl: float) -> float:
    """Return the safety margin, in seconds, for clocks whose rates differ by up to 1%."""
    return ttl * 0.01 + 0.002


def ms(seconds: float) -> int:
    """Convert seconds to a positive integer number of milliseconds."""
    return int(seconds * 1000) if seconds >= 0.001 else 1


_WAITER_TTL_MS: Final = ms(WAITER_TTL)


async def acquire(
    io: Port, target: LockTarget, request: AcquireRequest, waiter: Waiter, progress: AcquireAttempt
) -> Grant:
    """Acquire a lock and return a grant that has not yet expired.

    If this raises, the caller must clean up the attempts in ``progress.to_undo()``.

    Raises:
        LockTimeout: The lock was held for all of ``request.wait``.
        Unavailable: The server could not be reached in that time.
        Overloaded: The server or the connection pool stayed full for that time.
        OutcomeUnknown: Replies were lost, so the attempt may hold the lock.
    """
    deadline = io.now() + request.wait
    failures, subscribed = 0, False
    try:
        while True:
            # Read the clock first, so that a slow reply cannot extend the lease.
            sent = io.now()
            progress.open = True
            try:
                reply = await io.run(target.acquire_call(request))
            except (errors.Unavailable, errors.OutcomeUnknown, errors.Overloaded) as error:
                unknown = isinstance(error, errors.OutcomeUnknown)
                progress.in_doubt = progress.in_doubt or unknown
                failures += 1
                # Retry one lost reply even after the deadline, to learn the outcome.
                retry = (request.retry_errors and io.now() < deadline) or (
                    unknown and failures == 1
                )
                if isinstance(error, errors.ClientClosed) or not retry:
                    raise
                await io.sleep(RETRY.delay(failures, io.chance()))
                continue
            if isinstance(reply, scripts.Acquired):
                until = sent + request.ttl - drift(request.ttl)
                if io.now() < until:
                    return Grant(reply.fence, sent, until)
                # The lease expired while the reply was in flight.
                failures += 1
                if io.now() >= deadline and failures > 1:
                    raise slow_reply_error(target, request)
                continue
            if isinstance(reply, scripts.Ended):
                raise abandoned_error(target)
            if request.wait <= 0 and not progress.in_doubt:
                progress.open = False  # A single try does not join the queue.
            left = deadline - io.now()
            if left <= 0:
                raise timeout_error(target, request, reply)
            if not subscribed:
                # Retry right after subscribing, or a release in between would be missed.
                subscribed = True
                await io.call(waiter.listen)
                continue
            if progress.before_wait is not None:
                progress.before_wait(reply, waiter)
            await io.call(waiter.wait, poll_delay(reply, left))
    finally:
        if subscribed:
            waiter.close()


def poll_delay(busy: Busy, left: float) -> float:
    """Return the seconds until a waiter polls again, given ``left`` seconds of waiting time."""
    until_expiry = max(busy.left_ms, 0) / 1000 + MIN_DELAY + min(busy.ahead, 20) * STAGGER
    return max(min(left, WAITER_TTL / 3, until_expiry), MIN_DELAY)


def timeout_error(target: LockTarget, request: AcquireRequest, busy: Busy) -> errors.LockTimeout:
    """Build the error that names the holder and the time left on its lease."""
    remaining = max(busy.left_ms, 0) / 1000
    reason = (
        f"held by {busy.owner!r} (fence {busy.fence}, expires in {remaining:.3g} s unless renewed)"
        if busy.owner
        else "reserved for an earlier waiter"
    )
    waited = f" within {request.wait:g} s" if request.wait > 0 else ""
    message = f"could not acquire {target.describe()}{waited}: {reason}"
    return errors.LockTimeout(message, owner=busy.owner, fence=busy.fence, remaining=remaining)


def slow_reply_error(target: LockTarget, request: AcquireRequest) -> errors.LockTimeout:
    """Build the error for leases that expire before their reply arrives."""
    return errors.LockTimeout(
        f"could not acquire {target.describe()}: replies did not arrive within ttl "
        f"({request.ttl:g} s); raise ttl"
    )


def abandoned_error(target: LockTarget) -> errors.LeaseLost:
    """Build the error for an attempt that found its own tombstone."""
    return errors.LeaseLost(f"the attempt to acquire {target.describe()} was already abandoned")


async def maintain(
    io: Port, renewals: Sequence[Renewal], cleanups: Sequence[AcquireCleanup]
) -> list[scripts.Renewed | scripts.Lost | scripts.Undone]:
    """Send renewals and cleanups in one pipeline and return the replies. Safe to retry."""
    calls = [each.target.renew_call(each.attempt, each.ttl, each.owner) for each in renewals]
    calls += [cleanup.target.undo_call(cleanup.attempt) for cleanup in cleanups]
    return await io.all(calls)


async def release(
    io: Port,
    target: LockTarget,
    attempt: str,
    progress: AcquireAttempt,
    clean_up: Callable[[], None],
) -> bool:
    """Release a lock, and call ``clean_up`` if a request of the attempt may still be in flight.

    Returns:
        False if the lease had certainly been lost already.

    Raises:
        Unavailable: The lock was not released.
        OutcomeUnknown: The lock may or may not have been released.
    """
    unknown = False
    while True:
        try:
            reply = await io.run(target.release_call(attempt))
        except errors.OutcomeUnknown:
            if unknown:
                raise
            unknown = True
            continue
        if progress.in_doubt:
            clean_up()
        # After a lost reply, LOST can mean that the first request released the lock.
        return unknown or not isinstance(reply, scripts.Lost)
