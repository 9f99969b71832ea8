"""Pure functions that turn the replies of a quorum into one outcome."""

from collections import Counter
from functools import cache
from typing import Final

from fencepost._core.backoff import Backoff
from fencepost.errors import (
    ClientClosed,
    ConfigMismatch,
    FencepostError,
    LockTimeout,
    OutcomeUnknown,
    Overloaded,
    Refused,
    Unavailable,
)
from fencepost.lock import protocol
from fencepost.lock.protocol import (
    MIN_DELAY,
    RETRY,
    STAGGER,
    WAITER_TTL,
    AcquireRequest,
    LockTarget,
)
from fencepost.lock.quorum.requests import (
    Denial,
    InfoDenied,
    Kept,
    Mismatch,
    Quarantined,
    QuorumRequests,
    Replies,
    Vote,
)
from fencepost.lock.scripts import Busy, Ended, Free, Holder, Lost, Renewed, Undone
from fencepost.observe import log

UNTIL_ADMISSION: Final = "until a majority of the other servers is reachable and out of quarantine"
_NO_IDENTITY: Final = "?"
_SPLIT_VOTE_BACKOFF: Final = Backoff(0.002, 0.1)
_TRANSIENT: Final = (Unavailable, OutcomeUnknown, Overloaded)


def count(replies: Replies, kind: type) -> int:
    """Return the number of replies of one type."""
    return list(map(type, replies)).count(kind)


def all_replied(replies: Replies) -> bool:
    """Return whether every server has replied or timed out."""
    return None not in replies


def decided(replies: Replies, majority: int) -> bool:
    """Return whether a voting round is won, or is lost for a known reason: a rival or an outage."""
    votes = count(replies, Vote)
    if votes >= majority:
        return True
    pending = replies.count(None)
    if votes + pending >= majority:
        return False
    voting = votes + count(replies, Denial)
    return voting >= majority or voting + pending < majority


def quarantine_elapsed(reply: object) -> bool:
    """Return whether a quarantined server has waited long enough to be admitted."""
    return isinstance(reply, Quarantined) and reply.left_ms <= 0


def check_identities(replies: Replies) -> None:
    """Raise ``Refused`` if two addresses reach the same server, which would vote twice."""
    seen: dict[str, int] = {}
    for index, reply in enumerate(replies):
        identity = None if isinstance(reply, Exception) else getattr(reply, "server", None)
        if identity == _NO_IDENTITY:
            _warn_once_about_identity()
        elif identity is not None and seen.setdefault(identity, index) != index:
            raise Refused(
                f"quorum addresses {seen[identity] + 1} and {index + 1} reach the same server; "
                "use independent servers"
            )


@cache
def _warn_once_about_identity() -> None:
    log.warning(
        "a server reports no run_id, so quorum locks and after_restart='wait' detect only restarts "
        "that lose all data; a failover, partial data loss or a duplicate address can admit a "
        "second holder, so check fencing tokens"
    )


def poll_delay(majority: int, replies: Replies, rounds: int, left: float, chance: float) -> float:
    """Return the seconds until a waiter polls again, at the latest when a majority may be free."""
    free_in: list[float] = []
    for reply in replies:
        if isinstance(reply, Denial):
            free_in.append(max(reply.held.left_ms, 0) / 1000)
        elif isinstance(reply, Quarantined):
            free_in.append(reply.left_ms / 1000)
        elif isinstance(reply, Vote):
            free_in.append(0.0)
    if len(free_in) < majority:
        return min(left, RETRY.delay(rounds, chance))
    _, votes = strongest_rival(replies)
    if votes < majority and count(replies, Quarantined) == 0:
        # The vote is split. A random delay keeps the contenders from colliding again.
        return min(left, _SPLIT_VOTE_BACKOFF.delay(rounds, chance))
    soonest = sorted(free_in)[majority - 1]
    return max(min(left, WAITER_TTL / 3, soonest + MIN_DELAY + STAGGER * chance), MIN_DELAY)


