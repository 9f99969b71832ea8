"""Finds out what one statement does to the likes of one like cache.

The work is done by generators that pause twice. Like caches can share a table, so all of them read
before the first pause, and only then delete rows. The statement runs during the second pause.
"""

import contextlib
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property, partial
from typing import Any, Final

import sqlalchemy as sa

from fencepost._core import sql_limits
from fencepost._core.iterables import batches
from fencepost._libraries.sqlalchemy import events
from fencepost._transactions.sqlalchemy import autocommits
from fencepost.likes.following import followers
from fencepost.likes.following.followers import Account, Entry, Follower, Like, as_ids, lock_items
from fencepost.likes.following.moves import differences, read_surplus
from fencepost.likes.following.statements import UNKNOWN, Write, is_incomplete, writes_in
from fencepost.likes.sql.mapping.counts import Counts
from fencepost.likes.sql.mapping.ids import equals, has_value, ids_in, longest_list, rows_in
from fencepost.likes.sql.reading.kinds import likes_by_kind
from fencepost.likes.sql.writing.removals import Rows, lock_beside_edits
from fencepost.likes.sql.writing.rows import call_hook
from fencepost.likes.store import Id
from fencepost.sql.dialects import is_mysql

_MAX_PROBES: Final = 10_000  # Beyond this many pairs, counting all likes of the items is cheaper.
Stages = Iterator[None]

_may_matter: Final = re.compile(
    r"(?:\s|/\*.*?\*/|--[^\n]*\n)*(?:INSERT|UPDATE|DELETE|WITH|SAVEPOINT|ROLLBACK)", re.I | re.S
).match
_is_savepoint: Final = re.compile("SAVEPOINT|ROLLBACK").match


def plan(follower: Follower, writes: Iterable[Write]) -> list[Callable[[], Stages]]:
    """Return the work for a statement. Each part pauses after its reads, and before the statement."""
    tables = follower.tables
    work: list[Callable[[], Stages]] = []
    for write in writes:
        if write.is_on(tables.likes):
            work.append(_Work(follower, write).edit)
        if keys := deleted_keys(follower, write):
            work.append(partial(_Work(follower, write).deletion, keys))
        elif tables.counts is not None and _writes_counts(follower, write):
            work.append(partial(_Work(follower, write).count, tables.counts))
        if isinstance(write.statement, sa.Insert) and write.is_on(tables.items):
            account = followers.ledger_of(write.connection).accounts.get(follower)
            if account and account.postponed and not write.named(tables.item.name):
                work.append(_Work(follower, write).new_item)
    return work


def deleted_keys(follower: Follower, write: Write) -> list[sa.Column[Any]]:
    """Return the id columns of the items, the users or their parents that a write deletes."""
    columns = follower.cascades.columns if isinstance(write.statement, sa.Delete) else ()
    return [each for each in columns if write.is_on(each.table)]


def _writes_counts(follower: Follower, write: Write) -> bool:
    """Return whether the application sets a count. A new item with the count 0 has none yet."""
    tables = follower.tables
    columns = tables.counts.columns if tables.counts else []
    if isinstance(write.statement, sa.Update):
        return write.is_on(tables.items) and write.assigns(columns)
    names = "|".join(re.escape(column.name) for column in columns)
    target = rf"(\bSET|\bUPDATE|,)\s*[^\s=(]*\b({names})\W?\s*="  # Not a comparison after WHERE.
    assignment = rf"(?is)\b{re.escape(tables.items.name)}\b.*{target}"
    if write.is_on(tables.items):
        values = [value for column in columns for value in write.named(column.name)]
        if any(value and value is not UNKNOWN for value in values):
            return True
    return bool(re.search(assignment, write.sql))  # An upsert, or SQL text.


