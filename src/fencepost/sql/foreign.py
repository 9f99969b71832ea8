"""Runs the statements of the guards in a transaction that SQLAlchemy does not manage.

An ``Engine`` around the foreign connection would pass it to every process-wide listener, and those
may begin transactions or change settings. SQLAlchemy therefore only compiles the statements.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import cast

from sqlalchemy import URL, ClauseElement, Dialect
from sqlalchemy.sql.compiler import SQLCompiler

Row = tuple[object, ...]


@dataclass(frozen=True, slots=True)
class Result:
    """The members of SQLAlchemy's result that the guards use. No guard reads more than one row."""

    rows: Sequence[Row]
    rowcount: int

    def first(self) -> Row | None:
        """Return the row, if there is one."""
        return self.rows[0] if self.rows else None

    def one(self) -> Row:
        """Return the row."""
        [row] = self.rows
        return row

    def scalar_one_or_none(self) -> object:
        """Return the first value of the row, if there is one."""
        return self.rows[0][0] if self.rows else None


@dataclass(frozen=True, slots=True)
class ForeignConnection:
    """The members of SQLAlchemy's connection that the guards use.

    Args:
        dialect: A result of ``dialect_for``.
        run: Executes SQL with its parameters, and raises ``DBAPIError`` if that fails.
    """

    dialect: Dialect
    run: Callable[[str, Sequence[object]], Result]

    def execute(self, statement: ClauseElement) -> Result:
        """Run a statement whose values the driver accepts without conversion."""
        compiled = cast("SQLCompiler", statement.compile(dialect=self.dialect))
        values = compiled.params
        return self.run(compiled.string, [values[name] for name in compiled.positiontup or ()])


@functools.cache
def dialect_for(vendor: str) -> Dialect:
    """Return a dialect that writes ``%s`` placeholders, as Django's cursors expect."""
    create: Callable[..., Dialect] = URL.create(vendor).get_dialect()
    return create(paramstyle="format")
