"""Reject fence columns that are too narrow for a fencing token.

Tokens are microsecond timestamps of about 51 bits. PostgreSQL reports a bare overflow for a narrower
column. MySQL outside strict mode stores the column's maximum, after which every old holder passes.

The declaration in SQLAlchemy may differ from the real column. A guard is only an expression and has no
connection, so compiling it registers a listener on the engine's dialect. That listener reads the
column's type from the catalog before the engine's first guarded statement.
"""

from __future__ import annotations

import logging
import re
import threading
from typing import Any, Final
from weakref import WeakKeyDictionary

from sqlalchemy import (
    REAL,
    BigInteger,
    Connection,
    Dialect,
    Double,
    Float,
    Integer,
    Numeric,
    SmallInteger,
    TableClause,
    event,
    text,
)
from sqlalchemy.dialects import mysql
from sqlalchemy.engine import BindTyping
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.expression import Grouping
from sqlalchemy.types import TypeDecorator, TypeEngine

from fencepost.errors import Refused
from fencepost.sql.dialects import is_mysql
from fencepost.sql.types import integer_range

log = logging.getLogger("fencepost.sql")

_TYPICAL_TOKEN: Final = 2**52
_SINGLE_PRECISION_BITS: Final = 24
_NARROW_TYPES: Final[dict[str, TypeEngine[Any]]] = {
    "tinyint": mysql.TINYINT(),
    "smallint": SmallInteger(),
    "mediumint": mysql.MEDIUMINT(),
    "int": Integer(),
    "integer": Integer(),
    "float": Float(_SINGLE_PRECISION_BITS),
    "real": Float(_SINGLE_PRECISION_BITS),
}
_MYSQL_TYPE: Final = text(
    "SELECT CAST(column_type AS CHAR) FROM information_schema.columns WHERE table_name = :table "
    "AND table_schema = COALESCE(:schema, DATABASE()) AND column_name = :name"
)
_POSTGRES_TYPE: Final = text(
    "SELECT format_type(atttypid, atttypmod) FROM pg_attribute "
    "WHERE attrelid = to_regclass(:table) AND attname = :name"
)

# The fence columns of each compiled statement, and the columns that each engine found wide enough.
_fence_columns: Final = WeakKeyDictionary[Any, set[Any]]()
_verified: Final = WeakKeyDictionary[Dialect, set[tuple[str | None, str, str]]]()
_listen_lock: Final = threading.Lock()


class _Checked(Grouping[Any]):
    """Renders as the column that it wraps, if that column is wide enough."""

    inherit_cache = True


def checked(column: Any, fence: int) -> Any:
    """Return an expression for ``column`` that raises ``Refused`` if it cannot store real tokens."""
    # Small tokens come only from an application's own counters or test doubles.
    return column if fence in integer_range(Integer()) else _Checked(column.expression)


@compiles(_Checked)
def _compile_checked(element: _Checked, compiler: Any, **options: Any) -> str:
    column: Any = element.element
    dialect = compiler.dialect
    if dialect.name == "postgresql" or is_mysql(dialect):
        if _is_narrow(column.type, dialect) and _casts_parameters(column.type, dialect):
            raise Refused(
                f"{_problem(column, column.type)}; declare it as BigInteger, and alter it if necessary"
            )
        _fence_columns.setdefault(compiler, set()).update(column.base_columns)
        with _listen_lock:
            if dialect not in _verified:
                _verified[dialect] = set()
                event.listen(dialect, "do_execute", _verify_columns)
                event.listen(dialect, "do_executemany", _verify_columns)
    elif _is_narrow(column.type, dialect):
        log.warning(
            "%s. It works only on SQLite, where every integer column has 64 bits",
            _problem(column, column.type),
        )
    return str(compiler.process(column, **options))


def _casts_parameters(declared: TypeEngine[Any], dialect: Dialect) -> bool:
    """Return whether SQLAlchemy sends ``token::INTEGER``, which overflows whatever the column is."""
    return (
        dialect.bind_typing is BindTyping.RENDER_CASTS
        and isinstance(declared, Integer)
        and declared.dialect_impl(dialect).render_bind_cast
    )


def _verify_columns(_cursor: Any, _statement: str, _parameters: Any, context: Any) -> None:
    """Look up the real type of each fence column of a statement that is about to run."""
    compiled = getattr(context, "compiled", None)
    for column in () if compiled is None else _fence_columns.get(compiled, ()):
        table = getattr(column, "table", None)
        if not isinstance(table, TableClause) or table.name.startswith("fencepost_"):
            continue
        schemas = context.execution_options.get("schema_translate_map") or {}
        schema = schemas.get(table.schema, table.schema)
        key = (schema, table.name, column.name)
        if key in _verified[context.dialect]:
            continue
        stored = _stored_type(context.root_connection, *key)
        if stored is not None and _is_narrow(stored, context.dialect):
            raise Refused(f"{_problem(column, stored)}; alter the column in the database")
        _verified[context.dialect].add(key)


def _stored_type(
    connection: Connection, schema: str | None, table: str, name: str
) -> TypeEngine[Any] | None:
    """Return a column's type if it may be too narrow. An invisible column yields None.

    SQLAlchemy's reflection is not used, because it needs privileges on the whole table in MySQL and
    warns about the unknown types of other columns.
    """
    if is_mysql(connection.dialect):
        query, parameters = _MYSQL_TYPE, {"schema": schema, "table": table}
    else:
        quote = connection.dialect.identifier_preparer.quote
        qualified = f"{quote(schema)}.{quote(table)}" if schema else quote(table)
        query, parameters = _POSTGRES_TYPE, {"table": qualified}
    found = connection.scalar(query, {**parameters, "name": name})
    kind, *sizes = re.findall(r"^\w+|\d+", str(found)) or [""]
    if kind in ("numeric", "decimal") and sizes:
        return Numeric(int(sizes[0]), int(sizes[-1]))
    return _NARROW_TYPES.get(kind)


def _problem(column: Any, type_: TypeEngine[Any]) -> str:
    return f"the fence column {column} is {type_!r}, but fencing tokens need BIGINT"


def _is_narrow(type_: TypeEngine[Any], dialect: Dialect) -> bool:
    if dialect.name == "sqlite" and isinstance(type_, BigInteger):
        return False  # An Integer variant for SQLite is a common idiom.
    stored = type_.dialect_impl(dialect)
    while isinstance(stored, TypeDecorator):
        stored = stored.impl_instance
    # In SQLAlchemy 2.0, the Float of the PostgreSQL drivers derives only from Numeric.
    if isinstance(stored, Float) or (isinstance(stored, Numeric) and isinstance(type_, Float)):
        if isinstance(type_, Double):
            return False
        # The single-precision type is called FLOAT on MySQL and REAL on PostgreSQL.
        single = is_mysql(dialect) != isinstance(type_, REAL)
        return stored.precision <= _SINGLE_PRECISION_BITS if stored.precision else single
    if isinstance(stored, Numeric):
        if stored.precision is None:
            return is_mysql(dialect)  # MySQL's default is 10 digits.
        return stored.precision - (stored.scale or 0) < len(str(_TYPICAL_TOKEN))
    return _TYPICAL_TOKEN not in integer_range(stored)