class _Work:
    """The reads and writes around one statement."""

    def __init__(self, follower: Follower, write: Write) -> None:
        self._follower = follower
        self._tables = follower.tables
        self._write = write
        self._connection = write.connection
        self._ledger = followers.ledger_of(write.connection)

    @cached_property
    def _account(self) -> Account:
        return self._ledger.accounts[self._follower]

    def count(self, counts: Counts) -> Stages:
        """Follow a write of counts, which the ledger must then leave alone, or has made already."""
        tables, write = self._tables, self._write
        items = write.named(tables.item.name) or [UNKNOWN]
        if is_incomplete(items) and getattr(write.statement, "whereclause", None) is not None:
            (items,) = write.queried([tables.item.name])
        entry = self._ledger.add(self._connection, self._follower)
        counted: set[Any] = {None} if is_incomplete(items) else self._items(items)
        entry.moves.counted = counted
        edited = self._account.edited  # A page may have loaded their counts since.
        entry.changed = (edited if None in counted else edited & counted) - {None}
        taken = self._account.taken
        before = lock_items(self._connection, tables, taken.keys() & entry.changed)
        yield
        yield
        for item, numbers in lock_items(self._connection, tables, before).items():
            fall = differences(before[item], numbers)
            if all(min(0, n) <= by <= max(0, n) for by, n in zip(fall, taken[item], strict=True)):
                counts.add(self._connection, {item: fall})
                taken[item] = differences(taken[item], fall)

    def new_item(self) -> Stages:
        """Follow an insert without an id, for which SQLite can choose that of a deleted item."""
        self._account.catch_up()
        yield

    def edit(self) -> Stages:
        """Follow a write of like rows, by comparing them before and after it."""
        tables, write = self._tables, self._write
        reads_all = any(isinstance(value, sa.ClauseElement) for value in tables.where.values())
        is_update = isinstance(write.statement, sa.Update)
        if is_update and not reads_all and not write.assigns([*tables.written, *tables.where]):
            return  # No page shows its columns.
        entry = self._ledger.add(self._connection, self._follower)
        moves_counts = tables.counts is not None and not tables.keep_totals
        names = [tables.like_item.name, tables.like_user.name]
        found = [write.named(name) for name in names]
        # The likes may be those of an item or a user that the transaction deletes next.
        is_delete = isinstance(write.statement, sa.Delete)
        may_be_claimed = (
            is_delete
            and bool(tables.on_flush or tables.keep_totals)
            and (write.is_flush or not all(map(is_incomplete, found)))
        )
        compares = moves_counts or may_be_claimed
        if compares or is_incomplete(found[0]):
            self._lock_database()
        if autocommits(self._connection):  # The application's next statement may move the count.
            moves_counts = False
            compares = may_be_claimed = compares and is_delete and write.is_flush
        is_known = not any(map(is_incomplete, found if compares else found[:1]))
        locks = compares and not self._ledger.can_lock_late(self._connection)
        if locks and not is_known:
            # A flush locks items before likes, and may add some meanwhile.
            self._lock(entry, self._items(write.queried(names[:1], lock=False)[0]))
        if not is_known:
            found = write.queried(names if compares else names[:1])
        items = self._items(found[0])
        entry.changed = items | ({None} if is_incomplete(found[0]) else set())
        for item in items:  # The next write of its count may be for this edit.
            self._account.taken.pop(item, None)
        if not compares:
            return
        counts = tables.counts if moves_counts and not locks else None
        if locks:
            self._lock(entry, items)
        stored = self._read_counts(entry, counts, items) if counts else {}
        users = None if is_incomplete(found[1]) else found[1]
        read = partial(self._numbers, items, users)
        if may_be_claimed:
            read = partial(self._likes, items, users, self._deleted_pairs(names, found))
        before = read()
        yield
        yield
        after = read()
        if may_be_claimed:
            gone = (like for like in before - after if like[1] is not None)
            self._account.note_deleted(gone, entry.step)
        if moves_counts:
            entry.moves.added = [*(after - before).elements()]
            entry.moves.removed = [*(before - after).elements()]
            entry.moves.edited = items
        if counts:
            now = counts.read(self._connection, stored, lock=False)
            entry.moves.raced = {item for item in now if now[item] != stored[item]}
            if write.context.cursor.rowcount != len(entry.moves.added) + len(entry.moves.removed):
                entry.moves.inexact = items

    def _read_counts(self, entry: Entry, counts: Counts, items: set[Id]) -> dict[Id, Any]:
        """Return the counts of items without a lock. The first read of each notes its surplus."""
        new = self._account.note_read(items, entry.step)
        entry.moves.before, entry.moves.surplus = read_surplus(
            self._connection, self._tables, counts, new
        )
        return {**entry.moves.before, **counts.read(self._connection, items - new, lock=False)}

    def _deleted_pairs(self, names: list[str], found: list[list[Any]]) -> list[Any] | None:
        """Return the (item, user) of each row that a DELETE can reach, if it names many of both."""
        if any(len({*values}) < 2 or is_incomplete(values) for values in found):
            return None
        if not 1 < self._write.executions == len(found[0]) == len(found[1]):
            found = self._write.queried(names)
        if any(map(is_incomplete, found)) or self._write.is_nested or None in found[1]:
            return None
        user_kind = self._tables.user_ids.kind
        return [
            (item, user)
            for given_item, given_user in zip(*found, strict=True)
            for item in self._items([given_item])
            for user in as_ids([given_user], user_kind)
        ]

    def deletion(self, keys: list[sa.Column[Any]]) -> Stages:
        """Follow a deletion of items or users, or of rows from which the database cascades to them."""
        tables, write, user = self._tables, self._write, self._follower.user
        entry = self._ledger.add(self._connection, self._follower)
        self._lock_database()
        values = [write.named(key.name) for key in keys]
        if not write.is_flush or any(map(is_incomplete, values)):
            values = write.queried([key.name for key in keys])
        if any(map(is_incomplete, values)):
            entry.changed.add(None)
            return
        direct = {key: set(each) - {None} for key, each in zip(keys, values, strict=True)}
        own_items = self._items(v for key in self._follower.items for v in direct.get(key, ()))
        own_users = set() if user is None else direct.get(user, set())
        if tables.dialect.name == "postgresql" and not autocommits(self._connection):
            lock = partial(self._lock_items_of, direct, own_items, own_users)
            lock_beside_edits(self._connection, lock)
        reached = self._follower.cascades.follow(self._connection, direct)
        items = own_items | reached[tables.item]
        users = set() if user is None else own_users | reached[user]
        if users:  # The hook may read each item that it is given.
            self._account.catch_up()
        # A flush locks items before it checks their users. The same order avoids a deadlock.
        self._lock(entry, items | {like[0] for like in self._likes_of(users, lock=False)})
        self._existing(user, users)
        liked = self._likes_of(users)
        self._lock(entry, {like[0] for like in liked})
        entry.changed |= {like[0] for like in liked}
        reported = self._likes(own_items, None) if tables.on_flush and write.is_flush else ()
        yield
        # Only a flush is certain to delete the rows that it names. Their likes must not block it.
        if write.is_flush:
            gone_likes = (like for like in reported if like[1] is not None)
            self._account.note_deleted(gone_likes, entry.step)
            call_hook(self._connection, tables, [], self._remove_items(entry, own_items))
            self._remove_users(entry, own_users, liked)
            entry.moves.replaced |= own_items
            items, users = items - own_items, users - own_users
        yield
        # A row can survive, as when a trigger moves it or the database ignores the foreign key.
        gone = items - self._existing(tables.item, items)
        self._remove_users(entry, users - self._existing(user, users), liked, without=gone)
        entry.changed |= gone
        entry.moves.replaced |= gone
        if gone:  # An import may insert them again.
            self._account.postponed.append(partial(self._remove_missing, entry, gone))

    def _lock_items_of(
        self, direct: dict[sa.Column[Any], set[Any]], own_items: set[Id], own_users: set[Any]
    ) -> list[Rows]:
        """Lock the items of a deletion, and return the other rows that it needs."""
        tables, connection, user = self._tables, self._connection, self._follower.user
        reached = self._follower.cascades.follow(connection, direct)
        users = set() if user is None else own_users | reached[user]
        self._existing(tables.item, own_items)  # This waits for open inserts of likes.
        lock_items(connection, tables, {like[0] for like in self._likes_of(users)})
        return [
            (tables.like_item, own_items | reached[tables.item], tables.is_like),
            (user, users, sa.true()),
            (tables.like_user, as_ids(users, tables.user_ids.kind), tables.is_like),
        ]

    def _remove_missing(self, entry: Entry, items: set[Id]) -> None:
        if not entry.step.is_undone:
            self._remove_items(entry, items - self._existing(self._tables.item, items))

    def _remove_items(self, entry: Entry, items: set[Id]) -> list[Like]:
        entry.items |= items
        self._delete_likes(self._tables.like_item, items)
        return self._account.claim(0, items, entry.step)

    def _remove_users(
        self, entry: Entry, ids: set[Any], liked: list[Like], without: Iterable[Id] = ()
    ) -> None:
        tables = self._tables
        users = as_ids(ids, tables.user_ids.kind)
        entry.users |= users
        rules = {(key.ondelete or "").upper() for key in tables.declared_user.foreign_keys}
        removed: list[Like] = []
        if "SET NULL" not in rules:
            self._delete_likes(tables.like_user, users)
            removed = [like for like in liked if like[1] in users]
            self._account.note_deleted(removed, entry.step)
        claimed = self._account.claim(1, users, entry.step)
        if not autocommits(self._connection):
            # With keep_totals, an earlier deletion has not moved the counts, because it may have pruned.
            entry.moves.removed += claimed if tables.keep_totals else removed
        elif claimed and self._write.is_flush:  # They stay deleted even if the statement fails.
            entry.changed |= (items := {like[0] for like in claimed})
            self._lock(entry, items)
            entry.moves.removed += claimed
            self._ledger.move_counts(self._connection, is_final=False)
        gone = {*without}
        call_hook(self._connection, tables, [], [like for like in claimed if like[0] not in gone])

    def _delete_likes(self, column: sa.Column[Any], ids: set[Id]) -> None:
        """Delete likes, and the rows that ``on_unlike`` has marked."""
        tables, connection = self._tables, self._connection
        conditions = [
            has_value(tables.dialect, each, value)
            for each, value in tables.where.items()
            if each not in tables.on_unlike
        ]
        for batch in batches(ids, 100):
            of_batch = sa.or_(*(equals(connection, column, each) for each in batch))
            connection.execute(sa.delete(tables.likes).where(of_batch, *conditions))

    def _numbers(self, items: set[Id], users: list[Any] | None) -> Counter[Like]:
        """Count the likes of items in SQL, at least those by ``users``. The keys have no user."""
        tables, connection = self._tables, self._connection
        query = likes_by_kind(tables)
        if users is not None and len({*users}) * len(items) <= _MAX_PROBES:
            query = query.where(sa.or_(sa.false(), *self._by_users(users)))
        # On MySQL, two inserts would deadlock over the gap that each has locked.
        if is_mysql(tables.dialect) and not self._write.only_inserts:
            query = query.with_for_update()
        rows = rows_in(connection, query, tables.like_item, [*items], size=longest_list(connection))
        kind = tables.item_ids.kind
        return Counter({(kind(str(item)), None, *of_kind): n for item, *of_kind, n in rows})

    def _by_users(self, users: list[Any]) -> list[Any]:
        """Return conditions that together select the likes of the users."""
        column = self._tables.like_user
        ids = as_ids(users, self._tables.user_ids.kind)
        conditions = [column.in_(part) for part in batches(ids, longest_list(self._connection))]
        return conditions + [column.is_(None)] * (None in users)

    def _likes(
        self, items: set[Id], users: list[Any] | None, pairs: list[Any] | None = None
    ) -> Counter[Like]:
        """Lock and return the likes of items by ``users``, or only ``pairs``. Duplicates count once."""
        tables = self._tables
        query = self._query(*tables.identity, lock=False).with_for_update()
        searches = [(query, [*items])]
        if pairs is not None:
            key = sa.tuple_(tables.like_item, tables.like_user)
            searches = [
                (query.where(key.in_(part)), [*{item for item, _ in part}])
                for part in batches(pairs, 300)
            ]
        elif users is not None:
            searches = [(query.where(each), [*items]) for each in self._by_users(users)]
        likes = Counter[Like]()
        for search, ids in searches:
            rows = rows_in(
                self._connection, search, tables.like_item, ids, size=longest_list(self._connection)
            )
            for item, user, *kind in rows:
                like = tables.item_ids.kind(str(item)), user, *kind
                likes[like] = likes[like] + 1 if user is None else 1
        return likes

    def _likes_of(self, users: set[Any], *, lock: bool = True) -> list[Like]:
        tables = self._tables
        query = self._query(tables.like_user, tables.like_item, *tables.identity[2:], lock=lock)
        ids = [*as_ids(users, tables.user_ids.kind)]
        rows = rows_in(self._connection, query, tables.like_user, ids)
        return [*{(key, user, *kind) for user, item, *kind in rows for key in self._items([item])}]

    def _query(self, *columns: Any, lock: bool) -> Any:
        """Select likes. On MySQL, only a locking read sees the rows that a write will find."""
        query = sa.select(*columns).where(self._tables.is_like)
        return query.with_for_update() if lock and is_mysql(self._tables.dialect) else query

    def _items(self, values: Iterable[Any]) -> set[Id]:
        known = (value for value in values if value is not UNKNOWN)
        return as_ids(known, self._tables.item_ids.kind)

    def _existing(self, column: sa.Column[Any] | None, ids: set[Any]) -> set[Id]:
        """Lock rows in the order of their ids, and return the ids that exist."""
        if column is None:
            return set()
        query = sa.select(column).order_by(column).with_for_update()
        return {*ids_in(self._connection, query, column, sorted(ids))}

    def _lock(self, entry: Entry, items: set[Id]) -> None:
        self._account.note_read(items, entry.step)
        entry.moves.before |= lock_items(
            self._connection, self._tables, items - entry.moves.before.keys()
        )

    def _lock_database(self) -> None:
        if self._connection.dialect.name == "sqlite":  # Only a write takes its lock.
            self._connection.execute(sa.delete(self._tables.likes).where(sa.false()))


