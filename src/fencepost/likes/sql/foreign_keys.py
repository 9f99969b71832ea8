"""Finds the likes that violate a deferred foreign key on SQLite.

SQLite cannot make such a key immediate, so one bad row would fail the whole commit. Its own
``PRAGMA foreign_key_check`` reads the entire table, so only the batch's rows are checked here.
"""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy import Connection, and_, column, exists, inspect, or_, select, table
from sqlalchemy.exc import IntegrityError

from fencepost.likes.sql.rows import Changes
from fencepost.likes.sql.tables import LikeTables

Apply = Callable[[Connection, Changes], int]


def checking_foreign_keys(connection: Connection, tables: LikeTables, apply: Apply) -> Apply:
    """Wrap ``apply`` so that it raises ``IntegrityError`` if a like refers to a missing row."""
    if connection.dialect.name != "sqlite":
        return apply
    if not connection.exec_driver_sql("PRAGMA foreign_keys").scalar():
        return apply
    # The application's Table may omit keys and columns, so they are read from the database.
    schema = connection.schema_for_object(tables.likes)
    inspector, name = inspect(connection), tables.likes.name
    keys = inspector.get_foreign_keys(name, schema) if inspector.has_table(name, schema) else []
    if not keys:
        return apply
    item, user = (column(c.name, c.type) for c in (tables.like_item, tables.like_user))
    others = {name for key in keys for name in key["constrained_columns"]} - {item.name, user.name}
    likes = table(tables.likes.name, item, user, *map(column, others), schema=schema)
    violations = []
    for key in keys:
        parent = table(key["referred_table"], *map(column, key["referred_columns"]), schema=schema)
        sources = [likes.c[name] for name in key["constrained_columns"]]
        pairs = zip(parent.alias().c, sources, strict=True)
        has_parent = exists().where(*(target == source for target, source in pairs))
        violations.append(and_(~has_parent, *(source.is_not(None) for source in sources)))
    invalid = select(user).where(or_(*violations)).limit(1)

    def checked(connection: Connection, by_item: Changes) -> int:
        changed = apply(connection, by_item)
        for item_id, changes in by_item.items():
            users = [change.user for change in changes]
            if connection.execute(invalid.where(item == item_id, user.in_(users))).first():
                raise IntegrityError(None, None, ValueError("FOREIGN KEY constraint failed"))
        return changed

    return checked
