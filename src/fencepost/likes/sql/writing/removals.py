"""Removes the likes of items and users in the transaction that deletes them.

In the application's transaction, this takes two steps, because an ORM deletes the like rows that it
knows, and fails if they are gone. The first step locks and reads. The second runs after the ORM's own
cascades, and deletes the rest.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from sqlalchemy import Column, Connection, delete, false, or_, select

from fencepost._core.iterables import batches
from fencepost.likes.sql.mapping.lookup import equals, has_value, ids_in, rows_in
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.writing.rows import call_hook
from fencepost.likes.store import Id
from fencepost.sql.user_code import allowance

_Like = tuple[Any, ...]  # A ``LikeTables.identity``.


class Removal:
    """The items and users that one flush of a session deletes.

    Attributes:
        items: The items that were removed.
        users: The users that were removed.
        changed: The items that the locked users like.
        batched: The classes whose deleted objects were removed together. Only orphans can follow.
    """

    def __init__(self, tables: LikeTables, user: Column[Any] | None) -> None:
        self.items: set[Id] = set()
        self.users: set[Id] = set()
        self.changed: set[Id] = set()
        self.batched: set[type] = set()
        self._tables = tables
        self._user = user
        self._unreported: set[_Like] = set()
        self._likes_of_item: defaultdict[Id, list[_Like]] = defaultdict(list)
        self._likes_of_user: defaultdict[Id, list[_Like]] = defaultdict(list)
        self._locked_items: set[Id] = set()
        self._locked_users: set[Id] = set()
        self._dependent_items: set[Id] = set()
        self._dependent_users: set[Id] = set()

    def lock(self, connection: Connection, items: set[Id], users: set[Id]) -> None:
        """Keep flushers from changing the likes of these rows until the commit, and read them."""
        tables = self._tables
        items = items - self._locked_items
        users = users - self._locked_users
        if not items and not users:
            return
        if connection.dialect.name == "sqlite":  # Only a write takes its lock.
            connection.execute(delete(tables.likes).where(false()))
        by_user = select(tables.like_user, tables.like_item, *tables.identity[2:]).where(
            tables.is_like, tables.like_item.is_not(None)
        )
        likers = [*self.as_likers(users)]
        liked = rows_in(connection, by_user, tables.like_user, likers)
        # A flusher locks items before it checks their users. The same order avoids a deadlock.
        _lock_rows(connection, tables.item, items | {self._item_id(item) for _, item, *_ in liked})
        if self._user is not None:
            _lock_rows(connection, self._user, users)
        locked = rows_in(connection, by_user.with_for_update(), tables.like_user, likers)
        for user, item, *kind in locked:
            self._remember((self._item_id(item), user, *kind))
            self.changed.add(self._item_id(item))
        if tables.on_flush is not None:
            by_item = select(*tables.identity).where(tables.is_like, tables.like_user.is_not(None))
            rows = rows_in(connection, by_item.with_for_update(), tables.like_item, [*items])
            for item, *rest in rows:
                self._remember((self._item_id(item), *rest))
        self._locked_items |= items
        self._locked_users |= users

    def remove_items(self, connection: Connection, items: set[Id]) -> None:
        """Delete the likes of locked items, and report them to the hook."""
        items = items - self.items
        self.items |= items
        self._delete_likes(connection, self._tables.like_item, items)
        self._report(connection, self._pop_likes(self._likes_of_item, items))

    def remove_users(self, connection: Connection, users: set[Id], *, keep_likes: bool) -> None:
        """Delete the likes of locked users, lower the counts, and report them to the hook."""
        tables = self._tables
        users = self.as_likers(users) - self.users
        self.users |= users
        if keep_likes:
            return
        self._delete_likes(connection, tables.like_user, users)
        removed = self._pop_likes(self._likes_of_user, users)
        lost = tables.deltas([], removed)
        if tables.counts is not None and (existing := _lock_rows(connection, tables.item, lost)):
            tables.counts.add(connection, {item: lost[item] for item in existing})
        self._report(connection, removed)

    def expect_cascade(self, connection: Connection, items: set[Id], users: set[Id]) -> None:
        """Note the rows that the database is about to delete, and read what their users like."""
        self.lock(connection, set(), users)
        self._dependent_items |= items
        self._dependent_users |= users

    def finish_cascade(self, connection: Connection, *, keep_likes: bool) -> None:
        """Remove the likes of the expected rows that are gone.

        A row can survive, because a trigger has moved it or the database ignores the foreign key.
        """
        tables = self._tables
        items = _missing(connection, tables.item, self._dependent_items - self.items)
        if items:
            self.items |= items
            self._delete_likes(connection, tables.like_item, items)
            # A hook may read the row of each item that it is given.
            self._pop_likes(self._likes_of_item, items)
        if self._user is not None and self._dependent_users:
            users = _missing(connection, self._user, self._dependent_users)
            self.remove_users(connection, users, keep_likes=keep_likes)
        self._dependent_items.clear()
        self._dependent_users.clear()

    def as_likers(self, users: set[Id]) -> set[Id]:
        """Convert the ids of users to the type of the like table's column, which may be text."""
        return {self._tables.user_ids.kind(str(user)) for user in users}

    def _delete_likes(self, connection: Connection, column: Column[Any], ids: set[Id]) -> None:
        """Delete likes, and the rows that ``on_unlike`` has marked."""
        tables = self._tables
        conditions = [
            has_value(tables.dialect, each, value)
            for each, value in tables.where.items()
            if each not in tables.on_unlike
        ]
        for batch in batches(ids, 100):
            of_batch = or_(*(equals(connection, column, each) for each in batch))
            connection.execute(delete(tables.likes).where(of_batch, *conditions))

    def _remember(self, like: _Like) -> None:
        self._unreported.add(like)
        self._likes_of_item[like[0]].append(like)
        self._likes_of_user[like[1]].append(like)

    def _pop_likes(self, index: dict[Id, list[_Like]], ids: set[Id]) -> set[_Like]:
        """Return the likes of items or users. One that loses both is returned only once."""
        likes = {like for each in ids for like in index.pop(each, ()) if like in self._unreported}
        self._unreported -= likes
        return likes

    def _report(self, connection: Connection, removed: set[_Like]) -> None:
        call_hook(connection, self._tables, [], sorted(removed, key=lambda like: like[:2]))

    def _item_id(self, value: Any) -> Id:
        """Convert a value of the foreign key, which may have another Python type than the id."""
        item: Id = self._tables.item_ids.kind(str(value))
        return item


