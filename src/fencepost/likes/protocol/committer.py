"""Commits the concurrent ``"committed"`` likes of all processes and shards in one transaction.

Processes that commit separately outdate each other's fencing tokens. They therefore take turns. The
process that has the turn also commits the requests that the others have queued, and leaves each of them
a receipt. There is no background committer, because a process takes the turn only for its own callers.

Safety does not depend on the turn. The committer claims, commits and acknowledges like any flusher,
and it confirms a change by the rules of ``durable.py``. A change is applied in Redis before it is
requested, so the claim follows it. Anything unusual is left to the caller's own group commit.
"""

import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgspec

from fencepost._core.interruptions import release_if_interrupted
from fencepost._core.keys import shard_number
from fencepost._core.port import Port, Waiter
from fencepost.errors import FencepostError
from fencepost.journal.protocol import ShardEpoch, max_changes, max_items
from fencepost.journal.scripts import Claimed
from fencepost.likes import scripts as s
from fencepost.likes.pending import StateChange, holds
from fencepost.likes.protocol import durable, flush
from fencepost.likes.protocol.durable import Outcome
from fencepost.likes.protocol.flush import FlushedBatch, FlushReport, acknowledge
from fencepost.likes.protocol.load import SharedLoad
from fencepost.likes.protocol.rows import read_pairs
from fencepost.likes.protocol.shard import Shard, Shards
from fencepost.likes.protocol.state import LikeResult, SendChanges, set_like
from fencepost.likes.store import CommitRequest, Committed

# The outcomes of a change. A receipt has one character per change.
CONFIRMED: Final = "c"
AGAIN: Final = "a"  # Another flusher was ahead, or the batch was full. A later turn may succeed.
SEPARATELY: Final = "s"  # The caller must commit the change itself.
_READ: Final = "r"
_NEXT_STEP: Final = {
    Outcome.DONE: CONFIRMED,
    Outcome.LATER: AGAIN,
    Outcome.ABSENT: _READ,
    Outcome.READ: _READ,
}
_MAX_TURNS: Final = 3
TURN_MS = 1_000  # A committer that crashes or pauses delays the others by this much.
POLL = 0.1  # Seconds after which a waiting process asks again without a notification.


class AppliedChange(NamedTuple):
    """A change that Redis has applied. ``version`` is empty if nothing was pending for the user."""

    item: str
    user: str
    change: StateChange
    version: str


_decode: Final = msgspec.json.Decoder(list[AppliedChange]).decode


@dataclass(frozen=True, slots=True)
class Committer:
    """One process's side of the shared commits.

    Attributes:
        make_waiter: Returns a pub/sub waiter for a channel and a token.
        on_outcomes: Receives the outcomes of the process's own changes as soon as they are known.
        on_flush: Receives the totals of each shard's commit.
    """

    shards: Shards
    make_waiter: Callable[[str, str], Waiter]
    on_outcomes: Callable[[Sequence[str]], None] = lambda _: None
    on_flush: Callable[[FlushReport], None] = lambda _: None

    @property
    def keys(self) -> tuple[str, str, str]:
        """The keys of the turn, the queue and the receipts. The first is also the channel."""
        turn = f"{self.shards.home.keys.tag}:C"
        return turn, f"{turn}:Q", f"{turn}:R"

    async def commit(self, io: Port, changes: Sequence[AppliedChange]) -> Sequence[str]:
        """Commit the changes, or have another process do it. Return an outcome per change."""
        token = io.token()
        reply = None
        try:
            with contextlib.suppress(FencepostError):
                reply = await self._wait_for_turn(io, token, changes)
            if isinstance(reply, dict):
                return await self._take_turn(io, token, changes, reply)
        except BaseException as error:
            # Requests that left the queue get no receipt, so their processes take a turn themselves.
            end_turn = s.END_TURN(self.keys, (token, TURN_MS))
            await release_if_interrupted(io, error, lambda: io.run(end_turn))
            raise
        return reply or SEPARATELY * len(changes)

    async def _wait_for_turn(
        self, io: Port, token: str, changes: Sequence[AppliedChange]
    ) -> s.TurnReply:
        request, waiter = msgspec.json.encode(changes).decode(), None
        deadline = io.now() + 2 * TURN_MS / 1000
        try:
            while (
                reply := await io.run(s.TAKE_TURN(self.keys, (token, request, TURN_MS)))
            ) is None:
                if io.now() >= deadline:
                    break
                if waiter is None:  # Ask again after subscribing, in case the turn has just ended.
                    request, waiter = "", self.make_waiter(self.keys[0], token)
                    await io.call(waiter.listen)
                else:
                    await io.call(waiter.wait, POLL)
        finally:
            if waiter is not None:
                waiter.close()
        return reply

    async def _take_turn(
        self, io: Port, token: str, own: Sequence[AppliedChange], queued: dict[str, bytes]
    ) -> str:
        changes, spans = [*own], {}
        for other, request in queued.items():
            with contextlib.suppress(msgspec.DecodeError):  # It may be in a later release's format.
                start = len(changes)
                changes += _decode(request)
                spans[other] = slice(start, len(changes))
        try:
            outcomes, commits = await commit_together(io, self.shards, changes)
        except Exception:
            # Repeating a batch is harmless, and each caller's commit reports the error.
            outcomes, commits = SEPARATELY * len(changes), []
        self.on_outcomes(outcomes[: len(own)])
        receipts = [part for other, span in spans.items() for part in (other, outcomes[span])]
        # The turn ends last, or the next claim would read these changes again. On Cluster, another
        # node may still acknowledge later. SQL then skips those changes, as after any repeated batch.
        end_turn = s.END_TURN(self.keys, (token, TURN_MS, *receipts))
        # After a failure, a flusher removes what is left in the journal, and the turn expires.
        with contextlib.suppress(FencepostError):
            await acknowledge(io, commits, end_turn)
        for commit in commits:
            self.on_flush(commit.report)
        return outcomes[: len(own)]


