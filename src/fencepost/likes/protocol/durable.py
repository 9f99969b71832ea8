"""Group commit for ``durability="committed"``.

A caller succeeds in two cases. Either a successful COMMIT contained its change or a newer one by
the same user, or the change has left the journal and the row is in the requested state.

Four situations look like success and are not:

* The call changed nothing. An earlier identical change may still be pending, so it waits too.
* The change is no longer in the journal. The journal may have been lost, so the row is read.
* The batch has an entry for the user. It may be an older one, so versions are compared. A newer one
  may concern other kinds, so those are compared too.
* SQL skipped part of the batch as outdated, as it does after a failover. The row is read.

Success does not mean that the row stays. The user or another writer may change it at once.
"""

import math
from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from itertools import cycle
from typing import Any, Final

from fencepost._core.group_commit import NotStarted, copy_error
from fencepost._core.iterables import batches, grouped
from fencepost._core.keys import field_of
from fencepost._core.port import Port
from fencepost._core.script import Call, OtherServer
from fencepost.errors import FencepostError, OutcomeUnknown, Overloaded, Refused
from fencepost.journal.protocol import TRANSIENT_ERRORS, ShardEpoch, max_items, retries_exhausted
from fencepost.journal.scripts import Claimed, Closed
from fencepost.journal.stalls import LOCK_ADVICE
from fencepost.likes import scripts as s
from fencepost.likes.options import MAX_CHANGES_PER_CALL
from fencepost.likes.pending import StateChange, holds, overrides, read_entry
from fencepost.likes.protocol.flush import Claim, FlushedBatch, FlushReport, claim_call, flush_batch
from fencepost.likes.protocol.layout import drop
from fencepost.likes.protocol.load import SharedLoad, load
from fencepost.likes.protocol.rows import read_pairs
from fencepost.likes.protocol.shard import LoadRequest, Shard, unknown_item
from fencepost.likes.protocol.state import LikeResult, result_of, set_call, wanted_state
from fencepost.likes.records import OVERTAKEN


class Outcome(Enum):
    """The state of a caller's change. The values appear in error messages."""

    APPLIED = "applied in the cache"
    DONE = "committed"
    GONE = "the item does not exist"
    COLD = "the item must be loaded first"
    REFUSED = "rejected by the database"
    RETRY = "rejected by the database, but it may succeed shortly"
    LOCKED = "a lock timeout on a row that the change needs"
    MISMATCH = "the row differs, so the change was superseded, or lost"
    UNKNOWN = "unknown"
    # These name the group's next step. Only a caller without ``must_commit`` can receive ``READ``.
    LATER = "the change may be in the unclaimed part of the journal"
    ABSENT = "the change is not in the journal"
    READ = "the row must be read"


@dataclass(slots=True)
class ChangeRequest:
    """One caller's change.

    Attributes:
        must_commit: Whether to confirm the state in SQL even if the call changes nothing.
        cache_result: Set once Redis has replied, for a caller that times out before the commit.
        applied: The reply from an earlier group. The change is then only committed, because applying
            it again could undo a newer one.
        urgent: Whether a rejection is final, because the caller will not retry.
        deadline: The time on the port's clock at which the caller's ``commit_wait`` ends.
    """

    item: str
    user: str
    change: StateChange
    must_commit: bool = True
    cache_result: LikeResult | None = None
    applied: LikeResult | None = None
    urgent: bool = False
    deadline: float = math.inf


@dataclass(slots=True)
class ChangeResult:
    """The outcome for one caller.

    Attributes:
        reason: Why the change was not confirmed.
        result: The reply from Redis, if the change was applied there.
        error: The failure of the request for this item. It does not affect other items.
    """

    outcome: Outcome
    reason: str = ""
    result: LikeResult | None = None
    error: Exception | None = None


# These are used for every like, and looking up an enum member is slow.
_APPLIED, _LATER, _DONE = Outcome.APPLIED, Outcome.LATER, Outcome.DONE
_ABSENT, _READ = Outcome.ABSENT, Outcome.READ
_RETRIES: Final = 4
Decision = tuple[Outcome, str]
"""The ``outcome`` and the ``reason`` of a ``ChangeResult``."""
SentClaim = tuple[ShardEpoch, Claimed]
Join = Callable[[ChangeRequest], Awaitable[ChangeResult]]


