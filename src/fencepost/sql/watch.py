"""Observes the SQLAlchemy statements of a write-behind ``save_many``, with or without a gate.

The listeners apply to every engine, because the application chooses its own. They do nothing outside
a ``SaveWatch`` block.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from sqlalchemy import Connection, Engine, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError

from fencepost.sql import controls, dialects, failures
from fencepost.sql.skipped_rows import RowCheck, RowSkipped, Write, parse_write
from fencepost.sql.transactions import transact, transact_async

_current: Final[ContextVar[SaveWatch | None]] = ContextVar("fencepost_save", default=None)


class SaveWatch:
    """The context of one call of ``save_many``.

    Args:
        values: The number of values in the batch.
        is_async: Whether the flusher runs on an event loop.

    Attributes:
        probe: Tests the engine that last raised an error, as ``SqlGate.probe`` does.
    """

    def __init__(self, values: int, *, is_async: bool) -> None:
        self.probe: Callable[[object, Exception], Any] | None = None
        self.active = False
        self._values, self._is_async = values, is_async
        self._checks: dict[object, RowCheck] = {}

    def __enter__(self) -> None:
        self._token, self.active = _current.set(self), True

    def __exit__(self, *exc: object) -> None:
        self.active = False  # A task that save_many has started keeps a copy of the context.
        _current.reset(self._token)

    def row_check(self, connection: Connection) -> RowCheck:
        """Return the check of the connection's current transaction."""
        transaction = connection.get_transaction()
        if transaction not in self._checks:
            self._checks[transaction] = RowCheck(connection, self._values)
        return self._checks[transaction]

    def record_error(self, engine: Engine) -> None:
        """Set ``probe``, unless this flusher cannot use the engine."""
        dialect = engine.dialect
        supported = dialect.name in ("sqlite", "postgresql") or dialects.is_mysql(dialect)
        if supported and (self._is_async or not dialect.is_async):
            self.probe = functools.partial(self._probe, engine)

    def _probe(self, engine: Engine, shard: object, error: Exception) -> Any:
        work = functools.partial(controls.examine, error)
        if not self._is_async:
            return transact(engine, work, write=True)
        if not engine.dialect.is_async:
            return asyncio.to_thread(transact, engine, work, write=True)
        from sqlalchemy.ext.asyncio import AsyncEngine  # It requires greenlet.

        return transact_async(AsyncEngine(engine), work, write=True)


def _active() -> SaveWatch | None:
    watch = _current.get()
    return watch if watch is not None and watch.active else None


def _checked_write(connection: Connection, statement: str, context: Any) -> Write | None:
    # MySQL has no row-level security, and its triggers cannot skip a row.
    if connection.dialect.name not in ("sqlite", "postgresql") or context is None:
        return None
    enabled = context.execution_options.get("fencepost_check_rows", True)
    return parse_write(statement) if enabled else None


@event.listens_for(Engine, "before_cursor_execute")
def _before_statement(
    connection: Connection, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
) -> None:
    if (watch := _active()) and (write := _checked_write(connection, statement, context)):
        watch.row_check(connection).before(write)


@event.listens_for(Engine, "after_cursor_execute")
def _after_statement(
    connection: Connection, cursor: Any, statement: str, parameters: Any, context: Any, many: bool
) -> None:
    if (watch := _active()) and (write := _checked_write(connection, statement, context)):
        many = context.execute_style.name == "EXECUTEMANY"
        watch.row_check(connection).after(write, cursor, parameters if many else [parameters])


@event.listens_for(Engine, "commit")
def _before_commit(connection: Connection) -> None:
    if watch := _active():
        try:
            watch.row_check(connection).before_commit()
        except RowSkipped:
            connection.connection.rollback()  # SQLAlchemy assumes that a failed commit has done so.
            raise


@event.listens_for(Engine, "handle_error")
def _on_error(context: ExceptionContext) -> None:
    error = context.sqlalchemy_exception
    if (watch := _active()) and context.engine is not None and isinstance(error, DBAPIError):
        watch.record_error(context.engine)
        if failures.is_read_only(error):
            context.is_disconnect = True  # SQLAlchemy then replaces the pool's connections.
