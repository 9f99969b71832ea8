"""The database side of a like cache, on tables that the application owns.

Beside them stand three tables of fencepost's: ``fencepost_fence``, ``fencepost_like_version`` (the
last whole commit of each item, so that an old journal that comes back never undoes it; it keeps the
ids of deleted items, which may be given anew, and names no user) and
``fencepost_like_poison`` (changes that the database refused: a user that does not exist, a name that
is too long). Its rows are for people: mend the cause, read them, delete them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from sqlalchemy import (
    Connection,
    Engine,
)
from sqlalchemy.exc import DBAPIError

from fencepost.errors import Refused
from fencepost.journal.protocol import ShardId
from fencepost.likes.sql import poison as sql_poison
from fencepost.likes.sql import schema
from fencepost.likes.sql.statements import Statements
from fencepost.likes.store import (
    Committed,
    Cursor,
    Id,
    Inspected,
    ItemBatch,
    Listed,
    Poisoned,
    Snapshot,
    SnapshotRequest,
)
from fencepost.sql import dialects, migrations
from fencepost.sql import fence as fencing
from fencepost.sql.transactions import (
    autocommit,
    autocommit_async,
    transact,
    transact_async,
)

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine  # not at run time: it brings the ORM


class SqlLikes(Statements):
    """A like store on a SQLAlchemy ``Engine``; for both faces (the async one runs it in threads).

    Other columns get what SQLAlchemy makes for them. What it makes in Python (``default=uuid4``, an ``onupdate``
    of the items) goes row by row: on PostgreSQL a flush then takes about five times as long as with defaults of
    the server. Triggers run as for any row; one that keeps the count would count everything twice: drop it.

    Args:
        engine: SQLite or PostgreSQL.
        item: The item's id column, ``activities.c.id`` or ``Activity.id``: whole numbers, text or UUIDs.
        count: The column that holds how many like it, ``activities.c.like_count``.
        likes: The table with a row a like, or its class; (item, user) is its primary key, or unique.
        like_item: Its column of the item.
        like_user: Its column of the user, likewise.
        liked_at: Its column of the time, set when the row is flushed; None if it has none. Then lists
            go by id, and a like that led the first page before its flush may stand on a later one again.

    Raises:
        Refused: A column does not exist, or can't hold what it shall.
    """

    def __init__(self, engine: Engine, **tables: Any) -> None:
        if not isinstance(engine, Engine) or engine.dialect.is_async:
            raise Refused(
                f"SqlLikes takes an Engine with a sync driver, got {engine!r}; for an AsyncEngine take AsyncSqlLikes"
            )
        super().__init__(engine.dialect, **tables)
        self.engine = engine

    def create_tables(self) -> None:
        """Create fencepost's own tables where they are missing; the application's stay as they are."""
        migrations.upgrade(self.engine, fencing.SCHEMA, schema.SCHEMA)

    def epoch(self, place: ShardId) -> int:
        known = transact(self.engine, lambda c: self._known_epoch(c, place), write=False)
        if known is not None:
            return known
        return transact(self.engine, lambda c: self._epoch(c, place), write=True)

    def raise_epoch(self, place: ShardId, seen: int, epoch: int) -> bool:
        return transact(self.engine, lambda c: self._raise_epoch(c, place, seen, epoch), write=True)

    def snapshot(self, place: ShardId, item: Id, user: Id | None, full_max: int) -> Snapshot:
        return transact(
            self.engine, lambda c: self._snapshot(c, place, item, user, full_max), write=False
        )

    def snapshot_many(self, requests: Sequence[SnapshotRequest]) -> list[Snapshot]:
        """Read several items in one snapshot. Return a result per request, in order."""
        return transact(self.engine, lambda c: self._snapshot_many(c, requests), write=False)

    def inspect_many(
        self, place: ShardId, epoch: int, fence: int, users: Mapping[Id, Sequence[Id]], repair: bool
    ) -> list[Inspected]:
        """Audit the items in ``users`` under one fencing token, and optionally repair counts."""
        return transact(
            self.engine,
            lambda c: self._inspect_many(c, place, epoch, fence, users, repair),
            write=True,
        )

    def committed_fence(self, place: ShardId) -> int:
        """Return the fencing token that the shard last committed."""
        return transact(self.engine, lambda c: self._committed_fence(c, place), write=False)

    def likers(
        self, item: Id, limit: int, after: Cursor | None, among: Sequence[Id] = ()
    ) -> Listed:
        return transact(
            self.engine, lambda c: self._likers(c, item, limit, after, among), write=False
        )

    def liked_by(
        self, user: Id, limit: int, after: Cursor | None, among: Sequence[Id] = ()
    ) -> Listed:
        return transact(
            self.engine, lambda c: self._liked_by(c, user, limit, after, among), write=False
        )

    def existing(self, items: Sequence[Id]) -> list[Id]:
        return transact(self.engine, lambda c: self._existing(c, items), write=False)

    def items(self, limit: int, after: Id | None) -> list[Id]:
        return transact(self.engine, lambda c: self._page_of_items(c, limit, after), write=False)

    def sample(self, count: int) -> list[Id]:
        return transact(self.engine, lambda c: self._sample(c, count), write=False)

    def inspect(
        self,
        place: ShardId,
        epoch: int,
        fence: int | None,
        item: Id,
        users: Sequence[Id],
        repair: bool,
    ) -> Inspected:
        return transact(
            self.engine,
            lambda c: self._inspect(c, place, epoch, fence, item, users, repair),
            write=True,
        )

    def remove_item(self, place: ShardId, item: Id) -> int:
        return transact(self.engine, lambda c: self._remove_item(c, place, item), write=True)

    def commit(
        self, place: ShardId, epoch: int, fence: int, batches: Sequence[ItemBatch]
    ) -> Committed:
        def work(connection: Connection, apart: bool = False) -> Committed:
            return self._commit(connection, place, epoch, fence, batches, apart)

        try:
            if statement := self._at_once:
                done = autocommit(
                    self.engine,
                    lambda c: self._commit_at_once(c, statement, place, epoch, fence, batches),
                )
                if done is not None:
                    return done
            return transact(self.engine, work, write=True)
        except DBAPIError as error:
            if not dialects.of_the_row(error):
                raise
            return transact(self.engine, lambda c: work(c, apart=True), write=True)

    def poison(
        self, place: ShardId, limit: int, pair: tuple[Id, Id] | None = None
    ) -> list[Poisoned]:
        return transact(
            self.engine, lambda c: sql_poison.read(c, self, place.scope, limit, pair), write=False
        )

    def forget_poison(self, place: ShardId, item: Id | None, user: Id | None) -> None:
        transact(
            self.engine,
            lambda c: sql_poison.forget(c, self, place.scope, item, user),
            write=True,
        )


class AsyncSqlLikes(Statements):
    """The same on an ``AsyncEngine``, for the async face. See ``SqlLikes``."""

    def __init__(self, engine: AsyncEngine, **tables: Any) -> None:
        given: object = engine
        if isinstance(given, Engine):
            raise Refused(
                "AsyncSqlLikes takes an AsyncEngine, got an Engine; for that take SqlLikes"
            )
        super().__init__(engine.dialect, **tables)
        self.engine = engine

    async def create_tables(self) -> None:
        """Create fencepost's own tables where they are missing; the application's stay as they are."""
        await migrations.upgrade_async(self.engine, fencing.SCHEMA, schema.SCHEMA)

    async def epoch(self, place: ShardId) -> int:
        known = await transact_async(
            self.engine, lambda c: self._known_epoch(c, place), write=False
        )
        if known is not None:
            return known
        return await transact_async(self.engine, lambda c: self._epoch(c, place), write=True)

    async def raise_epoch(self, place: ShardId, seen: int, epoch: int) -> bool:
        return await transact_async(
            self.engine, lambda c: self._raise_epoch(c, place, seen, epoch), write=True
        )

    async def snapshot(self, place: ShardId, item: Id, user: Id | None, full_max: int) -> Snapshot:
        return await transact_async(
            self.engine, lambda c: self._snapshot(c, place, item, user, full_max), write=False
        )

    async def snapshot_many(self, requests: Sequence[SnapshotRequest]) -> list[Snapshot]:
        """Read several items in one snapshot. Return a result per request, in order."""
        return await transact_async(
            self.engine, lambda c: self._snapshot_many(c, requests), write=False
        )

    async def inspect_many(
        self, place: ShardId, epoch: int, fence: int, users: Mapping[Id, Sequence[Id]], repair: bool
    ) -> list[Inspected]:
        """Audit the items in ``users`` under one fencing token, and optionally repair counts."""
        return await transact_async(
            self.engine,
            lambda c: self._inspect_many(c, place, epoch, fence, users, repair),
            write=True,
        )

    async def committed_fence(self, place: ShardId) -> int:
        """Return the fencing token that the shard last committed."""
        return await transact_async(
            self.engine, lambda c: self._committed_fence(c, place), write=False
        )

    async def likers(
        self, item: Id, limit: int, after: Cursor | None, among: Sequence[Id] = ()
    ) -> Listed:
        return await transact_async(
            self.engine, lambda c: self._likers(c, item, limit, after, among), write=False
        )

    async def liked_by(
        self, user: Id, limit: int, after: Cursor | None, among: Sequence[Id] = ()
    ) -> Listed:
        return await transact_async(
            self.engine, lambda c: self._liked_by(c, user, limit, after, among), write=False
        )

    async def existing(self, items: Sequence[Id]) -> list[Id]:
        return await transact_async(self.engine, lambda c: self._existing(c, items), write=False)

    async def items(self, limit: int, after: Id | None) -> list[Id]:
        return await transact_async(
            self.engine, lambda c: self._page_of_items(c, limit, after), write=False
        )

    async def sample(self, count: int) -> list[Id]:
        return await transact_async(self.engine, lambda c: self._sample(c, count), write=False)

    async def inspect(
        self,
        place: ShardId,
        epoch: int,
        fence: int | None,
        item: Id,
        users: Sequence[Id],
        repair: bool,
    ) -> Inspected:
        return await transact_async(
            self.engine,
            lambda c: self._inspect(c, place, epoch, fence, item, users, repair),
            write=True,
        )

    async def remove_item(self, place: ShardId, item: Id) -> int:
        return await transact_async(
            self.engine, lambda c: self._remove_item(c, place, item), write=True
        )

    async def commit(
        self, place: ShardId, epoch: int, fence: int, batches: Sequence[ItemBatch]
    ) -> Committed:
        def work(connection: Connection, apart: bool = False) -> Committed:
            return self._commit(connection, place, epoch, fence, batches, apart)

        try:
            if statement := self._at_once:
                done = await autocommit_async(
                    self.engine,
                    lambda c: self._commit_at_once(c, statement, place, epoch, fence, batches),
                )
                if done is not None:
                    return done
            return await transact_async(self.engine, work, write=True)
        except DBAPIError as error:
            if not dialects.of_the_row(error):
                raise
            return await transact_async(self.engine, lambda c: work(c, apart=True), write=True)

    async def poison(
        self, place: ShardId, limit: int, pair: tuple[Id, Id] | None = None
    ) -> list[Poisoned]:
        return await transact_async(
            self.engine, lambda c: sql_poison.read(c, self, place.scope, limit, pair), write=False
        )

    async def forget_poison(self, place: ShardId, item: Id | None, user: Id | None) -> None:
        await transact_async(
            self.engine,
            lambda c: sql_poison.forget(c, self, place.scope, item, user),
            write=True,
        )
