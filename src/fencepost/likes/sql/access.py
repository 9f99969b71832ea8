"""The database privileges that a like store needs."""

from __future__ import annotations

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from fencepost.likes.sql.schema import SCHEMA
from fencepost.likes.sql.tables import LikeTables
from fencepost.sql import fence
from fencepost.sql.roles import Access, check_access, check_writable, schema_access


def write_problems(connection: Connection, tables: LikeTables) -> list[str]:
    """Describe each reason why the connection's role could not flush likes, with its remedy."""
    items, likes = tables.items, tables.likes
    row = tuple(
        column.name
        for column in (tables.like_item, tables.like_user, tables.liked_at)
        if column is not None
    )
    on_update = [c.name for c in tables.counts.item.table.c if c.onupdate is not None]
    needed = [
        Access(items, "SELECT", (tables.item.name, tables.count.name)),
        Access(items, "UPDATE", (tables.count.name, *on_update)),
        Access(likes, "SELECT", row),
        Access(likes, "INSERT", row),
        Access(likes, "DELETE"),
        *schema_access(fence.SCHEMA, SCHEMA),
    ]
    if connection.dialect.name == "postgresql":
        needed.append(Access(likes, "UPDATE"))  # SELECT ... FOR UPDATE requires it.
    try:
        problems = [*check_writable(connection), *check_access(connection, needed)]
    except DBAPIError as error:  # A database may hide its catalog and still accept every flush.
        if error.connection_invalidated:
            raise
        connection.rollback()
        return [f"Its role could not be checked: {error.orig}"]
    return [f"{problem.text} {problem.fix}" for problem in problems]
