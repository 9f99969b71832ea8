"""The protocol by which candidates campaign, lead and resign, and by which observers follow them.

A term is a lease on a lock. These properties hold despite pauses, crashes and lost replies, under
the same conditions as the lock's:

1. At most one candidate has a valid term. A term ends ``renew_deadline`` after its last successful
   renewal was sent, which is before its lease expires.
2. Fencing tokens increase from term to term.
3. A term is released only after its work has stopped. If the work does not stop, the lease expires.
4. ``started`` and ``stopped`` are paired. An exception from the work or a callback is raised only
   after the term has been released.
5. After a crash, a new leader is elected within the old leader's ``ttl`` plus one ``retry``.
6. Candidates and observers poll, so a lost notification only delays them.
7. An error that an outage can cause ends the term, and the campaign continues. With
   ``on_error="retry"``, so does every other error.
8. An unsafe eviction policy ends a campaign at its first try. Later, it is treated as an outage.

Candidates do not queue, so a dead one costs the others nothing. The end of a term wakes all of them.
"""

import math
from typing import Any, Final, Protocol

from fencepost import errors
from fencepost._core.backoff import Backoff
from fencepost._core.outage import RefusedAsUnsafe
from fencepost._core.port import Port, Waiter
from fencepost.election.leader import Leader
from fencepost.lock.options import MAX_FENCE
from fencepost.lock.protocol import MIN_DELAY, RETRY, STAGGER
from fencepost.observe import log

_TRANSIENT: Final = (errors.Unavailable, errors.OutcomeUnknown, errors.Overloaded, RefusedAsUnsafe)
_PERMANENT: Final = (errors.ClientClosed, errors.Denied)
"""Subclasses of the transient errors that no retry can resolve."""
_RECOVERABLE: Final = (
    *_TRANSIENT,
    errors.WaitTimeout,
    errors.LeaseLost,
    errors.FenceRefused,
    errors.RefreshRejected,
)
"""The errors that an outage can cause in a leader's work, for example in a lock or cache call."""


class Candidate(Protocol):
    """The operations that differ between the sync API, the async API and the explorer."""

    reported_fence: int
    """The fencing token of the leader that was last passed to ``new_leader``."""
    backoff: Backoff | None
    """The delays after errors that are not recoverable. Without it, they end the campaign."""

    @property
    def stopping(self) -> bool:
        """Whether the campaign should end."""

    async def acquire(self, floor: int) -> Any:
        """Try once and return a term. Raise ``LockTimeout`` if another candidate leads."""

    async def leader(self) -> Leader | None:
        """Return the current leader."""

    async def report(self, leader: Leader) -> None:
        """Call ``new_leader``."""

    async def serve(self, term: Any) -> BaseException | None:
        """Run the work and its callbacks. Return any exception instead of raising it."""

    async def resign(self, term: Any) -> None:
        """Release the term."""


def survives(candidate: Candidate, error: BaseException) -> bool:
    """Return whether the campaign continues after the work or a callback has raised ``error``."""
    return is_recoverable(error) or (candidate.backoff is not None and isinstance(error, Exception))


def is_recoverable(error: BaseException) -> bool:
    """Return whether an outage of the server can have caused ``error``."""
    return all(
        isinstance(leaf, _RECOVERABLE) and not isinstance(leaf, _PERMANENT)
        for leaf in _leaves(error)
    )


def _leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):  # The work may use a task group.
        return [leaf for member in error.exceptions for leaf in _leaves(member)]
    return [error]


def poll_delay(remaining: float, retry: float, chance: float) -> float:
    """Return the seconds until the next poll: ``retry``, or less if the leader's lease ends first."""
    return max(min(max(remaining, 0.0) + MIN_DELAY + chance * STAGGER, retry), MIN_DELAY)


