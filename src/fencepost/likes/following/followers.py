"""The like caches of this process, the writes that concern each, and their ledgers."""

import asyncio
import logging
import os
import re
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache, cached_property, partial
from typing import Any, Final, cast

from sqlalchemy import Column, Connection, Engine, Table, TwoPhaseTransaction, event, select, text
from sqlalchemy.exc import NoReferenceError, SQLAlchemyError
from sqlalchemy.orm import Session

from fencepost._core.aio import run_to_end
from fencepost._core.port import run_sync
from fencepost._transactions import State, Step, Transaction
from fencepost._transactions.sqlalchemy import await_only, can_await, current, of_connection
from fencepost.likes.engine.assembly import LikeEngine
from fencepost.likes.following.moves import Moves, differences
from fencepost.likes.sql.mapping.ids import ids_in, rows_in
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.store import Id
from fencepost.sql.connections.engines import database_of

log = logging.getLogger("fencepost.likes")
Identity = tuple[Any, ...]
_IDENTITY: Final = {  # The server, and the table's place in it.
    "postgresql": "SELECT extract(epoch FROM pg_postmaster_start_time())::text, "
    "concat_ws(' ', current_database(), to_regclass(:table)::oid)",
    "mysql": "SELECT CONCAT_WS(' ', @@hostname, @@port, @@datadir), COALESCE(:schema, DATABASE())",
}
_lock: Final = threading.Lock()
_followers: list[Follower] = []  # It is replaced, because other threads iterate over it.

Like = tuple[Any, ...]  # A ``LikeTables.identity``.
is_own: Final = ContextVar("fencepost_following", default=False)
"""Whether the current statements are those of this package."""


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


def followers_of(sql: str) -> list[Follower]:
    """Return the followers that a write may concern, in whichever database."""
    return [each for each in _followers if each.search(sql) and not each.engine.client.closed]


def in_database(
    followers: Iterable[Follower], connection: Connection, *, deletes: bool
) -> list[Follower]:
    """Return one follower for each like cache whose tables a connection reaches."""
    found: dict[object, Follower] = {}
    identity = cache(partial(_identity, connection))
    for each in followers:
        # A process can have both APIs for one cache. Two followers would call its hook twice.
        is_usable = each.key not in found or each.engine.waits.is_async == can_await()
        if is_usable and each.has_database(connection, identity, deletes=deletes):
            found[each.key] = each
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
        self._given_address = None if bind is None else database_of(bind)
        self._is_own: dict[object, bool] = {}

    @cached_property
    def key(self) -> object:
        """A value that is equal for the same like cache of another client."""
        where = frozenset((column.name, str(value)) for column, value in self.tables.where.items())
        return self.name, self.tables.likes.name, where

    @cached_property
    def user(self) -> Column[Any] | None:
        """The id column of the users, if it is known."""
        return self.tables.user if self.given_user is None else self.given_user

    @cached_property
    def items(self) -> list[Column[Any]]:
        """The id columns of the items. Likes may refer to that of a subclass's own table."""
        with suppress(NoReferenceError):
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
        inserted = rf"\bINTO \S*{re.escape(tables.items.name)}\b"
        return re.compile(rf"(?s)\b({written})\b|\bDELETE\b.*\b({deleted})\b|{inserted}").search

    def has_database(
        self, connection: Connection, identity: Callable[[Table], Identity], *, deletes: bool
    ) -> bool:
        """Return whether a connection reaches the store's tables.

        Its address does not tell. A database has several, and tenants can differ in a ``search_path``.
        The store's own engine is trusted, unless the write ``deletes`` items or users. Taking those
        of another tenant for the store's would remove its likes.
        """
        engine, address, own = connection.engine, database_of(connection), database_of(self._sql)
        is_sqlite = _vendor(connection) == "sqlite"
        if engine.pool is self._sql.pool and (is_sqlite or address != own):
            return address == own  # Only their schemas can differ.
        if engine is self._sql and not deletes:
            return True
        if _vendor(connection) != _vendor(self._sql):
            return False
        if is_sqlite:
            paths = [(each.url.database or ":memory:") for each in (engine, self._sql)]
            files = {os.path.realpath(path.removeprefix("file:")) for path in paths}
            return address == self._given_address or (len(files) == 1 and ":memory:" not in paths)
        if can_await() or not self._sql.dialect.is_async:
            with suppress(SQLAlchemyError, OSError, self._sql.dialect.loaded_dbapi.Error):
                # Several servers can share an address. That of a creator() names no database.
                is_same = address == self._given_address or (address == own and engine.url.database)
                return self._is_at(identity(self.tables.likes), on_any_server=bool(is_same))
        return address == self._given_address or engine.url.database == self._sql.url.database

    def _is_at(self, identity: Identity, *, on_any_server: bool) -> bool:
        if (key := (identity, on_any_server)) not in self._is_own:
            pool = self._sql.pool.recreate()  # The caller may hold the last connection of the pool.
            try:
                with Connection(self._sql, pool.connect()) as connection:
                    own = _identity(connection, self.tables.likes)
            finally:
                pool.dispose()
            self._is_own[key] = own == identity or (on_any_server and own[1] == identity[1])
        return self._is_own[key]

    def update_cache(self, items: set[Id], users: set[Id], changed: set[Id] | None) -> None:
        """Apply deletions to Redis, and drop the ``changed`` items. None stands for every item."""
        engine = self.engine
        try:
            if engine.waits.is_async and not can_await():
                # The schemas could not be compared, so the items may have been another tenant's. A
                # flush drops the pending likes of those that are gone. SQLite would reuse their ids.
                gone = items if _vendor(self._sql) == "sqlite" else set()
                run_sync(engine.deletions.submit_without_store(gone, changed))
            elif engine.waits.is_async:
                await_only(run_to_end(self._submit(items, users, changed)))
            elif can_await():
                work = self._submit(items, users, changed)
                await_only(run_to_end(asyncio.to_thread(run_sync, work)))
            else:
                run_sync(self._submit(items, users, changed))
        except Exception:  # The caller of commit() might repeat a successful transaction.
            log.exception("likes %r: the cache was not updated after a commit", self.name)

    async def _submit(self, items: set[Id], users: set[Id], changed: set[Id] | None) -> None:
        io = self.engine.waits.io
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
            with suppress(ValueError):  # A generic table also has other models' ids.
                ids.add(kind(str(int(value) if is_whole else value)))
    return ids


