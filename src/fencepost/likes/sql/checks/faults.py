"""Finds what would make every read or every like raise, so that a check can say so first."""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, bindparam, literal_column, select, text
from sqlalchemy.exc import DBAPIError

from fencepost.likes.sql.checks import access
from fencepost.likes.sql.mapping.counts import qualified_name
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.sql import controls, dialects, failures

_UNDEFINED_OPERATOR: Final = "42883"
_OWNS_RESTRICTED_TABLE: Final = text("""
    SELECT row_security_active(c.oid) AND pg_has_role(relowner, 'USAGE') AND EXISTS (
        SELECT FROM pg_roles r
        WHERE rolcanlogin AND NOT rolsuper AND rolname <> current_user
            AND has_any_column_privilege(r.oid, c.oid, 'INSERT, UPDATE')
    )
    FROM pg_class c WHERE c.oid = to_regclass(:table)
""")


class Unreadable(NamedTuple):
    """Why the database rejects a store's queries.

    Attributes:
        is_absent: Whether a whole table is missing, or closed to the connection's role.
    """

    text: str
    is_absent: bool = False


def find_unreadable(connection: Connection, tables: LikeTables) -> Unreadable | None:
    """Try the tables and the columns that reads use. A lock that times out raises its error."""
    counts = [tables.items.c[each.key] for each in tables.counts.columns] if tables.counts else []
    queries = {
        tables.items: select(tables.item, *counts),
        tables.likes: select(*tables.identity, *tables.written).where(
            tables.like_item.is_(None), tables.is_like
        ),
    }
    for table, query in queries.items():
        if (error := _rejection(connection, query)) is None:
            continue
        if policies := access.hiding_policies(connection, tables):  # One may lack its setting.
            return Unreadable(policies[0])
        if _rejection(connection, select(literal_column("1")).select_from(table)):
            problem = (
                f"the table {table.name} is missing or closed to this role; if it is missing, create "
                "it with a migration. Otherwise grant SELECT on it"
            )
            return Unreadable(_with_reason(problem, error), is_absent=True)
        problem = (
            f"the table {table.name} does not match its declaration; if a column is missing, add it "
            "with a migration. Otherwise declare it with the name and the type that it has"
        )
        return Unreadable(_with_reason(problem, error))
    return (
        _find_incomparable(connection, tables) if connection.dialect.name == "postgresql" else None
    )


def _find_incomparable(connection: Connection, tables: LikeTables) -> Unreadable | None:
    """Find an id column whose type differs from its declaration, as only PostgreSQL minds."""
    conditions = {f"{tables.like_item} with {tables.item}": tables.of_item}
    columns = [(tables.item, tables.item_ids), (tables.like_item, tables.item_ids)]
    for column, ids in (*columns, (tables.like_user, tables.user_ids)):
        # psycopg2 sends no type, so only a number shows one. No text fits every column.
        sample = 1 if ids.integers else None
        conditions[f"{column} with an id"] = column == bindparam(None, sample, type_=column.type)
    for compared, condition in conditions.items():
        error = _rejection(connection, select(literal_column("1")).where(condition))
        if error is not None and failures.sqlstate(error) == _UNDEFINED_OPERATOR:
            problem = (
                f"the database cannot compare {compared}; declare each id with the type that its "
                "column has"
            )
            return Unreadable(_with_reason(problem, error))
    return None


def unsuitable_tables(connection: Connection, tables: LikeTables) -> Iterator[str]:
    """Describe each reason why no shard can be opened on tables that are readable."""
    if tables.kinds is not None:
        tables.keys.read(connection, warn=False)
        yield from access.key_faults(connection, tables)
    if dialects.is_mysql(connection.dialect):
        yield from access.engine_faults(connection, tables)


def first_fault(connection: Connection, tables: LikeTables) -> str | None:
    """Describe a fault that ``access.wrong_answers`` does not cover, if there is one."""
    if unreadable := find_unreadable(connection, tables):
        return unreadable.text
    return next(unsuitable_tables(connection, tables), None)


def may_be_migration_role(connection: Connection, tables: LikeTables) -> bool:
    """Return whether row-level security restricts this owner, while another role writes the table.

    That role may be the application's, and see every row.
    """
    if connection.dialect.name != "postgresql":
        return False
    names = (qualified_name(connection, table) for table in (tables.items, tables.likes))
    return any(connection.scalar(_OWNS_RESTRICTED_TABLE, {"table": name}) for name in names)


def require_unlocked(connection: Connection, tables: LikeTables) -> None:
    """Fail after a second if a migration holds one of the tables. This needs a write transaction."""
    dialects.limit_lock_waits(connection, 1.0, mysql_tables=True)
    for column in (tables.item, tables.like_item):
        _rejection(connection, select(column))


def _rejection(connection: Connection, query: Any) -> DBAPIError | None:
    """Return the error of a query that names something wrong. It reads no row."""
    try:
        error = controls.attempt(connection, lambda: connection.execute(query.limit(0)).all())
    except controls.TransactionLost as lost:
        raise lost.error from None
    if not isinstance(error, DBAPIError):
        return None
    if failures.is_locked(error) or failures.is_timed_out(error):
        raise error
    return error if failures.is_misconfigured(error) else None


def _with_reason(problem: str, error: DBAPIError) -> str:
    first_line, _, _ = failures.message(error).partition("\n")
    return f"{problem}. The database said: {first_line}"
