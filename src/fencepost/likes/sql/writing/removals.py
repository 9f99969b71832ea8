"""Deletes an item with its likes, or the likes that have outlived their items, on the store's own connection."""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, Final

from sqlalchemy import Column, Connection, and_, delete, exists, or_, select, update
from sqlalchemy.exc import DBAPIError, IntegrityError

from fencepost._core.iterables import batches
from fencepost.likes.sql.mapping.counts import may_hide_rows
from fencepost.likes.sql.mapping.ids import equals, ids_in, rows_in
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.writing.rows import call_hook
from fencepost.likes.store import Id
from fencepost.sql import controls, dialects, failures
from fencepost.sql.user_code import allowance

type Rows = tuple[Any, Collection[Any], Any]
"""A column, its values, and a further condition."""
_ALL_ROWS: Final = 2**31 - 1  # PostgreSQL also locks the rows that an OFFSET skips.


def lock_beside_edits(connection: Connection, lock_items: Callable[[], list[Rows]]) -> None:
    """On PostgreSQL, lock items and then the rows that ``lock_items`` returns.

    An open edit has its like rows and will need their items. A flush, or a view that locks its item,
    takes them in the opposite order. Either fixed order would deadlock with one of the two. If a row
    is locked, this therefore releases the items, waits for the row, and starts again.
    """
    waits: list[Callable[[], object]] = []

    def lock() -> None:
        for column, values, condition in lock_items():
            query = select(column).where(condition).offset(_ALL_ROWS)
            run = partial(rows_in, connection, column=column, values=[*values], exact=False)
            waits.append(partial(run, query.with_for_update()))
            run(query.with_for_update(nowait=True))
            waits.clear()

    while error := controls.attempt(connection, lock):
        if isinstance(error, DBAPIError) and failures.is_denied(error):
            return  # The role may be allowed to delete these rows, but not to lock them.
        if not (waits and isinstance(error, DBAPIError) and failures.is_locked(error)):
            raise error
        if error := controls.attempt(connection, waits.pop(), keep=False):
            raise error


def remove_item(connection: Connection, tables: LikeTables, item: Id) -> int:
    """Delete an item and its likes. Return the number of likes deleted."""
    this_item = equals(connection, tables.item, item)

    def lock_item() -> list[Rows]:
        connection.execute(select(tables.item).where(this_item).with_for_update()).all()
        return [(tables.like_item, [item], tables.is_like)]

    if tables.dialect.name == "postgresql":
        lock_beside_edits(connection, lock_item)
    lock_item()  # A flush also locks the item before its likes, so the two cannot deadlock.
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


def remove_orphans(connection: Connection, tables: LikeTables, user: Id) -> int:
    """Remove a user's likes of missing items, as an unlike does. Return the number that must stay.

    The hook is not called, because it may read its items.
    """
    item = tables.like_item
    has_item = exists().where(tables.of_item).correlate(tables.likes)
    is_orphan = and_(item.is_not(None), ~has_item)
    if any((key.ondelete or "").upper() == "SET NULL" for key in item.foreign_keys):
        # A table can have a nullable key for each kind of item.
        keys = {key.parent for key in tables.likes.foreign_keys} - {tables.like_user}
        is_orphan |= and_(*(key.is_(None) for key in keys if key.nullable))
    orphans = and_(equals(connection, tables.like_user, user), tables.is_like, is_orphan)
    items = connection.scalars(select(item).where(orphans)).all()
    if not items or may_hide_rows(connection, tables.items):  # They may be another tenant's.
        return len(items)
    marks = {
        column: value() if callable(value) else value for column, value in tables.on_unlike.items()
    }
    removal = update(tables.likes).values(marks) if marks else delete(tables.likes)
    dialects.check_deferred_constraints(connection)

    def remove(ids: Sequence[Any]) -> None:
        among = or_(item.in_(ids), item.is_(None)) if None in ids else item.in_(ids)
        error = controls.attempt(
            connection, lambda: connection.execute(removal.where(orphans, among))
        )
        if error is not None and not isinstance(error, IntegrityError):
            raise error
        if error is not None and len(ids) > 1:  # Another row may refer to one of the likes.
            for each in ids:
                remove([each])

    for batch in batches({*items} - _in_other_tables(connection, tables, items)):
        remove(batch)
    return len(connection.execute(select(item).where(orphans)).all())


def _in_other_tables(connection: Connection, tables: LikeTables, ids: Sequence[Any]) -> set[Any]:
    """Return the ids of other kinds of item. Unlike integers, they can share a column without ``where``."""
    if tables.item_ids.kind is int or tables.like_item.foreign_keys:
        return set()
    found: list[Any] = []

    def search(key: Column[Any]) -> None:
        found.extend(ids_in(connection, select(key), key, ids))

    for table in [*tables.items.metadata.tables.values()]:
        keys = [*table.primary_key]
        if len(keys) == 1 and type(keys[0].type) is type(tables.item.type):
            controls.attempt(connection, partial(search, keys[0]))  # It may be in another database.
    return set(found)