def _vendor(bind: Any) -> str:
    return str(bind.dialect.name).replace("mariadb", "mysql")


def _identity(connection: Connection, table: Table) -> Identity:
    schema = connection.schema_for_object(table)
    quote = connection.dialect.identifier_preparer.quote
    names = {"schema": schema, "table": ".".join(map(quote, filter(None, (schema, table.name))))}
    return tuple(connection.execute(text(_IDENTITY[_vendor(connection)]), names).one())


# -- The rows that ON DELETE CASCADE removes together with another row.


class Cascades:
    """The chains of one-column foreign keys through which a deletion reaches the ``targets``.

    Attributes:
        children: The columns that refer to each column of a chain.
        columns: The targets, and the columns that a chain refers to.
    """

    def __init__(self, targets: Sequence[Column[Any]]) -> None:
        self.children: dict[Column[Any], list[Column[Any]]] = {}
        tables = list(dict.fromkeys(column.table for column in targets))
        for table in tables:  # The list grows, so this is a breadth-first search.
            for constraint in table.foreign_key_constraints:
                key, *others = constraint.elements
                if others or (constraint.ondelete or "").upper() != "CASCADE":
                    continue
                with suppress(NoReferenceError):
                    self.children.setdefault(key.column, []).append(key.parent)
                    if key.column.table not in tables:
                        tables.append(key.column.table)
        self.columns = dict.fromkeys([*targets, *self.children])

    def follow(
        self, connection: Connection, rows: Mapping[Column[Any], set[Any]]
    ) -> defaultdict[Column[Any], set[Any]]:
        """Lock the rows that depend on those with the given values, and return their ids by column."""
        found: defaultdict[Column[Any], set[Any]] = defaultdict(set)
        pending = [*rows.items()]
        while pending:
            parent, values = pending.pop()
            for child in self.children.get(parent, ()):
                columns = [each for each in child.table.c if each in self.columns]
                query = select(*columns).order_by(*columns).with_for_update()
                reached = rows_in(connection, query, child, [*values], exact=False)
                for index, column in enumerate(columns):
                    if new := {each[index] for each in reached} - found[column] - {None}:
                        found[column] |= new
                        pending.append((column, new))
        return found