async def set_in_group(
    io: Port, shard: Shard, request: ChangeRequest, join: Join, shared_load: SharedLoad | None
) -> ChangeResult:
    """Submit a change to a group commit through ``join``, loading the item if necessary.

    Raises:
        UnknownItem: The item does not exist.
        Overloaded: The group did not start in time, or every attempt met a conflict.
    """
    for _ in range(shard.options.rounds):
        try:
            change = await join(request)
        except TimeoutError as timeout:
            if isinstance(timeout, NotStarted) and request.applied is None:
                raise Overloaded(
                    f"the database is busy and {timeout}. Nothing was applied, try again"
                ) from None
            return ChangeResult(Outcome.UNKNOWN, str(timeout), request.cache_result)
        if change.outcome is _DONE:
            return change
        if change.error is not None:
            raise copy_error(change.error)
        if change.outcome is Outcome.GONE:
            raise unknown_item(request.item)
        if change.outcome is not Outcome.COLD:
            return change
        # Load outside the group, so that its other callers do not wait for this read.
        known = await shard.open(io)
        await load(io, LoadRequest(shard, known, request.item, request.user), shared_load)
    raise retries_exhausted(shard, "a like")


async def set_committed(
    io: Port,
    shard: Shard,
    request: ChangeRequest,
    join: Join,
    shared_load: SharedLoad | None = None,
) -> LikeResult:
    """Like or unlike an item, and return once the change is in SQL.

    Raises:
        UnknownItem: The item does not exist.
        Refused: The database rejected the change. It was dead-lettered and undone in the cache.
        OutcomeUnknown: The change may be in the cache, but SQL has not confirmed it.
        Overloaded: Nothing was applied.
    """
    for _ in range(3):
        change = await set_in_group(io, shard, request, join, shared_load)
        if change.outcome is Outcome.LOCKED:
            change = await _wait_for_lock(io, request, change, join)
        result = change.result
        if change.outcome is Outcome.RETRY:
            change = await _retry_rejected(io, shard, request, join, shared_load)
        if change.outcome is _DONE and result is not None:
            return result
        if change.reason == OVERTAKEN:
            raise not_confirmed(replace(change, reason="another server has saved the item since"))
        if change.outcome is Outcome.REFUSED:
            raise Refused(
                f"the database rejected the change, so it was dead-lettered: {change.reason}"
            )
        if change.outcome is not Outcome.MISMATCH or result is None or result.version:
            break
        # The cache saw nothing to change, but the row was modified directly in SQL.
        await drop(io, [(shard, request.item)])
        request.applied = None
    raise not_confirmed(change)


def not_confirmed(change: ChangeResult) -> OutcomeUnknown:
    """Return the error for a change that may or may not reach SQL."""
    applied = "applied in the cache" if change.result else "perhaps applied in the cache"
    return OutcomeUnknown(
        f"{applied}, not confirmed by SQL; it is safe to call again. "
        f"Reason: {change.reason or change.outcome.value}"
    )


async def _retry_rejected(
    io: Port, shard: Shard, request: ChangeRequest, join: Join, shared_load: SharedLoad | None
) -> ChangeResult:
    """Repeat a rejected change for up to a second. The row that it refers to may be about to commit."""
    for retries_left in reversed(range(_RETRIES)):
        await io.sleep(min(shard.options.dead_letter_after, 1.0) / _RETRIES)
        request.urgent = not retries_left
        try:
            change = await set_in_group(io, shard, request, join, shared_load)
        except TRANSIENT_ERRORS as error:  # The first attempt is still in the journal.
            return ChangeResult(Outcome.UNKNOWN, str(error), request.cache_result)
        if change.outcome is not Outcome.RETRY:
            break
    return change


async def _wait_for_lock(
    io: Port, request: ChangeRequest, change: ChangeResult, join: Join
) -> ChangeResult:
    """Ask later groups to commit an applied change, so that no other caller waits for its lock."""
    again = replace(request, applied=change.result)
    while change.outcome is Outcome.LOCKED and io.now() < request.deadline:
        await io.sleep(0.1)
        try:
            change = await join(again)
        except TimeoutError:
            break
    return change