async def set_shared(
    io: Port,
    shard: Shard,
    request: durable.ChangeRequest,
    send: SendChanges,
    share: Callable[[AppliedChange], Awaitable[str]],
    join: durable.Join,
    shared_load: SharedLoad | None = None,
) -> LikeResult:
    """Do what ``durable.set_committed`` does, but try ``share`` first. It runs ``Committer.commit``."""
    pair = request.item, request.user, request.change
    result = await set_like(io, shard, *pair, send, shared_load, reads_row=True)
    for _ in range(_MAX_TURNS):
        try:
            outcome = await share(AppliedChange(*pair, result.version))
        except TimeoutError as timeout:
            unknown = durable.ChangeResult(Outcome.UNKNOWN, str(timeout), result)
            raise durable.not_confirmed(unknown) from None
        if outcome == CONFIRMED:
            return result
        if outcome != AGAIN:
            break
    request.applied = request.cache_result = result
    return await durable.set_committed(io, shard, request, join, shared_load)


async def commit_together(
    io: Port, shards: Shards, changes: Sequence[AppliedChange]
) -> tuple[str, list[FlushedBatch]]:
    """Claim and commit the changes' items. Return the outcomes and what must be acknowledged."""
    numbers = [shard_number(change.item, len(shards)) for change in changes]
    items: dict[int, dict[str, None]] = {}
    for number, change in zip(numbers, changes, strict=True):
        if change.version:
            items.setdefault(number, {})[change.item] = None
    known = {number: await shards[number].open(io) for number in sorted(set(numbers))}
    wanted = {n: (shards[n], known[n], [*items[n]][: max_items(shards[n])]) for n in items}
    results = dict(zip(wanted, await _claim_and_commit(io, [*wanted.values()]), strict=True))
    outcomes = [
        _outcome(change, results[number]) if change.version else _READ
        for number, change in zip(numbers, changes, strict=True)
    ]
    if to_read := [index for index, outcome in enumerate(outcomes) if outcome == _READ]:
        rows = [(shards[numbers[i]], known[numbers[i]], changes[i]) for i in to_read]
        for index, matches in zip(to_read, await _rows_match(io, rows), strict=True):
            outcomes[index] = CONFIRMED if matches else SEPARATELY
    return "".join(outcomes), [r for r in results.values() if isinstance(r, FlushedBatch)]


async def flush_together(
    io: Port, shards: Shards, due: Mapping[int, Sequence[str]]
) -> dict[int, FlushReport]:
    """Flush the due items of several shards in one transaction. Return the finished shards' totals.

    The other shards need a flush of their own, which handles and reports whatever is unusual.
    """
    wanted = [
        (shards[n], known, [*items]) for n, items in due.items() if (known := shards[n].known)
    ]
    limit = max(1, max_changes(shards.home) // len(due))
    commits = [c for c in await _claim_and_commit(io, wanted, limit) if isinstance(c, FlushedBatch)]
    await acknowledge(io, commits)
    return {commit.claim.shard.shard_id.shard: commit.report for commit in commits}


async def _claim_and_commit(
    io: Port, wanted: Sequence[tuple[Shard, ShardEpoch, list[str]]], limit: int | None = None
) -> list[FlushedBatch | str]:
    """Return each shard's commit, or else the outcome of all its changes."""
    if not wanted:
        return []
    started, store = io.now(), wanted[0][0].store
    calls = [flush.claim_call(*part, limit) for part in wanted]
    replies: list[Any] = await io.all(calls, return_exceptions=True)
    claims = {n: flush.Claim(*wanted[n], r) for n, r in enumerate(replies) if type(r) is Claimed}
    requests = {}
    for index, claim in claims.items():
        journals = claim.journals.items()
        if batches := [flush.read_batch(store, *pair) for pair in journals if pair[1].entries]:
            fencing = claim.shard.shard_id, int(claim.known.epoch), claim.claimed.fence
            requests[index] = CommitRequest(*fencing, batches)
    commit_many = wanted[0][0].adapter.commit_many
    if requests and commit_many is not None:
        replies = await io.call(commit_many, [*requests.values()])
    else:  # If the store's commit has been wrapped since start-up, each shard must go through it.
        replies = [None] * len(requests)
    committed = dict(zip(requests, replies, strict=True))
    results: list[FlushedBatch | str] = [SEPARATELY] * len(wanted)
    for index, claim in claims.items():
        done = committed.get(index, Committed())
        if done is None or done.poison or done.orphans or done.locked:
            continue
        if (batch := claim.settle(done)) is not None:
            batch.emit(io.now() - started)
            results[index] = batch
        elif done.refused == "fence":
            results[index] = AGAIN
    return results


def _outcome(change: AppliedChange, result: FlushedBatch | str) -> str:
    if isinstance(result, str):
        return result
    outcome, _ = durable.classify(result, change.item, change.user, change.version)
    return _NEXT_STEP.get(outcome, SEPARATELY)


async def _rows_match(
    io: Port, rows: Sequence[tuple[Shard, ShardEpoch, AppliedChange]]
) -> list[bool]:
    """Return whether SQL has the requested state, for changes that are not in the journal."""
    shards = {applied.item: shard for shard, _, applied in rows}
    found = await read_pairs(io, shards, {applied[:2] for _, _, applied in rows})
    return [
        found.counts.get(applied.item, 0) is not None
        and holds(applied.change, found.states.get(applied[:2]))
        and found.epochs[shard.shard_id.shard] == int(known.epoch)
        for shard, known, applied in rows
    ]