# -- The listener, for which any other statement costs one match of its text.


def _before_statement(context: Any, sql: str) -> None:
    if _may_matter(sql):
        _examine(context, sql)


def _examine(context: Any, sql: str) -> None:
    connection = context.root_connection
    if _is_fenceposts(connection):
        return
    if _is_savepoint(sql):
        followers.ledger_of(connection).savepoints.record_statement(context.statement)
    # A statement can run in several batches.
    elif "post_exec" not in vars(context) and (candidates := followers.followers_of(sql)):
        found = writes_in(context)
        plans = {each: work for each in candidates if (work := plan(each, found))}
        if not plans or _is_migrating(connection):
            return
        with followers.own_statements():
            deletes = any(deleted_keys(each, write) for each in plans for write in found)
            reached = followers.in_database(plans, connection, deletes=deletes)
            parts = [start() for each in reached for start in plans[each]]
            _advance(parts)
            _advance(parts)
        # No event follows the last batch.
        context.post_exec = partial(_after_statement, context, context.post_exec, parts)


def _after_statement(context: Any, finish: Callable[[], None], parts: list[Stages]) -> None:
    context.post_exec = None  # It refers to the context.
    finish()
    connection = context.root_connection
    with followers.own_statements():
        _advance(parts)
    if parts and autocommits(connection):
        ledger = followers.ledger_of(connection)
        ledger.move_counts(connection, is_final=False)
        ledger.update_caches(committed=True)
        # SQLite commits only when the last row of RETURNING has been fetched.
        if not (connection.dialect.name == "sqlite" and context.cursor.description):
            ledger.forget_entries()


def _advance(parts: list[Stages]) -> None:
    for part in parts:
        next(part, None)


def _is_migrating(connection: sa.Connection) -> bool:
    """Return whether Alembic runs a migration, whose tables need not be those of the store yet."""
    with contextlib.suppress(KeyError, NameError, AttributeError):  # There is none.
        return sys.modules["alembic.op"].get_bind() is connection
    return False


def _is_fenceposts(connection: sa.Connection) -> bool:
    """Return whether fencepost or a hook has written the statement."""
    block = sql_limits.watched()
    is_in_hook = "commit" in vars(connection)  # A flush of likes replaces this method for its hook.
    return (
        followers.is_own.get()
        or is_in_hook
        or bool(block and block.active and not block.by_application)
    )


events.before_statement(_before_statement)
