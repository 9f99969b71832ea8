"""Finds out whether the application could tell one statement for a batch from a statement per row.

A listener receives the statement. A rule runs once for it. An expression or a policy would not see the
batch's earlier rows, and a trigger would see its later ones. Likes keep a statement per row for these.
"""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import (
    BindParameter,
    ClauseElement,
    ColumnClause,
    Connection,
    FunctionElement,
    ScalarSelect,
    TextClause,
    text,
)
from sqlalchemy.sql import functions, visitors

from fencepost._core import undocumented
from fencepost.likes.sql.mapping.effects import qualified_name
from fencepost.likes.sql.mapping.tables import LikeTables

_STATEMENT_EVENTS: Final = (
    "before_execute",
    "after_execute",
    "before_cursor_execute",
    "after_cursor_execute",
)
_CAN_READ_CATALOGUE: Final = text("""
    SELECT bool_and(has_table_privilege('pg_catalog.pg_' || name, 'SELECT'))
    FROM unnest(ARRAY['class', 'trigger', 'constraint', 'attrdef', 'depend', 'proc']) name
""")
# Built-in functions have no rows in pg_depend, and volatile ones see the statement's earlier rows.
_IS_ORDINARY_TABLE: Final = text("""
    SELECT relkind = 'r' AND NOT (relhasrules OR relrowsecurity OR relhassubclass)
        AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = t.oid AND NOT tgisinternal)
        AND NOT EXISTS (SELECT FROM pg_constraint WHERE confrelid = t.oid)
        AND NOT EXISTS (
            SELECT FROM pg_attrdef
            WHERE adrelid = t.oid AND pg_get_expr(adbin, adrelid) ~ 'statement_timestamp'
        )
        AND NOT EXISTS (
            SELECT FROM pg_depend JOIN pg_proc p ON p.oid = refobjid
            WHERE refclassid = CAST('pg_proc' AS regclass) AND provolatile <> 'v'
            AND (classid, objid) IN (
                SELECT tableoid, oid FROM pg_attrdef WHERE adrelid = t.oid
                UNION ALL SELECT tableoid, oid FROM pg_constraint WHERE conrelid = t.oid
            )
        )
    FROM pg_class t WHERE t.oid = to_regclass(:name)
""")


class Observers:
    """The listeners, triggers and expressions that can observe the writes to one like table."""

    def __init__(self, tables: LikeTables) -> None:
        self._likes = tables.likes
        varies = any(map(_may_vary, _sql_values(tables)))
        self._in_definition = varies or _has_own_time_type(tables)
        self._can_read_catalogue: bool | None = None

    def exist(self, connection: Connection) -> bool:
        """Return whether there may be any. A migration can add one, so each call asks the database."""
        if self._in_definition:
            return True
        if undocumented.has_application_listeners(connection, *_STATEMENT_EVENTS):
            return True
        if self._can_read_catalogue is None:
            self._can_read_catalogue = bool(connection.scalar(_CAN_READ_CATALOGUE))
        if not self._can_read_catalogue:
            return True
        name = qualified_name(connection, self._likes)
        return not connection.scalar(_IS_ORDINARY_TABLE, {"name": name})


def _has_own_time_type(tables: LikeTables) -> bool:
    """Return whether the application defines the type of ``liked_at``, which an array bypasses."""
    if tables.liked_at is None:
        return False
    stored = tables.liked_at.type.dialect_impl(tables.dialect)
    return not type(stored).__module__.startswith(("sqlalchemy.", "fencepost."))


def _sql_values(tables: LikeTables) -> list[Any]:
    """Return the options' values and the columns' SQL defaults. Those of ``where`` are fixed."""
    defaults = [each for column in tables.likes.c for each in (column.default, column.onupdate)]
    return [
        *(value for column, value in tables.values.items() if column not in tables.where),
        *tables.on_unlike.values(),
        *(getattr(default, "arg", None) for default in defaults),
    ]


def _may_vary(value: Any) -> bool:
    """Return whether a value may depend on the rows that the batch has already written."""
    expression = value.__clause_element__() if hasattr(value, "__clause_element__") else value
    if not isinstance(expression, ClauseElement):
        return False
    for part in visitors.iterate(expression):
        match part:
            case functions.now() | functions.current_timestamp():
                pass
            case FunctionElement() | ScalarSelect() | TextClause() | ColumnClause(is_literal=True):
                return True
            case BindParameter() if part.callable:
                return True
    return False
