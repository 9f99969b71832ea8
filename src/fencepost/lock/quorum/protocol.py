"""The protocol that holds a lock on a majority of independent servers.

A *vote* is the lock on one server. These properties hold as long as clock rates differ by at most
1% and no majority loses its data at once:

1. At most one attempt has a majority, because each server votes for one attempt at a time. The
   lease expires locally at ``sent + ttl - drift``, measured from before the round's first request.
2. A server that may have lost a vote is quarantined for ``max_ttl``. It neither grants nor renews
   votes. This covers a missing incarnation record, and a record that names another process. The
   check runs inside each script, so a restart cannot fall between the check and the vote.
3. Fencing tokens increase. The highest token of the majority is stored on a majority before the
   lease is returned, and the next majority overlaps that one. The overlap may be a restarted
   server, so admission first gives it the highest token of the others.
4. A renewal counts only servers that still had the vote. It restores missing votes only after a
   majority has confirmed the lease, so it cannot recreate a lock that was lost or force-released.
5. An abandoned attempt is removed from every server, and its tombstones block delayed requests.

Every round goes to all servers. A lease on a bare majority would not survive one more failure.

A quarantined server whose clock jumps forward votes too early. If a majority loses its data, the
next token depends on clocks. As on one server, only a fencing check stops a paused holder.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any, Final, cast

from msgspec.structs import replace

from fencepost._core.keys import incarnation_key, lock_keys
from fencepost._core.port import Waiter
from fencepost._core.script import Call
from fencepost.errors import ClientClosed, OutcomeUnknown, Refused
from fencepost.lock.protocol import (
    AcquireAttempt,
    AcquireCleanup,
    AcquireRequest,
    Grant,
    LockTarget,
    Renewal,
    drift,
)
from fencepost.lock.quorum import tally
from fencepost.lock.quorum.admission import admit
from fencepost.lock.quorum.requests import (
    Agreed,
    Denial,
    FanoutPort,
    QuorumAttempt,
    QuorumRequests,
    Replies,
    Vote,
    unresolved,
)
from fencepost.lock.quorum.tally import all_replied, count
from fencepost.lock.scripts import Holder, Lost, Released, Renewed, Undone

_MAX_BACKOFF_ROUNDS: Final = 6


@dataclass(frozen=True, slots=True)
class QuorumTarget(LockTarget):
    """One lock on several servers."""

    requests: QuorumRequests = field(kw_only=True)

    @property
    def max_ttl(self) -> float:
        return self.requests.max_ttl

    def renamed(self, namespace: str, name: str) -> QuorumTarget:
        return quorum_target(namespace, name, len(self.requests.keys), self.requests.max_ttl)

    async def acquire(
        self, io: FanoutPort, request: AcquireRequest, waiter: Waiter, progress: AcquireAttempt
    ) -> Grant:
        return await acquire(io, self, request, waiter, cast("QuorumAttempt", progress))

    async def release(
        self, io: FanoutPort, attempt: str, progress: AcquireAttempt, clean_up: Callable[[], None]
    ) -> bool:
        return await release(io, self, attempt, cast("QuorumAttempt", progress), clean_up)

    async def inspect(self, io: FanoutPort) -> Holder | None:
        replies = await io.each(self.requests.plain(LockTarget.inspect_call), all_replied)
        return tally.majority_holder(replies, self.requests.majority)

    async def force_release(self, io: FanoutPort) -> Holder | None:
        replies = await io.each(self.requests.plain(LockTarget.force_release_call), all_replied)
        return tally.majority_holder(replies, self.requests.majority)

    async def broadcast(self, io: FanoutPort, call: Call[Any]) -> None:
        servers, majority = len(self.requests.keys), self.requests.majority
        await io.each([call] * servers, lambda so_far: servers - so_far.count(None) >= majority)

    def new_attempt(self) -> QuorumAttempt:
        return QuorumAttempt()


def quorum_target(namespace: str, name: str, servers: int, max_ttl: float) -> QuorumTarget:
    """Return the target for the lock ``name`` on a quorum of ``servers`` servers."""
    keys = lock_keys(namespace, name)
    requests = QuorumRequests((keys,) * servers, (incarnation_key(namespace),) * servers, max_ttl)
    return QuorumTarget(name, keys, requests=requests)


async def acquire(
    io: FanoutPort,
    target: QuorumTarget,
    request: AcquireRequest,
    waiter: Waiter,
    progress: QuorumAttempt,
) -> Grant:
    """Win a majority and return a grant that has not yet expired.

    If this raises, the caller must clean up the attempts in ``progress.to_undo()``.

    Raises:
        LockTimeout: Other callers held the votes for all of ``request.wait``.
        Unavailable: Too few servers replied or were allowed to vote.
        ConfigMismatch: A server was set up with another ``max_ttl``.
        Refused: Two addresses reach the same server, or a server forbids INFO.
    """
    requests, deadline = target.requests, io.now() + request.wait
    majority = requests.majority
    rounds, admissions, subscribed = 0, 0, False
    try:
        tally.check_identities(io.last)
        while True:
            rounds = min(rounds + 1, _MAX_BACKOFF_ROUNDS)
            # Read the clock first, so that slow replies cannot extend the lease.
            sent, progress.open = io.now(), True
            calls = requests.votes(request, int(io.server_ms() * 1000))
            previous = io.last
            replies = await io.each(calls, lambda so_far: tally.decided(so_far, majority))
            progress.record(replies)
            io.last = replies
            tally.check_identities(replies)
            # A server that always replies after the decision must still get admitted.
            recent = [old if new is None else new for new, old in zip_longest(replies, previous)]
            if any(map(tally.quarantine_elapsed, recent)) and admissions < len(replies):
                admitted = await admit(io, requests, recent)
                admissions += admitted
                if admitted and count(replies, Vote) < majority:
                    continue
            if count(replies, Vote) >= majority:
                grant = await conclude(io, target, request, sent, replies)
                if grant is not None:
                    return grant
            if not await release_votes(io, target, request.attempt, replies):
                # A delayed release could remove a vote of the next round, so change the id.
                request = replace(request, attempt=progress.abandon(request.attempt, io.token()))
            elif request.wait <= 0:
                progress.open = False  # A single try does not join the queue.
            left = deadline - io.now()
            if rounds == 1 and any(isinstance(reply, OutcomeUnknown) for reply in replies):
                continue  # A connection may have been stale. Retry even after the deadline.
            closed = any(isinstance(reply, ClientClosed) for reply in replies)
            unavailable = count(replies, Vote) + count(replies, Denial) < majority
            # Waiting cannot help if the eviction check rules out every majority.
            refused = sum(not isinstance(reply, Refused) for reply in replies) < majority
            if left <= 0 or closed or refused or (unavailable and not request.retry_errors):
                raise tally.acquire_error(target, requests, request, replies)
            if not subscribed:
                # Retry right after subscribing, or a release in between would be missed.
                subscribed = True
                await io.call(waiter.listen)
                continue
            if progress.before_wait is not None and (rival := tally.strongest_rival(replies)[0]):
                progress.before_wait(rival, waiter)
            await io.call(
                waiter.wait, tally.poll_delay(majority, replies, rounds, left, io.chance())
            )
    finally:
        if subscribed:
            waiter.close()


async def conclude(
    io: FanoutPort, target: QuorumTarget, request: AcquireRequest, sent: float, replies: Replies
) -> Grant | None:
    """Turn a majority of votes into a grant. Return None if the write-back fails or is too slow."""
    majority = target.requests.majority
    fences = {index: vote.fence for index, vote in enumerate(replies) if isinstance(vote, Vote)}
    fence = max(fences.values())
    behind = [fences.get(index, fence) < fence for index in range(len(replies))]
    current = len(fences) - sum(behind)
    if current < majority:
        # Otherwise the next majority might see only the lower tokens and issue a smaller one.
        calls = target.requests.agree(request.attempt, fence, behind)

        def enough(so_far: Replies) -> bool:
            agreed = current + count(so_far, Agreed)
            return agreed >= majority or agreed + so_far.count(None) < majority

        if current + count(await io.each(calls, enough), Agreed) < majority:
            return None
    until = sent + request.ttl - drift(request.ttl)
    return Grant(fence, sent, until, request.attempt) if io.now() < until else None


async def release_votes(
    io: FanoutPort, target: QuorumTarget, attempt: str, replies: Replies
) -> bool:
    """Release the votes of a failed round. Return whether nothing remains or is in flight."""
    # Pending replies are listed first, so a vote that arrives in between is in at least one list.
    pending = [index for index, reply in enumerate(replies) if unresolved(reply)]
    voted = [index for index, reply in enumerate(replies) if isinstance(reply, Vote)]
    if not pending and not voted:
        return True
    calls = [
        call if index in pending or index in voted else None
        for index, call in enumerate(target.requests.release(attempt))
    ]
    released = await io.each(
        calls, lambda so_far: all(so_far[index] is not None for index in voted)
    )
    return not pending and all(isinstance(released[index], Released | Lost) for index in voted)


async def maintain(
    io: FanoutPort, renewals: Sequence[Renewal], cleanups: Sequence[AcquireCleanup]
) -> list[Renewed | Lost | Undone | Exception]:
    """Send renewals and cleanups to every server.

    Returns:
        One outcome per item, in order. An exception means that the item should be retried.
    """
    rows = [_renew_calls(renewal) for renewal in renewals]
    rows += [_requests_of(cleanup).undo(cleanup.attempt) for cleanup in cleanups]
    results = await _pipeline(io, rows)
    outcomes: list[Renewed | Lost | Undone | Exception] = []
    repairs = []
    admission: tuple[QuorumRequests, Replies] | None = None
    for renewal, replies in zip(renewals, results, strict=False):
        requests = _requests_of(renewal)
        outcome = tally.renewal_outcome(replies, requests.majority)
        missing = [server for server, reply in enumerate(replies) if isinstance(reply, Lost)]
        if missing and isinstance(outcome, Renewed):
            repairs.append(_renew_calls(renewal, rejoin=missing))
            outcome = Renewed(settled=False)  # A delayed repair must find a tombstone.
        outcomes.append(outcome)
        if any(map(tally.quarantine_elapsed, replies)):
            admission = requests, replies
    if repairs:
        await _pipeline(io, repairs)
    if admission is not None:  # There may be no acquire for a long time to do this.
        await admit(io, *admission)
    return [*outcomes, *map(tally.cleanup_outcome, results[len(renewals) :])]


def _requests_of(item: Renewal | AcquireCleanup) -> QuorumRequests:
    return cast("QuorumTarget", item.target).requests


def _renew_calls(renewal: Renewal, rejoin: Sequence[int] = ()) -> list[Call[Any]]:
    requests = _requests_of(renewal)
    servers = range(len(requests.keys))
    return [requests.renew(server, renewal, rejoin=server in rejoin) for server in servers]


async def _pipeline(io: FanoutPort, rows: Sequence[Sequence[Call[Any]]]) -> list[Replies]:
    """Send rows of one call per server, and return a row of replies for each."""
    columns = await io.columns(list(zip(*rows, strict=True)))
    return list(zip(*columns, strict=True))


async def release(
    io: FanoutPort,
    target: QuorumTarget,
    attempt: str,
    progress: QuorumAttempt,
    clean_up: Callable[[], None],
) -> bool:
    """Release a lock on every server, and wait until a majority has confirmed it.

    ``clean_up`` is called, possibly later, if a vote may remain on some server.

    Returns:
        False if the lease had certainly been lost already.

    Raises:
        Unavailable: No majority confirmed the release.
    """
    requests = target.requests
    servers, majority = len(requests.keys), requests.majority
    # Only servers with a request in flight need a tombstone.
    in_flight = [progress.in_flight(server) for server in range(servers)]
    calls = requests.release(attempt)
    if any(in_flight):
        undos = requests.undo(attempt)
        calls = [undos[server] if in_flight[server] else calls[server] for server in range(servers)]

    def enough(so_far: Replies) -> bool:
        released = count(so_far, Released) + count(so_far, Undone)
        lost = count(so_far, Lost)
        pending = so_far.count(None)
        if released >= majority or lost > servers - majority:
            return True
        return released + pending < majority and lost + pending <= servers - majority

    def finished(replies: Replies) -> None:
        if any(
            in_flight[server] or progress.voted(server) or isinstance(reply, OutcomeUnknown)
            for server, reply in enumerate(replies)
            if not isinstance(reply, Released | Undone | Lost)
        ):
            clean_up()

    replies = await io.each(calls, enough, finished)
    released = count(replies, Released) + count(replies, Undone)
    if released >= majority:
        return True
    if count(replies, Lost) > servers - majority:
        return False
    for reply in replies:
        if isinstance(reply, ClientClosed):
            raise reply  # Nothing retries after a close, so the lease expires.
    summary = f"{released} of {servers} servers released {target.describe()}"
    raise tally.no_majority(summary, majority, replies)
