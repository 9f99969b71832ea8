"""Finds out whether the application could tell one statement for a batch from a statement per row.

A listener receives the statement. A rule runs once for it. An expression or a policy would not see the
batch's earlier rows, and a trigger would see its later ones. Likes keep a statement per row for these.

A trigger can also keep the count, so a statement that writes both a like and its count rules one out.
"""

from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import OID
from sqlalchemy.exc import DBAPIError
from sqlalchemy.sql import functions, visitors

from fencepost._libraries.sqlalchemy import undocumented
from fencepost.likes.sql.mapping.counts import qualified_name
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.sql import failures

# SQLSTATEs: a rule, a trigger that updates the item, and a deferrable key.
_LASTING_ERRORS: Final = ("0A", "27", "55000")
_STATEMENT_EVENTS: Final = (
    "before_execute",
    "after_execute",
    "before_cursor_execute",
    "after_cursor_execute",
)
_CAN_READ_CATALOGUE: Final = sa.text("""
    SELECT bool_and(has_table_privilege('pg_catalog.pg_' || name, 'SELECT'))
    FROM unnest(ARRAY['class', 'trigger', 'constraint', 'attrdef', 'depend', 'proc', 'inherits']) name
""")
_TABLE: Final = sa.cast(sa.func.to_regclass(sa.bindparam("of_table", type_=sa.Text())), OID())
_PARTITIONS: Final[Any] = (
    sa.select(sa.column("inhrelid"))
    .select_from(sa.table("pg_inherits"))
    .where(sa.column("inhparent") == _TABLE)
)
HAS_TRIGGERS: Final = (
    sa.exists()
    .select_from(sa.table("pg_trigger"))
    .where(
        sa.literal_column("NOT tgisinternal"),
        sa.column("tgrelid").in_(_PARTITIONS.union_all(sa.select(_TABLE))),
    )
)
"""Whether the table ``of_table`` or one of its partitions has a trigger. A migration can add one."""
# Built-in functions have no rows in pg_depend, and volatile ones see the statement's earlier rows.
_IS_ORDINARY_TABLE: Final = sa.text("""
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
        self._in_definition = any(map(_may_vary, _sql_values(tables)))
        self._can_read_catalogue: bool | None = None

    def can_read_catalogue(self, connection: sa.Connection) -> bool:
        """Return whether the role may read the definitions of tables."""
        if self._can_read_catalogue is None:
            self._can_read_catalogue = bool(connection.scalar(_CAN_READ_CATALOGUE))
        return self._can_read_catalogue

    def exist(self, connection: sa.Connection) -> bool:
        """Return whether there may be any. A migration can add one, so each call asks the database."""
        if self._in_definition:
            return True
        if undocumented.has_application_listeners(connection, *_STATEMENT_EVENTS):
            return True
        if not self.can_read_catalogue(connection):
            return True
        name = qualified_name(connection, self._likes)
        return not connection.scalar(_IS_ORDINARY_TABLE, {"name": name})


def is_lasting(error: DBAPIError) -> bool:
    """Return whether an error shows that a table needs plain statements."""
    if failures.is_denied(error):
        return any(name in str(error.orig) for name in ("pg_trigger", "pg_inherits"))
    return failures.sqlstate(error).startswith(_LASTING_ERRORS)


def _sql_values(tables: LikeTables) -> list[Any]:
    """Return the options' values and the columns' SQL defaults. Those of ``where`` are fixed."""
    defaults = [each for c in tables.likes.c for each in (c.default, c.onupdate)]
    return [
        *(value for c, value in tables.values.items() if c not in tables.where),
        *tables.on_unlike.values(),
        *(getattr(default, "arg", None) for default in defaults),
    ]


def _may_vary(value: Any) -> bool:
    """Return whether a value may depend on the rows that the batch has already written."""
    expression = value.__clause_element__() if hasattr(value, "__clause_element__") else value
    if not isinstance(expression, sa.ClauseElement):
        return False
    for part in visitors.iterate(expression):
        match part:
            case functions.now() | functions.current_timestamp():
                pass
            case (
                sa.FunctionElement()
                | sa.ScalarSelect()
                | sa.TextClause()
                | sa.ColumnClause(is_literal=True)
            ):
                return True
            case sa.BindParameter() if part.callable:
                return True
    return False
