"""Deletes an item with its likes, or the likes that have outlived their items, on the store's own connection."""

from __future__ import annotations

from sqlalchemy import Connection, and_, delete, exists, select

from fencepost.likes.sql.mapping.lookup import equals
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.writing.rows import call_hook
from fencepost.likes.store import Id
from fencepost.sql.user_code import allowance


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


def remove_orphans(connection: Connection, tables: LikeTables, user: Id) -> None:
    """Delete a user's likes of missing items. The hook is not called, because it may read its items."""
    item = tables.like_item
    has_item = exists().where(tables.of_item).correlate(tables.likes)
    is_orphan = and_(item.is_not(None), ~has_item)
    if any((key.ondelete or "").upper() == "SET NULL" for key in item.foreign_keys):
        # A table can have a nullable key for each kind of item.
        keys = {key.parent for key in tables.likes.foreign_keys} - {tables.like_user}
        is_orphan |= and_(*(key.is_(None) for key in keys if key.nullable))
    of_user = equals(connection, tables.like_user, user)
    connection.execute(delete(tables.likes).where(of_user, tables.is_like, is_orphan))