# -- What one transaction has done to likes.
#
# The counts move only just before the commit, because the application may still write them itself.
# ``moves`` decides how far. Autocommit has neither a lock nor a last moment, so
# there the counts are the application's, apart from the likes of a user whom a session deletes. Those are
# subtracted at once, and added again if the application goes on to subtract them too.


def own_statements() -> AbstractContextManager[object]:
    """Keep the listener from following the statements of a block."""
    return is_own.set(True)


@dataclass(eq=False)
class Entry:
    """The effect of one statement. In a set of items, None stands for any.

    Attributes:
        step: Its place among the savepoints.
        items: The items that it has deleted.
        users: The users that it has deleted.
        changed: The other items whose like rows it may have changed.
        moves: Its effect on the counts, until that has been applied.
    """

    step: Step
    items: set[Id] = field(default_factory=set)
    users: set[Id] = field(default_factory=set)
    changed: set[Any] = field(default_factory=set)
    moves: Moves = field(default_factory=Moves)


class Account:
    """The entries of one like cache.

    Attributes:
        counted: The items whose counts the application has written. None stands for any.
        edited: Under autocommit, the items that earlier statements have dropped from the cache.
        first_read: The step at which each item's counts were first read or locked.
        taken: Under autocommit, what has been subtracted from each item's counts for deleted users.
    """

    def __init__(self) -> None:
        self.counted: set[Any] = set()
        self.edited: set[Any] = set()
        self.first_read: dict[Id, Step] = {}
        self.taken: dict[Id, list[int]] = {}
        self.entries: list[Entry] = []
        self.postponed: list[Callable[[], None]] = []
        self._deleted: defaultdict[tuple[int, Any], list[tuple[Like, Step]]] = defaultdict(list)
        self._claimed: dict[Like, Step] = {}

    def catch_up(self) -> None:
        """Do the work that could have waited for the commit."""
        postponed, self.postponed = self.postponed, []
        for work in postponed:
            work()

    def note_read(self, items: set[Id], step: Step) -> set[Id]:
        """Remember that a step reads counts, and return the items for which it is the first."""
        earlier = self.first_read
        new = {item for item in items if item not in earlier or earlier[item].is_undone}
        earlier |= dict.fromkeys(new, step)
        return new

    def note_deleted(self, likes: Iterable[Like], step: Step) -> None:
        """Remember deleted likes. The ORM deletes them before their item or user."""
        for like in likes:
            for position in (0, 1):
                self._deleted[position, like[position]].append((like, step))

    def claim(self, position: int, ids: Iterable[Id], step: Step) -> list[Like]:
        """Return the deleted likes of items (0) or users (1). One that loses both is returned once."""
        likes = []
        for each in ids:
            for like, deletion in self._deleted.get((position, each), ()):
                earlier = self._claimed.get(like)
                if not deletion.is_undone and (earlier is None or earlier.is_undone):
                    self._claimed[like] = step
                    likes.append(like)
        return sorted(likes, key=lambda like: like[:2])

    def move_counts(self, connection: Connection, tables: LikeTables, *, is_final: bool) -> None:
        """Add the entries' likes to each count that the application has not written itself."""
        self.catch_up()
        moves = Moves(counted=self.counted)
        for entry in self.live():
            moves.include(entry.moves)
            entry.moves = Moves()
        if is_final:
            self.counted, self.first_read = set(), {}
        deltas = moves.apply(connection, tables, is_final=is_final)
        for item, row in () if is_final else deltas.items():
            self.taken[item] = differences(self.taken.get(item, [0] * len(row)), row)

    def live(self) -> list[Entry]:
        """Return the entries that no savepoint has undone."""
        return [entry for entry in self.entries if not entry.step.is_undone]


