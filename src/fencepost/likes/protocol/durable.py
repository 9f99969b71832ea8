"""Likes that are in SQL before they are answered: group commit.

What is guaranteed: ``DONE`` means that a COMMIT which held this user's change, at this version or a
newer one, was seen to succeed; or that the row was read after the journal had let go of the change,
and says what was wanted. Everything else is told apart: refused by the database, no such item, not known.

Four holes that look like success, and what closes them. A like that changes nothing waits too: its
first caller's change may still be in the journal. "Not in the journal any more" is not a commit: the
journal may have been lost, so the row is read. An older entry of the same user in the batch is not
this one: versions are compared. And a journal that comes back after a failover can't undo what was
committed: SQL skips what its item has gone past (``fencepost_like_version``), and then the row is read as well.

What is not: that the row stays. The same user may unlike it the moment after, and other writers may
do what they like.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, Final

from fencepost._core.group_commit import NotStarted, copy_error
from fencepost._core.keys import field_of
from fencepost._core.port import OtherServer, Port
from fencepost._core.script import Call
from fencepost.errors import FencepostError, OutcomeUnknown, Overloaded, Refused
from fencepost.journal.protocol import (
    ShardEpoch,
    ensure_open,
    max_items,
    open_shard,
    retries_exhausted,
)
from fencepost.journal.scripts import Claimed, Closed
from fencepost.likes import scripts as s
from fencepost.likes.options import MAX_CHANGES_PER_CALL
from fencepost.likes.protocol.flush import Flush, FlushReport, claim_call, flush_batch
from fencepost.likes.protocol.load import load
from fencepost.likes.protocol.shard import Shard, unknown_item
from fencepost.likes.protocol.state import (
    LikeResult,
    set_call,
    set_many_call,
)
from fencepost.likes.scripts import read_version
from fencepost.likes.store import Poisoned, Snapshot


class Outcome(Enum):
    """What became of a change."""

    APPLIED = "in the cache, and in the journal if it changed something"
    DONE = "in SQL"
    GONE = "there is no such item"
    COLD = "not known here: load, then again"
    REFUSED = "the database refuses it"
    MISMATCH = "the row says otherwise: superseded, or lost"
    UNKNOWN = "not known"


@dataclass(slots=True)
class ChangeRequest:
    """One caller's change; ``sure`` if it must be in SQL even where it changes nothing.

    ``told`` is what the cache said, for a caller who does not wait for the end of the group.
    """

    item: str
    user: str
    liked: bool
    must_commit: bool = True
    told: LikeResult | None = None


@dataclass(slots=True)
class ChangeResult:
    """What a caller is told, and why; ``result`` is what the cache said, where it was asked.

    ``error`` is how the call for its item failed: it is raised, and tells nothing of other items.
    """

    outcome: Outcome
    why: str = ""
    result: LikeResult | None = None
    error: Exception | None = None


# Read once a like: members of an Enum are slow to reach.
_APPLIED: Final = Outcome.APPLIED
_DONE: Final = Outcome.DONE
DONE: Final = ChangeResult(_DONE)
COLD: Final = ChangeResult(Outcome.COLD)
Join = Callable[[ChangeRequest], Awaitable[ChangeResult]]


async def set_in_group(
    io: Port, shard: Shard, known: ShardEpoch | None, wanted: ChangeRequest, join: Join
) -> tuple[ChangeResult, ShardEpoch | None]:
    """Like or unlike with others who wait; ``join`` waits for what became of it.

    Raises:
        UnknownItem: There is no such item.
        Overloaded: The shard kept changing under the call, or its turn did not come in time;
            nothing was applied by it.
    """
    for _ in range(shard.options.rounds):
        try:
            verdict = await join(wanted)
        except NotStarted as late:
            raise Overloaded(
                f"others keep the database busy, this like was {late}. Nothing was applied, try again"
            ) from None
        except TimeoutError as late:
            return ChangeResult(Outcome.UNKNOWN, str(late), wanted.told), known
        if verdict.outcome is _DONE:
            return verdict, known
        if verdict.error is not None:
            raise copy_error(verdict.error)
        if verdict.outcome is Outcome.GONE:
            raise unknown_item(wanted.item)
        if verdict.outcome is not Outcome.COLD:
            return verdict, known
        # Alone: nobody else of the group waits for this reading.
        known = known or await ensure_open(io, shard)
        known = await load(io, shard, known, wanted.item, wanted.user)
    raise retries_exhausted(shard, "a like")


async def set_committed(
    io: Port, shard: Shard, known: ShardEpoch | None, item: str, user: str, liked: bool, join: Join
) -> tuple[LikeResult, ShardEpoch | None]:
    """Like or unlike, and answer when it is in SQL.

    Raises:
        UnknownItem: There is no such item.
        Refused: The database refuses this one; it was set aside, and nothing is liked.
        OutcomeUnknown: It may be applied here, and whether it is in SQL is not known.
        Overloaded: See ``set_in_group``; nothing was applied by it.
    """
    wanted = ChangeRequest(item, user, liked)
    for _ in range(3):
        verdict, known = await set_in_group(io, shard, known, wanted, join)
        result = verdict.result
        if verdict.outcome is _DONE and result is not None:
            return result, known
        match verdict.outcome:
            case Outcome.REFUSED:
                raise Refused(f"the database refuses this like, it was set aside: {verdict.why}")
            case Outcome.MISMATCH if result is not None and not result.version:
                # Somebody wrote past us: the cache said that it was so already, and SQL does not.
                await io.run(shard.invalidate_call(item))
            case _:
                break
    applied = "applied in the cache" if verdict.result else "perhaps applied in the cache"
    raise OutcomeUnknown(
        f"{applied}, not confirmed by SQL; repeating it is harmless. Reason: {verdict.why or verdict.outcome.value}"
    )


async def set_all(
    io: Port, shard: Shard, known: ShardEpoch | None, wanted: Sequence[ChangeRequest]
) -> tuple[list[ChangeResult], Claimed | None, ShardEpoch | None]:
    """Set in the cache and in the journal what some callers want, and claim it: all in one write.

    Returns:
        A verdict each: ``COLD``, ``APPLIED`` with the result, or the error of the call for its item;
        what the journals of ``claimable`` hold by then, None where nobody is sure to need it or it
        is not known; and what is known of the shard.
    """
    of_item: dict[str, list[int]] = {}
    for n, one in enumerate(wanted):
        of_item.setdefault(one.item, []).append(n)
    parts = [
        (item, some[start : start + MAX_CHANGES_PER_CALL])
        for item, some in of_item.items()
        for start in range(0, len(some), MAX_CHANGES_PER_CALL)
    ]
    verdicts = [COLD] * len(wanted)
    waits, items = any(one.must_commit for one in wanted), claimable(shard, wanted)
    claimed: Claimed | None = None
    trouble: FencepostError | None = None
    for _ in range(shard.options.rounds):
        if known is None:
            try:
                known = await open_shard(io, shard)
            except FencepostError as error:  # of those alone who are not answered yet
                trouble = error
                break
            continue
        calls: list[Call[Any]] = [_change(shard, known, wanted, *part) for part in parts]
        if waits:  # behind the changes, so that it reads them
            calls.append(claim_call(shard, known, items))
        answers: list[Any] = await io.all(calls, return_exceptions=True)
        read = answers.pop() if waits else None
        claimed = read if isinstance(read, Claimed) else None
        closed = []
        for part, said in zip(parts, answers, strict=True):
            each = said if isinstance(said, list) else [said]
            if isinstance(each[0], Closed | OtherServer):
                closed.append(part)
                continue
            if isinstance(said, Exception):
                _fail(verdicts, part[1], said)
                continue
            each = each if len(each) == len(part[1]) else each * len(part[1])
            for n, answer in zip(part[1], each, strict=True):
                kind = type(answer)
                if kind is s.Done or kind is s.Same:
                    changed = kind is s.Done
                    result = LikeResult(wanted[n].liked, answer.count, changed, answer.version)
                    verdicts[n] = ChangeResult(_APPLIED, result=result)
                    wanted[n].told = result
        if not closed:
            return verdicts, claimed, known
        parts, known = closed, None
    for _, some in parts:
        _fail(verdicts, some, trouble or retries_exhausted(shard, "a like"))
    return verdicts, claimed, known


def claimable(shard: Shard, wanted: Sequence[ChangeRequest]) -> list[str]:
    """The items that callers want something of, as many as a transaction may hold."""
    return list(dict.fromkeys([one.item for one in wanted]))[: max_items(shard)]


def _fail(verdicts: list[ChangeResult], some: Sequence[int], error: Exception) -> None:
    for n in some:
        verdicts[n] = ChangeResult(Outcome.UNKNOWN, str(error), error=error)


def _change(
    shard: Shard, known: ShardEpoch, wanted: Sequence[ChangeRequest], item: str, some: Sequence[int]
) -> Call[Any]:
    changes = [(field_of(wanted[n].user), "1" if wanted[n].liked else "0") for n in some]
    if len(changes) == 1:
        return set_call(shard, known, item, *changes[0])
    return set_many_call(shard, known, item, changes)


async def commit_group(
    io: Port,
    shard: Shard,
    known: ShardEpoch | None,
    wanted: Sequence[ChangeRequest],
    committed: Callable[[Sequence[ChangeResult | None]], None] = lambda _: None,
) -> tuple[list[ChangeResult], FlushReport, ShardEpoch | None]:
    """Apply and commit what a group of callers wants, in as few transactions as can hold it.

    Args:
        io: The port.
        shard: The shard.
        known: What is known of it.
        wanted: What each wants.
        committed: Called at each commit, before its changes leave the journal, with a verdict for
            everybody whose change is in SQL.

    Returns:
        A verdict each, in order; what was flushed; and what is known of the shard.

    Raises:
        FencepostError: It was not applied, or that is not known; as for ``set_like``.
    """
    verdicts, claimed, known = await set_all(io, shard, known, wanted)
    applied = {
        n: one.result
        for n, one in enumerate(verdicts)
        if one.result is not None and (wanted[n].must_commit or one.result.changed)
    }
    waiting = {n: result for n, result in applied.items() if result.version}
    to_read = {n: result for n, result in applied.items() if not result.version}
    report = FlushReport()

    def in_sql(flush: Flush) -> None:
        asked = [*waiting.items()]
        waiting.clear()
        for n, result in asked:
            said = classify(shard, wanted[n], result.version, flush)
            if isinstance(said, ChangeResult):
                verdicts[n] = ChangeResult(said.outcome, said.why, result)
            elif said is _READ or (said is _ABSENT and claimed is None):
                to_read[n] = result
            else:
                # What was claimed together with the changes may have been read before them: a script
                # that the server does not know yet is sent again, behind the others.
                waiting[n] = result
        # Who is refused waits on: the cache has yet to forget what SQL did not take.
        committed([one if one.outcome is _DONE else None for one in verdicts])

    why = "many older changes wait for SQL before it"
    # What was claimed is brought into SQL, whoever wrote it: its flush was put off by the claim.
    asked = {wanted[n].item for n in waiting}
    items, claimed = owing(claimable(shard, wanted), claimed, asked)
    for _ in range(shard.options.rounds):
        items = items or claimable(shard, [wanted[n] for n in waiting])
        if not items:
            break
        try:
            flush, known = await flush_batch(io, shard, known, items, in_sql, claimed)
        except Exception as error:
            # Committed or not: nothing left the journal, a later flush finds out.
            why = f"the next flush takes it from the journal, after this error: {error}"
            break
        report += flush.report
        items, claimed = [], None
    for n, result in waiting.items():
        verdicts[n] = ChangeResult(Outcome.UNKNOWN, why, result)
    for n, result in sorted(to_read.items()):
        if not wanted[n].must_commit:
            continue
        said = await read_row(io, shard, wanted[n], result.version)
        verdicts[n] = ChangeResult(said.outcome, said.why, result)
    return verdicts, report, known


def owing(
    items: Sequence[str], claimed: Claimed | None, asked: Container[str]
) -> tuple[list[str], Claimed | None]:
    """Of what was claimed of some items, that which holds anything or is asked for."""
    if claimed is None:
        return [], None
    pairs = zip(items, claimed.journals, strict=True)
    some = [(item, one) for item, one in pairs if one.entries or item in asked]
    if not some:
        return [], None
    return [item for item, _ in some], replace(claimed, journals=tuple(one for _, one in some))


class _Next(Enum):
    ABSENT = "the journal does not have it"
    READ = "read the row"
    LATER = "it may be in what is left of the journal"


_ABSENT: Final = _Next.ABSENT
_READ: Final = _Next.READ
_LATER: Final = _Next.LATER


def classify(shard: Shard, one: ChangeRequest, version: str, flush: Flush) -> ChangeResult | _Next:
    """What a committed batch says of one caller's change, which was given this version."""
    if one.item not in flush.journals:
        return _LATER
    store, done, journal = shard.store, flush.done, flush.journals[one.item]
    entry = flush.versions[one.item].get(field_of(one.user))
    if done.orphans and one.item in map(store.item_key, done.orphans):
        return ChangeResult(Outcome.GONE)
    if entry is None:
        return _ABSENT if journal.whole else _LATER
    if entry != version and read_version(entry)[1] < read_version(version)[1]:
        return _ABSENT  # of an older time: ours was lost
    for poison in done.poison:
        if store.item_key(poison.item) == one.item and store.user_key(poison.user) == one.user:
            return ChangeResult(Outcome.REFUSED if poison.kept else Outcome.UNKNOWN, poison.reason)
    return _READ if done.skipped else DONE


async def read_row(io: Port, shard: Shard, one: ChangeRequest, version: str) -> ChangeResult:
    """What SQL says of a change that the journal does not hold."""
    store = shard.store
    item, user = store.item_id(one.item), store.user_id(one.user)
    try:
        found: Snapshot = await io.call(store.snapshot, shard.place, item, user, 0)
        if found.count is None:
            return ChangeResult(Outcome.GONE)
        if found.liked == one.liked:
            return DONE
        # Another flush may have met it first, and set it aside.
        aside: Sequence[Poisoned] = (
            await io.call(store.poison, shard.place, 1, (item, user)) if version else ()
        )
    except FencepostError as error:
        return ChangeResult(Outcome.UNKNOWN, str(error))
    if aside and aside[0].version >= read_version(version)[1]:
        return ChangeResult(Outcome.REFUSED, aside[0].reason)
    return ChangeResult(Outcome.MISMATCH)