async def set_all(
    io: Port, shard: Shard, requests: Sequence[ChangeRequest], to_claim: Sequence[str] = ()
) -> tuple[list[ChangeResult], SentClaim | None]:
    """Apply changes in Redis and claim the items in ``to_claim``, in one round trip.

    Returns:
        A result per request (``COLD``, ``APPLIED`` or an error), and the claim with its epoch.
        The claim is None if it failed or if there is nothing to claim.
    """
    by_item = grouped((r.item, n) for n, r in enumerate(requests) if r.applied is None)
    parts = [
        (item, batch)
        for item, indexes in by_item.items()
        for batch in batches(indexes, MAX_CHANGES_PER_CALL)
    ]
    results = [
        ChangeResult(_APPLIED if r.applied else Outcome.COLD, "", r.applied) for r in requests
    ]
    wanted = [(r.user, wanted_state(r.change, reads_row=r.must_commit)) for r in requests]
    claimed: SentClaim | None = None
    open_error: FencepostError | None = None
    masks: dict[str, int] = {}
    for _ in range(shard.options.rounds):
        try:
            if (known := await shard.try_open(io)) is None:
                continue
        except FencepostError as error:  # This fails only the requests that remain.
            open_error = error
            break
        calls: list[Call[Any]] = [
            set_call(shard, known, item, [wanted[n] for n in indexes], masks.get(item))
            for item, indexes in parts
        ]
        if to_claim:  # The claim goes last, so that it reads the changes.
            calls.append(claim_call(shard, known, to_claim))
        replies: list[Any] = await io.all(calls, return_exceptions=True)
        claimed = (known, replies[-1]) if to_claim and isinstance(replies[-1], Claimed) else None
        sent, parts = parts, []
        for (item, indexes), reply in zip(sent, replies, strict=False):
            first = reply[0] if isinstance(reply, list) else reply
            if isinstance(first, s.Moved):
                masks[item] = first.mask
                shard.masks.remember(item, first.mask)
                parts.append((item, indexes))
            elif isinstance(first, Closed | OtherServer):
                shard.forget(known)
                parts.append((item, indexes))
            elif isinstance(first, Exception):
                _fail(results, indexes, first)
            else:
                for n, answer in zip(indexes, cycle(reply)):  # One reply may cover all changes.
                    if result := result_of(shard, item, requests[n].change, answer):
                        results[n].outcome = _APPLIED
                        results[n].result = requests[n].cache_result = result
                    elif isinstance(answer, s.OverLimit):
                        _fail(results, [n], answer.error())
        if not parts:
            break
    for _, indexes in parts:
        _fail(results, indexes, open_error or retries_exhausted(shard, "a like"))
    return results, claimed


def _claimable(shard: Shard, requests: Sequence[ChangeRequest]) -> list[str]:
    """Return the requested items, up to the limit for one transaction."""
    return list(dict.fromkeys([request.item for request in requests]))[: max_items(shard)]


def _fail(results: list[ChangeResult], indexes: Sequence[int], error: Exception) -> None:
    for n in indexes:
        results[n] = ChangeResult(Outcome.UNKNOWN, str(error), error=error)