class Ledger:
    """The accounts of one connection's transaction."""

    def __init__(self, transaction: Any) -> None:
        self._transaction = transaction
        self.accounts: defaultdict[Follower, Account] = defaultdict(Account)
        self.savepoints = Transaction()  # A session notes only those that it has made.
        self._may_have_committed = False
        self._awaited: set[Transaction] = set()
        self._isolation: str | None = None

    def can_lock_late(self, connection: Connection) -> bool:
        """Return whether items can stay unlocked until the commit. ``moves`` explains why."""
        if connection.dialect.name == "postgresql" and self._isolation is None:
            self._isolation = connection.scalar(text("SHOW transaction_isolation"))
        return self._isolation in ("read committed", "read uncommitted")

    def add(self, connection: Connection, follower: Follower) -> Entry:
        """Return a new entry, which takes effect with the commit."""
        if not self._awaited:
            has_two_phases = isinstance(connection.get_transaction(), TwoPhaseTransaction)
            names = ("prepare_twophase", "commit_twophase") if has_two_phases else ("commit",)
            for name in names:  # Adding a listener is slow, and each click needs its own.
                event.listen(connection, name, _before_commit)
        own = self._transaction
        # A session that has only joined the transaction may be a test's, whose connection never commits.
        for transaction in {own.writer(), own.owner or own} - self._awaited:
            self._awaited.add(transaction)
            is_guest = transaction is not own and own.owner is None
            if is_guest and (session := transaction.user()) is not None:
                event.listen(session, "after_commit", _after_guest_commit)
            transaction.after_end(partial(self._after_end, transaction))
        entry = Entry(self.savepoints.step())
        self.accounts[follower].entries.append(entry)
        return entry

    def move_counts(self, connection: Connection, *, is_final: bool = True) -> None:
        """Move the counts of all accounts. Unless this ``is_final``, the application may go on."""
        self._may_have_committed = True
        with own_statements():
            for follower, account in sorted(self.accounts.items(), key=lambda each: each[0].name):
                account.move_counts(connection, follower.tables, is_final=is_final)

    def forget_entries(self) -> None:
        """Keep only what the next statements need, after autocommit has applied the entries."""
        for account in self.accounts.values():
            account.edited.update(*(entry.changed for entry in account.entries))
            account.entries = []

    def update_caches(self, *, committed: bool) -> None:
        """Update Redis. Unless the rows are certainly gone, their pending likes must stay."""
        for follower, account in self.accounts.items():
            entries = account.live()
            items = {item for entry in entries for item in entry.items if committed}
            users = {user for entry in entries for user in entry.users if committed}
            for entry in entries:  # Before another call, a new row may take a deleted one's id.
                entry.changed |= entry.items
                entry.items, entry.users = set(), set()
            changed = {item for entry in entries for item in entry.changed}
            if changed or users:
                follower.update_cache(items, users, None if None in changed else changed)

    def _after_end(self, transaction: Transaction) -> None:
        is_own.set(False)  # This runs in a copy of the context that made the first entry.
        committed = transaction.state is State.COMMITTED
        if committed or self._may_have_committed:  # Its reply may have been lost.
            self.update_caches(committed=committed)


def ledger_of(connection: Connection) -> Ledger:
    """Return the ledger of a connection's transaction."""
    transaction = of_connection(connection)
    return Ledger(Transaction()) if transaction is None else transaction.attached(Ledger)


def lock_items(connection: Connection, tables: LikeTables, items: Iterable[Id]) -> dict[Id, Any]:
    """Keep flushes away from the items that exist, and return their counts."""
    if tables.counts is not None:
        return dict(tables.counts.read(connection, [*items]))
    query = select(tables.item).order_by(tables.item).with_for_update(key_share=True)
    return dict.fromkeys(ids_in(connection, query, tables.item, sorted(items)))


def _after_guest_commit(session: Session) -> None:
    if (record := current(session)) and not session.in_nested_transaction():
        for joined in record.connections:
            connection = joined.user()
            if connection and joined.is_open and joined.owner is None and not joined.is_real:
                ledger_of(connection).move_counts(connection)


def _before_commit(connection: Connection, *_: object) -> None:
    try:
        ledger_of(connection).move_counts(connection)
    except BaseException:
        # After an error in commit(), SQLAlchemy assumes that the database has rolled back.
        with suppress(Exception):
            connection.connection.rollback()
        raise