def acquire_error(
    target: LockTarget, requests: QuorumRequests, request: AcquireRequest, replies: Replies
) -> FencepostError:
    """Build the error that explains a failed voting round."""
    servers, majority = len(replies), requests.majority
    for reply in replies:
        if isinstance(reply, Mismatch):
            return _mismatch_error(reply.max_ttl_ms / 1000, requests.max_ttl)
        if isinstance(reply, InfoDenied):
            return Refused("a server forbids INFO, so its restarts cannot be detected; allow +info")
        if isinstance(reply, ClientClosed):
            return reply
        if isinstance(reply, Ended):
            return protocol.abandoned_error(target)
        if isinstance(reply, Exception) and not isinstance(reply, _TRANSIENT):
            return reply if isinstance(reply, FencepostError) else Unavailable(str(reply))
    failed = f"could not acquire {target.describe()}"
    voting = count(replies, Vote) + count(replies, Denial)
    if voting >= majority:
        rival, votes = strongest_rival(replies)
        if rival is None:
            return protocol.slow_reply_error(target, request)
        if votes >= majority or servers == 1:
            return protocol.timeout_error(target, request, rival)
        return LockTimeout(
            f"{failed}: the votes of {servers} servers were split between several callers",
            owner=rival.owner,
            fence=rival.fence,
            remaining=max(rival.left_ms, 0) / 1000,
        )
    quarantined = count(replies, Quarantined)
    if voting + quarantined >= majority:
        return Unavailable(
            f"{failed}: {quarantined} of {servers} servers are quarantined "
            f"{_quarantine_end(requests, replies, voting)} because they are new or have restarted"
        )
    return no_majority(f"{failed}: {voting} of {servers} servers replied", majority, replies)


def _mismatch_error(stored: float, own: float) -> ConfigMismatch:
    return ConfigMismatch(
        f"a server was set up with max_ttl {stored:g} s, but this client uses {own:g} s; unless you "
        f"mean to change it, pass max_ttl={stored:g}. To change it, stop all holders, or a lock can "
        f"get a second one. Then run `fencepost quorum init --force --max-ttl {own:g} "
        "--namespace NAMESPACE URL...`, and use the new value in every process"
    )


def _quarantine_end(requests: QuorumRequests, replies: Replies, voting: int) -> str:
    """Describe when a majority can vote again. A server's admission also waits for its witnesses."""
    waits = sorted(reply.left_ms for reply in replies if isinstance(reply, Quarantined))
    missing = requests.witnesses + 1 - voting
    left_ms = max(waits[:missing])
    if left_ms <= 0 or len(waits) + replies.count(None) < missing:
        return f"{UNTIL_ADMISSION},"
    return f"for another {left_ms / 1000:.3g} s"


def no_majority(summary: str, majority: int, replies: Replies) -> Unavailable:
    """Build the error for too few replies. Its cause is the first server's error."""
    cause = next((reply for reply in replies if isinstance(reply, Exception)), None)
    error = Unavailable(f"{summary}, but {majority} must" + (f": {cause}" if cause else ""))
    error.__cause__ = cause
    return error


def strongest_rival(replies: Replies) -> tuple[Busy | None, int]:
    """Return the other holder that has the most votes, and its number of votes."""
    denials = [reply.held for reply in replies if isinstance(reply, Denial)]
    if not denials:
        return None, 0
    [(rival, votes)] = Counter((busy.owner, busy.fence) for busy in denials).most_common(1)
    leases = [busy for busy in denials if (busy.owner, busy.fence) == rival]
    return max(leases, key=lambda busy: busy.left_ms), votes


def renewal_outcome(replies: Replies, majority: int) -> Renewed | Lost | FencepostError:
    """Decide a renewal. Only servers that still had the vote count."""
    # Two addresses may have come to reach one server since the vote, so count identities.
    identities = [reply.server for reply in replies if isinstance(reply, Kept)]
    kept = len(set(identities) - {_NO_IDENTITY}) + identities.count(_NO_IDENTITY)
    unknown = sum(reply is None or isinstance(reply, Exception) for reply in replies)
    if kept >= majority:
        return Renewed(settled=not unknown)
    if kept + unknown < majority:
        return Lost(f"only {kept} of {len(replies)} servers still have it")
    return no_majority(f"{kept} of {len(replies)} servers renewed the lease", majority, replies)


def cleanup_outcome(replies: Replies) -> Undone | Exception:
    """Decide a cleanup, which must succeed on every server."""
    if count(replies, Undone) == len(replies):
        return Undone()
    errors = (reply for reply in replies if isinstance(reply, Exception))
    return next(errors, Unavailable("a server did not reply"))


def majority_holder(replies: Replies, majority: int) -> Holder | None:
    """Return the holder that has a majority. Raise ``Unavailable`` if too few servers replied."""
    replied = count(replies, Holder) + count(replies, Free)
    if replied < majority:
        raise no_majority(f"{replied} of {len(replies)} servers replied", majority, replies)
    holders = [reply for reply in replies if isinstance(reply, Holder)]
    for owner, fence in {(holder.owner, holder.fence) for holder in holders}:
        votes = [holder for holder in holders if (holder.owner, holder.fence) == (owner, fence)]
        if len(votes) >= majority:
            remaining = sorted((vote.remaining for vote in votes), reverse=True)[majority - 1]
            since, waiters = min(vote.since for vote in votes), max(vote.waiters for vote in votes)
            return Holder(owner, fence, since, remaining, waiters)
    return None
