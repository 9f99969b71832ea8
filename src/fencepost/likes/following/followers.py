"""The like caches of this process, and the tables and databases whose writes concern each."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import threading
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any, Final, cast

from sqlalchemy import Column, Connection, Engine, Table, text
from sqlalchemy.exc import NoReferenceError, SQLAlchemyError

from fencepost._core.aio import run_to_end
from fencepost._core.port import Port, run_sync
from fencepost._transactions.sqlalchemy import await_only, can_await
from fencepost.likes.engine.assembly import LikeEngine
from fencepost.likes.sql.mapping.cascades import Cascades
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.store import Id
from fencepost.sql.connections.engines import database_of

log = logging.getLogger("fencepost.likes")
_IDENTITY: Final = {
    "postgresql": "SELECT current_database()::text, extract(epoch FROM pg_postmaster_start_time())"
    "::text, to_regclass(:table)::oid::text",
    "mysql": "SELECT @@hostname, @@port, @@datadir, COALESCE(:schema, DATABASE())",
}
_lock: Final = threading.Lock()
_followers: list[Follower] = []  # It is replaced, because other threads iterate over it.


def follow(engine: LikeEngine, user: Column[Any] | None = None, bind: Any = None) -> None:
    """Follow the tables of a like cache, in place of its client's earlier one of that name."""
    global _followers
    with _lock:
        others = []
        for each in _followers:
            if each.engine.client is engine.client and each.name == engine.shards.name:
                user = each.given_user if user is None else user
            elif not each.engine.client.closed:
                others.append(each)
        _followers = [*others, Follower(engine, user, bind)]


def followers_of(sql: str, connection: Connection) -> list[Follower]:
    """Return one follower for each like cache that a write may concern in that database."""
    found: dict[str, Follower] = {}
    for each in _followers:
        if each.search(sql) and not each.engine.client.closed:
            # A process can have both APIs for one cache. Two followers would move each count twice.
            is_usable = each.name not in found or each.engine.waits.is_async == can_await()
            if is_usable and each.has_database(connection):
                found[each.name] = each
    return [*found.values()]


class Follower:
    """One like cache on an SQL store. ``bind`` is another engine for the store's database."""

    def __init__(self, engine: LikeEngine, user: Column[Any] | None, bind: Any) -> None:
        self.engine = engine
        self.name = engine.shards.name
        self.given_user = user
        self._store = store = cast("Any", engine.shards.store)
        self.tables = cast("LikeTables", engine.shards.adapter.tables)
        self._sql: Engine = getattr(store.engine, "sync_engine", None) or store.engine
        self._is_own = {} if bind is None else {database_of(bind): True}

    @cached_property
    def user(self) -> Column[Any] | None:
        """The id column of the users, if it is known."""
        return self.tables.user if self.given_user is None else self.given_user

    @cached_property
    def items(self) -> list[Column[Any]]:
        """The id columns of the items. Likes may refer to that of a subclass's own table."""
        with contextlib.suppress(NoReferenceError):
            return [self.tables.item, *(key.column for key in self.tables.like_item.foreign_keys)]
        return [self.tables.item]

    @cached_property
    def cascades(self) -> Cascades:
        """The foreign keys through which the database deletes items and users."""
        return Cascades([each for each in (*self.items, self.user) if each is not None])

    @cached_property
    def search(self) -> Callable[[str], object]:
        """A quick test that the text of every write to the likes or their counts passes."""
        tables = self.tables
        names = [tables.likes, *(tables.counts.columns if tables.counts else ())]
        written = "|".join(re.escape(each.name) for each in names)
        deleted = "|".join(re.escape(each.table.name) for each in self.cascades.columns)
        return re.compile(rf"(?s)\b({written})\b|\bDELETE\b.*\b({deleted})\b").search

    def has_database(self, connection: Connection) -> bool:
        """Return whether a connection reaches the store's tables, whatever its address is."""
        address, own = database_of(connection), database_of(self._sql)
        if connection.engine.pool is self._sql.pool:
            return address == own  # Only their schemas can differ.
        if connection.engine.url.database in (None, "", ":memory:") and own == address:
            return connection.dialect.name != "sqlite"
        if address != own and address not in self._is_own:
            try:
                self._is_own[address] = self._compare(connection)
            except (SQLAlchemyError, OSError):  # As if the store's engine is async, and this not.
                return connection.engine.url.database == self._sql.url.database
        return address == own or self._is_own[address]

    def _compare(self, connection: Connection) -> bool:
        """Ask both databases who they are."""
        if _vendor(connection) != _vendor(self._sql):
            return False
        if _vendor(connection) == "sqlite":
            paths = (each.url.database or "" for each in (connection.engine, self._sql))
            return len({os.path.realpath(path.removeprefix("file:")) for path in paths}) == 1
        if self._sql.dialect.is_async and not can_await():
            raise OSError("the store's engine needs an event loop")
        with self._sql.connect() as own:
            return _identity(own, self.tables.likes) == _identity(connection, self.tables.likes)

    def update_cache(self, items: set[Id], users: set[Id], changed: set[Id] | None) -> None:
        """Apply deletions to Redis, and drop the ``changed`` items. None stands for every item."""
        engine = self.engine
        try:
            if engine.waits.is_async and not can_await():
                run_sync(engine.deletions.submit_without_store(items, changed))
            elif engine.waits.is_async:
                await_only(run_to_end(self._submit(engine.waits.io, items, users, changed)))
            elif can_await():
                work = self._submit(engine.waits.io, items, users, changed)
                await_only(run_to_end(asyncio.to_thread(run_sync, work)))
            else:
                run_sync(self._submit(engine.waits.io, items, users, changed))
        except Exception:  # The caller of commit() might repeat a successful transaction.
            log.exception("likes %r: the cache was not updated after a commit", self.name)

    async def _submit(
        self, io: Port, items: set[Id], users: set[Id], changed: set[Id] | None
    ) -> None:
        await self.engine.deletions.submit(items, users, changed or set())
        if changed is None:
            await self.engine.shards.invalidate_all(io)
        # A flusher may have saved a like since the commit, if no foreign key has stopped it.
        if self.tables.user is None or self.tables.dialect.name == "sqlite":
            for user in users:
                if (await io.call(self._store.liked_by, user, 1, None)).rows:
                    await self.engine.maintenance.forget_user(user)


def as_ids(values: Iterable[Any], kind: type[Any]) -> set[Id]:
    """Convert the values of a column to ids. One may be the text of a URL."""
    ids: set[Id] = set()
    for value in values:
        is_whole = isinstance(value, float) and value.is_integer()
        if value is not None:
            with contextlib.suppress(ValueError):  # A generic table also has other models' ids.
                ids.add(kind(str(int(value) if is_whole else value)))
    return ids


def _vendor(bind: Any) -> str:
    return str(bind.dialect.name).replace("mariadb", "mysql")


def _identity(connection: Connection, table: Table) -> tuple[Any, ...]:
    schema = connection.schema_for_object(table)
    quote = connection.dialect.identifier_preparer.quote
    names = {"schema": schema, "table": ".".join(map(quote, filter(None, (schema, table.name))))}
    return tuple(connection.execute(text(_IDENTITY[_vendor(connection)]), names).one())
