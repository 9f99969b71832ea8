"""Chooses the transactions of a flush or a replay, for both the sync and the async store.

A flush first writes its whole batch. After any error it starts again and isolates the changes that
fail. If that transaction fails as well, the database accepts nothing and all changes wait.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError
from sqlalchemy.exc import TimeoutError as PoolTimeout

from fencepost.errors import FencepostError, OutcomeUnknown
from fencepost.journal.policy import Decision, FailurePolicy, one_line
from fencepost.journal.protocol import ShardId
from fencepost.likes.sql import dead_letters
from fencepost.likes.sql.epochs import scope_of
from fencepost.likes.sql.flush import BatchWriter
from fencepost.likes.sql.grouped import GroupWriter
from fencepost.likes.sql.isolation import FatalSteps, Isolation, ItemChange, by_item
from fencepost.likes.sql.row_locks import LockedItems
from fencepost.likes.sql.rows import Changes
from fencepost.likes.sql.tables import LikeTables
from fencepost.likes.store import CommitRequest, Committed, DeadLetter, Ids, ItemBatch
from fencepost.sql import dialects, failures
from fencepost.sql import fence as fencing
from fencepost.sql.controls import TransactionLost
from fencepost.sql.transactions import Work, not_applied

Run = Callable[[Work[Any]], Awaitable[Any]]
_MAX_RESTARTS: Final = 256


class Commits:
    """The flushes and replays of one store. ``transact`` and ``autocommit`` run on its engine."""

    def __init__(
        self, tables: LikeTables, writer: BatchWriter, ids: Ids, transact: Run, autocommit: Run
    ) -> None:
        self._tables, self._writer, self._ids = tables, writer, ids
        self._transact, self._autocommit = transact, autocommit
        self._policy = FailurePolicy()
        self._groups = GroupWriter(tables, writer, ids)
        self._locked = LockedItems(tables, writer.reads)

    async def commit(
        self, shard: ShardId, epoch: int, fence: int, batches: Sequence[ItemBatch]
    ) -> Committed:
        """Implement ``LikeStore.commit``."""
        writer, claim = self._writer, (shard, epoch, fence, batches)
        done: Committed | None = None
        try:
            if writer.single_statement is not None:
                done = await self._autocommit(lambda db: writer.try_single_statement(db, *claim))
            result: Committed = done or await self._transact(lambda db: writer.commit(db, *claim))
        except Exception as error:
            if not _may_concern_a_change(error):
                raise
            isolate = partial(self._isolate, shard, batches, {})
            try:
                return await self._restarting(lambda db: writer.commit(db, *claim, isolate))
            except FencepostError:
                if isinstance(error, OutcomeUnknown):  # The first attempt may have committed.
                    raise error from error.__cause__
                raise
        self.record_success(batches, result.changed)
        return result

    async def commit_unlocked(
        self, shard: ShardId, epoch: int, fence: int, batches: Sequence[ItemBatch]
    ) -> Committed:
        """Implement ``LikeStoreExtensions.commit_unlocked``."""
        commit = partial(self.commit, shard, epoch, fence)
        try:
            return await self._locked.commit(batches, commit, self._transact)
        except TransactionLost as lost:  # The search for locked rows has lost its connection.
            raise not_applied(lost.error) from lost.error

    async def commit_many(self, requests: Sequence[CommitRequest]) -> list[Committed | None]:
        """Implement ``LikeStoreExtensions.commit_many``."""
        free = {n: r for n, r in enumerate(requests) if not self._locked.recent(r.batches)}
        with dialects.brief_lock_waits():
            applied = await self._transact(partial(self._groups.commit, [*free.values()]))
        batches = [batch for request in free.values() for batch in request.batches]
        self.record_success(batches, sum(done.changed for done in applied if done))
        results: dict[int, Committed | None] = dict(zip(free, applied, strict=True))
        return [*map(results.get, range(len(requests)))]

    def record_success(self, batches: Sequence[ItemBatch], changed: int) -> None:
        """Count a commit as evidence that the database works, if it has inserted a row."""
        if changed > sum(not change.liked for batch in batches for change in batch.changes):
            self._policy.record_success()

    async def replay(
        self, shard: ShardId, epoch: int, fence: int, batches: Sequence[ItemBatch]
    ) -> Committed:
        """Implement ``LikeStoreExtensions.replay_dead_letters``."""
        return await self._restarting(partial(self._replay, shard, epoch, fence, batches, {}))

    async def _restarting(self, work: Work[Committed]) -> Committed:
        """Run an isolating transaction, and start it again whenever a change ends it."""
        restarts = 0
        while True:
            try:
                done: Committed = await self._transact(work)
            except TransactionLost as lost:
                restarts += 1
                if restarts > _MAX_RESTARTS:
                    raise not_applied(lost.error) from lost.error
            except DBAPIError as error:
                raise not_applied(error) from error
            else:
                return done

    def _isolate(
        self,
        shard: ShardId,
        batches: Sequence[ItemBatch],
        fatal: FatalSteps,
        connection: Connection,
        changes: Changes,
    ) -> Committed:
        isolation = Isolation(connection, self._tables, self._writer.apply, fatal)
        decisions = isolation.run(self._policy, changes, {b.item: b.grace for b in batches})
        result = isolation.result
        dead_letters.supersede(connection, self._ids, shard.scope, by_item(result.saved))
        dead: list[DeadLetter] = []
        retried: list[DeadLetter] = []
        for failure, decision in zip(result.failed, decisions, strict=True):
            (dead if decision is Decision.DEAD_LETTER else retried).append(_rejection(*failure))
        retried += [_rejection(change, result.failed[-1][1]) for change in result.untried]
        recorded = dead_letters.record(connection, self._ids, shard.scope, dead)
        done = Committed(changed=isolation.changed, poison=(*recorded, *retried))
        if retried and all(letter.kept for letter in recorded):
            return replace(done, retry="outage" if Decision.WAIT in decisions else "grace")
        return done

    def _replay(
        self,
        shard: ShardId,
        epoch: int,
        fence: int,
        batches: Sequence[ItemBatch],
        fatal: FatalSteps,
        connection: Connection,
    ) -> Committed:
        ids, requested = self._ids, {batch.item: batch.changes for batch in batches}
        if outdated := fencing.advance(connection, scope_of(shard), epoch, fence):
            return Committed(refused=outdated)
        existing = self._writer.lock_items(connection, scope_of(shard), sorted(requested))
        orphans = {item: requested.pop(item) for item in list(requested) if item not in existing}
        # Read them again under the fence, because a flush may have superseded some.
        found = dead_letters.of_changes(connection, ids, shard.scope, requested)
        current = [(old.item, change) for old, change in found if old.version == change.version]
        isolation = Isolation(connection, self._tables, self._writer.apply, fatal)
        isolation.try_all(current)
        saved = by_item(isolation.result.saved)
        dead_letters.supersede(connection, ids, shard.scope, {**saved, **orphans})
        rejected = tuple(_rejection(*failure) for failure in isolation.result.failed)
        dead_letters.record(connection, ids, shard.scope, rejected)  # Store the current reason.
        skipped = sum(map(len, requested.values())) - len(current)
        return Committed("", isolation.changed, skipped, tuple(orphans), rejected)


def _may_concern_a_change(error: Exception) -> bool:
    """Return False if the flush waited in vain for a lock or a connection, or for its COMMIT."""
    cause = error.__cause__ if isinstance(error, FencepostError) else error
    if not isinstance(cause, DBAPIError):
        return cause is not None and not isinstance(cause, PoolTimeout)
    lost_commit = isinstance(error, OutcomeUnknown) and cause.statement in (None, "COMMIT")
    return not lost_commit and not failures.is_locked(cause)


def _rejection(rejected: ItemChange, error: Exception) -> DeadLetter:
    item, change = rejected
    return DeadLetter(item, *change, one_line(failures.message(error), 300), kept=False)
