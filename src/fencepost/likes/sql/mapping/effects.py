"""Detects writes that row-level security or a trigger has skipped without an error."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import Connection, Table, Text, bindparam, cast, func, literal_column, select
from sqlalchemy.exc import DBAPIError

from fencepost.sql import controls, dialects, failures

NO_EFFECT: Final = "the statement affected no row; check row-level security policies and triggers"
_ROW_SECURITY: Final = select(func.row_security_active(cast(bindparam("name"), Text())))


class NoEffect(Exception):
    """A statement succeeded without writing a row that it had to write."""

    def __init__(self, table: Table) -> None:
        super().__init__(f"{table.name}: {NO_EFFECT}")


def qualified_name(connection: Connection, table: Table) -> str:
    """Return a table's quoted name, as PostgreSQL's catalogue functions take it."""
    parts = filter(None, (connection.schema_for_object(table), table.name))
    return ".".join('"' + part.replace('"', '""') + '"' for part in parts)


def may_hide_rows(connection: Connection, table: Table) -> bool:
    """Return whether row-level security applies, so that a row which is not found may exist."""
    if connection.dialect.name != "postgresql":
        return False
    return bool(connection.scalar(_ROW_SECURITY, {"name": qualified_name(connection, table)}))


def require_absent(connection: Connection, likes: Table, row: dict[str, Any]) -> None:
    """Raise ``NoEffect`` unless a trial insert shows that a like row does not exist.

    A policy can hide a row from every query, but not from the unique index.
    """
    trial = dialects.insert_into(connection, likes).values(row).on_conflict_do_nothing()

    def try_insert() -> None:
        if connection.execute(trial.returning(literal_column("1"))).first() is None:
            raise NoEffect(likes)

    error = controls.attempt(connection, try_insert, keep=False)
    # A row that violates a constraint cannot exist, but one that violates a policy can.
    if isinstance(error, NoEffect) or (isinstance(error, DBAPIError) and failures.is_denied(error)):
        raise NoEffect(likes)