async def campaign(
    io: Port,
    candidate: Candidate,
    waiter: Waiter,
    retry: float,
    until: float = math.inf,
    floor: int | None = None,
) -> Any:
    """Retry until elected, and return the term. Return None if the candidate is stopped.

    ``floor`` is the lowest fencing token to accept, or None if the candidate has not led yet.

    Raises:
        LockTimeout: Another candidate still led at the local time ``until``.
        Unavailable: The server was still unreachable then, or the error is permanent.
        OutcomeUnknown: Replies were still being lost then.
    """
    subscribed, failures = False, 0
    try:
        while not candidate.stopping:
            try:
                return await candidate.acquire(floor or 0)
            except errors.LockTimeout as held:
                failures = 0
                delay = poll_delay(held.remaining, retry, io.chance())
                if io.now() >= until:
                    raise
                if held.fence not in (0, candidate.reported_fence):
                    await _report_leader(candidate)
            except _TRANSIENT as error:
                is_setup = isinstance(error, RefusedAsUnsafe) and floor is None and not subscribed
                if is_setup or isinstance(error, _PERMANENT) or io.now() >= until:
                    raise
                failures += 1
                delay = min(RETRY.delay(failures, io.chance()), retry)
            if not subscribed:
                # Retry right after subscribing, or a resignation in between would be missed.
                subscribed = True
                await io.call(waiter.listen)
                continue
            await io.call(waiter.wait, min(delay, max(until - io.now(), MIN_DELAY)))
    finally:
        if subscribed:
            waiter.close()
    return None


async def _report_leader(candidate: Candidate) -> None:
    try:
        leader = await candidate.leader()
    except _PERMANENT:
        raise
    except _TRANSIENT:
        return  # The next poll reports the leader.
    if leader is not None and leader.fence != candidate.reported_fence:
        try:
            await candidate.report(leader)
        except Exception as error:
            if not survives(candidate, error):
                raise
            log.warning("new_leader of election %r will be called again: %r", leader.name, error)
        else:
            candidate.reported_fence = leader.fence


async def run(io: Port, candidate: Candidate, waiter: Waiter, retry: float) -> None:
    """Campaign, lead and resign repeatedly, until the candidate is stopped or cannot recover."""
    floor, failures = None, 0
    while True:
        term = await campaign(io, candidate, waiter, retry, floor=floor)
        if term is None:
            return
        began, floor = io.now(), floor or 0
        error = await candidate.serve(term)
        lost = term.lost
        await candidate.resign(term)  # The work has stopped, so another leader may start.
        delay = 0.0
        if error is not None and not is_recoverable(error):
            if (backoff := candidate.backoff) is None or not survives(candidate, error):
                raise error
            failures = 1 if io.now() - began > backoff.cap else failures + 1
            delay = backoff.delay(failures, io.chance())
            log.error("%r failed; the campaign continues in %.1f s", term, delay, exc_info=error)
        for leaf in () if error is None else _leaves(error):
            if isinstance(leaf, errors.FenceRefused):
                # A server that lost its data and whose clock is behind keeps issuing old tokens.
                floor = min(max(floor, leaf.fence + 1), MAX_FENCE)
                log.warning("the term ended because a fencing check rejected it: %s", leaf)
            elif not delay and not (lost and isinstance(leaf, errors.LeaseLost)):
                log.warning("%r ended with %r; the campaign continues", term, leaf)
        if delay:
            until = io.now() + delay
            while not candidate.stopping and (left := until - io.now()) > 0:
                await io.call(waiter.wait, left)
        elif not candidate.stopping and not lost:
            await io.call(waiter.wait, retry)  # Let the other candidates try first.


async def next_leader(
    io: Port, candidate: Candidate, waiter: Waiter, retry: float, known: Leader | None, first: bool
) -> Leader | None:
    """Poll until the leader differs from ``known``, or return the first result if ``first``.

    The waiter must already be subscribed.
    """
    while True:
        try:
            leader = await candidate.leader()
        except _PERMANENT:
            raise
        except _TRANSIENT:
            delay = retry
        else:
            if first or _term_id(leader) != _term_id(known):
                return leader
            delay = poll_delay(retry if leader is None else leader.remaining, retry, io.chance())
        await io.call(waiter.wait, delay)


def _term_id(leader: Leader | None) -> tuple[int, str] | None:
    return None if leader is None else (leader.fence, leader.identity)