async def commit_group(
    io: Port,
    shard: Shard,
    requests: Sequence[ChangeRequest],
    on_commit: Callable[[Sequence[ChangeResult | None]], None] = lambda _: None,
    *,
    wait: bool = True,
) -> tuple[list[ChangeResult], FlushReport]:
    """Apply and commit a group's changes in as few transactions as possible.

    Args:
        io: The port.
        shard: The shard that holds the items.
        requests: A change per caller.
        on_commit: Called after each COMMIT, before the changes leave the journal. It receives a
            result for each confirmed request and None for the others.
        wait: Whether to wait for a locked row, instead of giving its changes ``LOCKED``.

    Returns:
        A result per request, and the flush totals.
    """
    items = _claimable(shard, requests) if any(r.must_commit for r in requests) else []
    results, claimed = await set_all(io, shard, requests, items)
    applied = [
        (request, change.result.version, change)
        for request, change in zip(requests, results, strict=True)
        if change.result is not None and (request.must_commit or change.result.changed)
    ]
    for _, version, change in applied:
        change.outcome = _LATER if version else _READ

    def waiting() -> list[ChangeRequest]:
        return [request for request, _, change in applied if change.outcome is _LATER]

    def record_commit(flush: FlushedBatch) -> None:
        for request, version, change in applied:
            if change.outcome is _LATER:
                change.outcome, change.reason = classify(flush, request.item, request.user, version)
            # A pipelined claim can overtake the changes when their script is resent after
            # NOSCRIPT. Claim again before concluding that a change is absent.
            if change.outcome is _ABSENT:
                change.outcome = _READ if claimed is None else _LATER
        # A rejected caller keeps waiting until its change has been undone in the cache.
        on_commit([change if change.outcome is _DONE else None for change in results])

    def is_awaited(lost: Claim) -> bool:
        # On a popular item, each new claim has other users' changes, and can lose again.
        for request, _, change in applied:
            journal = lost.journals.get(request.item) if change.outcome is _LATER else None
            if journal and journal.whole and field_of(request.user) not in dict(journal.entries):
                change.outcome = _READ
        return bool(waiting())

    flush_claim = partial(flush_batch, wait=wait, is_awaited=is_awaited)
    report, reason = FlushReport(), "too many earlier changes are pending"
    urgent = {request.item for request in requests if request.urgent}
    # Flush other writers' claimed changes too, because the claim postponed their flush.
    items, claimed = _trim_claim(items, claimed, {request.item for request in waiting()})
    for _ in range(shard.options.rounds):
        if not (items := items or _claimable(shard, waiting())):
            break
        try:
            flush = await flush_claim(io, shard, items, record_commit, claimed, urgent)
            report += flush.report
        except Exception as error:
            # Whether or not it committed, the journal is intact and a later flush repeats it.
            reason = f"the commit failed and the next flush will retry it: {error}"
            break
        items, claimed = [], None
    for request, version, change in applied:
        if change.outcome is _LATER:
            change.outcome, change.reason = Outcome.UNKNOWN, reason
        elif change.outcome is _READ and request.must_commit:
            change.outcome, change.reason = await read_row(io, shard, request, version)
    return results, report


def _trim_claim(
    items: Sequence[str], claim: SentClaim | None, awaited: Container[str]
) -> tuple[list[str], SentClaim | None]:
    """Drop the items that have no entries and no waiting caller from a claim."""
    if claim is None:
        return [], None
    known, claimed = claim
    pairs = zip(items, claimed.journals, strict=True)
    kept = {item: journal for item, journal in pairs if journal.entries or item in awaited}
    return [*kept], (known, replace(claimed, journals=tuple(kept.values()))) if kept else None


def classify(flush: FlushedBatch, item: str, user: str, version: str) -> Decision:
    """Return what a committed batch proves about a user's change ``version``, or the next step."""
    if item not in flush.journals:
        return _LATER, ""
    store, done = flush.claim.shard.store, flush.done
    entry = flush.versions[item].get(field_of(user))
    if done.orphans and item in map(store.item_key, done.orphans):
        return Outcome.GONE, ""
    if done.locked and item in map(store.item_key, done.locked):
        return Outcome.LOCKED, f"another transaction holds a lock that it needs. {LOCK_ADVICE}"
    if entry is None:
        return _ABSENT if flush.journals[item].whole else _LATER, ""
    if entry != version:
        saved_change, saved_version = read_entry(entry)
        own_change, own_version = read_entry(version)
        if saved_version < own_version:
            return _ABSENT, ""  # The entry is older, so the caller's change was lost.
        if not overrides(saved_change, own_change):
            return _ABSENT, ""  # The caller's change had left the journal before this one came.
    for poison in done.poison:
        if store.item_key(poison.item) == item and store.user_key(poison.user) == user:
            waiting = Outcome.RETRY if done.retry == "grace" else Outcome.UNKNOWN
            return Outcome.REFUSED if poison.kept else waiting, poison.reason
    return _READ if done.skipped else _DONE, ""


async def read_row(io: Port, shard: Shard, request: ChangeRequest, version: str) -> Decision:
    """Determine from SQL the outcome of a change that is not in the journal."""
    store = shard.store
    pair = store.item_id(request.item), store.user_id(request.user)
    try:
        rows = await read_pairs(io, {request.item: shard}, {(request.item, request.user)})
        if rows.counts.get(request.item, 0) is None:
            return Outcome.GONE, ""
        if holds(request.change, rows.states.get((request.item, request.user))):
            return _DONE, ""
        # Another flusher may have dead-lettered the change.
        dead_letters = await io.call(store.poison, shard.shard_id, 1, pair) if version else ()
    except FencepostError as error:
        return Outcome.UNKNOWN, str(error)
    if dead_letters:
        _, own_version = read_entry(version)
        if dead_letters[0].version >= own_version:
            return Outcome.REFUSED, dead_letters[0].reason
    return Outcome.MISMATCH, ""
