"""Limit what reading a row's attributes can do to the application's SQLAlchemy session."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from typing import Any, NoReturn, Self

from fencepost._core.serialization.orm_rows import STATE


class LoadGuard:
    """A block in which a row's session loads only if it is sync.

    A failed query of a sync session can abort the application's transaction. The block therefore
    raises its error at the end, even if a validator has caught it.
    """

    def __init__(self) -> None:
        self._undo = contextlib.ExitStack()
        self._sessions: set[Any] = set()
        self._failure: Exception | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._undo.close()
        if self._failure is not None:
            raise self._failure from self._failure.__cause__

    def watch(self, row: Any) -> None:
        """Guard the row's session, if it has one."""
        state = getattr(row, STATE, None)
        if state is None or (session := state.session) is None or session in self._sessions:
            return
        from sqlalchemy import event

        self._sessions.add(session)
        listener: Callable[[Any], Any] = self._load
        if state.async_session is not None:
            listener = _refuse_load
            self._undo.enter_context(session.no_autoflush)
        event.listen(session, "do_orm_execute", listener, insert=True)
        self._undo.callback(event.remove, session, "do_orm_execute", listener)

    def _load(self, execution: Any) -> Any:
        try:
            return execution.invoke_statement()
        except Exception as error:
            if is_database_error(error):
                self._failure = self._failure or error
            raise


def _refuse_load(_: object) -> NoReturn:
    """Fail at once. An ``AsyncSession`` would first take a connection, and might discard it."""
    from sqlalchemy.exc import InvalidRequestError

    raise InvalidRequestError("the row has not loaded this attribute")


def is_database_error(error: BaseException) -> bool:
    """Return whether SQLAlchemy has raised an error of the database or its driver."""
    errors = sys.modules.get("sqlalchemy.exc")
    return errors is not None and isinstance(error, errors.DBAPIError)
