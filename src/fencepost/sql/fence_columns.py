"""Reject fence columns that are too narrow for a fencing token.

Tokens are microsecond timestamps of about 51 bits. PostgreSQL reports a bare overflow for a narrower
column. MySQL outside strict mode stores the column's maximum, after which every old holder passes.
The width depends on the database, so it is checked when the statement is compiled.
"""

from __future__ import annotations

import logging
from typing import Any, Final

from sqlalchemy import (
    REAL,
    BigInteger,
    ColumnElement,
    Dialect,
    Double,
    Float,
    Integer,
    Numeric,
)
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.expression import Grouping
from sqlalchemy.types import TypeDecorator

from fencepost.errors import Refused
from fencepost.sql.dialects import is_mysql
from fencepost.sql.types import integer_range

log = logging.getLogger("fencepost.sql")

_TYPICAL_TOKEN: Final = 2**52
_SINGLE_PRECISION_BITS: Final = 24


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
    if _is_narrow(column, compiler.dialect):
        problem = f"the fence column {column} is {column.type!r}, but fencing tokens need BIGINT"
        if compiler.dialect.name == "postgresql" or is_mysql(compiler.dialect):
            raise Refused(f"{problem}; alter the column and declare it as BigInteger")
        log.warning("%s. It works only on SQLite, where every integer column has 64 bits", problem)
    return str(compiler.process(column, **options))


def _is_narrow(column: ColumnElement[Any], dialect: Dialect) -> bool:
    if dialect.name == "sqlite" and isinstance(column.type, BigInteger):
        return False  # An Integer variant for SQLite is a common idiom.
    stored = column.type.dialect_impl(dialect)
    while isinstance(stored, TypeDecorator):
        stored = stored.impl_instance
    if isinstance(stored, Float):
        if isinstance(column.type, Double):
            return False
        # The single-precision type is called FLOAT on MySQL and REAL on PostgreSQL.
        single = is_mysql(dialect) != isinstance(column.type, REAL)
        return stored.precision <= _SINGLE_PRECISION_BITS if stored.precision else single
    if isinstance(stored, Numeric):
        if stored.precision is None:
            return is_mysql(dialect)  # MySQL's default is 10 digits.
        return stored.precision - (stored.scale or 0) < len(str(_TYPICAL_TOKEN))
    return _TYPICAL_TOKEN not in integer_range(stored)