def remove_item(connection: Connection, tables: LikeTables, item: Id) -> int:
    """Delete an item and its likes. Return the number of likes deleted."""
    this_item = equals(connection, tables.item, item)
    # Lock the item before its likes, as a flush does, so that the two cannot deadlock.
    connection.execute(select(tables.item).where(this_item).with_for_update()).all()
    of_item = equals(connection, tables.like_item, item)
    likes = select(*tables.identity[1:]).where(of_item, tables.is_like).with_for_update()
    rows = connection.execute(likes) if tables.on_flush else ()
    removed = {(item, *row) for row in rows if row[0] is not None}
    deleted = connection.execute(delete(tables.likes).where(of_item, tables.is_like)).rowcount
    # Its other rows, such as downvotes, cannot outlive it.
    if (tables.where or tables.kinds) and tables.like_item.foreign_keys:
        connection.execute(delete(tables.likes).where(of_item))
    with allowance.application_code(connection):
        call_hook(connection, tables, [], sorted(removed, key=lambda like: like[:2]))
    connection.execute(delete(tables.items).where(this_item))
    return deleted


def _lock_rows(connection: Connection, column: Column[Any], ids: Iterable[Any]) -> list[Id]:
    """Lock rows in the order of their ids, and return the ids that exist."""
    return ids_in(
        connection, select(column).order_by(column).with_for_update(), column, sorted(ids)
    )


def _missing(connection: Connection, column: Column[Any], ids: set[Id]) -> set[Id]:
    return ids.difference(_lock_rows(connection, column, ids))
