"""The views of SQLAlchemy sessions and connections.

Importing this module adds listeners to all engines and sessions, because a transaction begins
before any cache sees it. A transaction that began before the import has an unknown age.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from fencepost._core.aio import clock
from fencepost.cache.view import SourceView

_NOT_YET: Final = math.inf
_UNKNOWN: Final = -math.inf
_FIRST_WORD: Final = re.compile(r"(?:[\s(]|--[^\n]*|/\*.*?\*/)*+(\w+)", re.DOTALL)
_READS: Final = frozenset(
    (
        *("SELECT", "VALUES", "TABLE", "SHOW", "DESCRIBE", "PRAGMA", "SET", "RESET", "USE"),
        *("BEGIN", "START", "SAVEPOINT", "RELEASE", "ROLLBACK", "WITH", "EXPLAIN"),
    )
)
_NESTED_WRITE: Final = re.compile(r"\b(?:INSERT|UPDATE|DELETE|MERGE)\b", re.IGNORECASE)


def _may_write(statement: str) -> bool:
    """Return false only for a statement that is known to change no rows."""
    if statement.startswith("SELECT") and ";" not in statement:
        return False
    word = match[1].upper() if (match := _FIRST_WORD.match(statement)) else ""
    if word not in _READS:
        return True
    compound = word in ("WITH", "EXPLAIN") or ";" in statement
    return compound and _NESTED_WRITE.search(statement) is not None


@dataclass(slots=True)
class _Transaction:
    """The time of a transaction's first statement, and whether any statement may have written."""

    began: float = _NOT_YET
    written: bool = False
    undone: bool = False  # It has written and was rolled back.


@dataclass(slots=True)
class _SessionState:
    """A session's open transactions, and when the rows that it kept from earlier ones were read."""

    rows_read: float
    transactions: list[_Transaction] = field(default_factory=list)


_transactions: Final[WeakKeyDictionary[Connection, _Transaction]] = WeakKeyDictionary()
_sessions: Final[WeakKeyDictionary[Session, _SessionState]] = WeakKeyDictionary()
_undone_at: Final[WeakKeyDictionary[Connection | Session, float]] = WeakKeyDictionary()
"""When each connection or session last rolled back a write."""


def _transaction_of(connection: Connection | None) -> _Transaction:
    if connection is None or not connection.in_transaction():
        return _Transaction()
    return _transactions.get(connection) or _transactions.setdefault(
        connection, _Transaction(_UNKNOWN)
    )


def _state_of(session: Session) -> _SessionState:
    return _sessions.get(session) or _sessions.setdefault(session, _SessionState(_UNKNOWN))


def _keeps_rows(session: Session) -> bool:
    return not all(state.expired for state in session.identity_map.all_states())


@event.listens_for(Engine, "begin")
@event.listens_for(Engine, "begin_twophase")
def _on_begin(connection: Connection, *_: object) -> None:
    _transactions[connection] = _Transaction()


@event.listens_for(Engine, "before_cursor_execute")
def _on_statement(connection: Connection, cursor: object, statement: str, *_: object) -> None:
    if (transaction := _transactions.get(connection)) is not None:
        if transaction.began == _NOT_YET:
            transaction.began = clock()
        transaction.written = transaction.written or _may_write(statement)


@event.listens_for(Engine, "rollback")
def _on_rollback(connection: Connection) -> None:
    if (transaction := _transactions.get(connection)) is not None and transaction.written:
        transaction.undone, _undone_at[connection] = True, clock()


@event.listens_for(Session, "after_transaction_create")
def _on_session_begin(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None and not _keeps_rows(session):
        _state_of(session).rows_read = _NOT_YET


@event.listens_for(Session, "after_begin")
def _on_connect(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if transaction.parent is None:
        _state_of(session).transactions.append(_transaction_of(connection))


@event.listens_for(Session, "after_transaction_end")
def _on_session_end(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None:
        state = _state_of(session)
        state.rows_read = min([state.rows_read, *(ended.began for ended in state.transactions)])
        if any(ended.undone for ended in state.transactions):
            _undone_at[session] = clock()
        state.transactions = []


@event.listens_for(Session, "detached_to_persistent")
def _on_attach(session: Session, instance: object) -> None:
    _state_of(session).rows_read = _UNKNOWN  # Another session read this row.


def mark_written(session: Session) -> None:
    """Count a session's open transaction as a writer, whatever its statements look like."""
    transactions = _state_of(session).transactions
    if not any(transaction.written for transaction in transactions):
        transactions.append(_Transaction(written=True))


class _View(SourceView):
    """A view for one read. A write that its loader rolls back still counts as a write."""

    _missed_at: float | None = None  # Only a miss asks for the age, and it does so before its load.

    def _age(self, began: float) -> float | None:
        now = clock()
        if self._missed_at is None:
            self._missed_at = now
        return None if began == _NOT_YET else now - began


class _ConnectionView(_View):
    def __init__(self, connection: Connection | None) -> None:
        self._connection = connection

    def age(self) -> float | None:
        return self._age(_transaction_of(self._connection).began)

    def has_written(self) -> bool:
        connection, since = self._connection, self._missed_at
        if since and connection is not None and _undone_at.get(connection, since) > since:
            return True
        return _transaction_of(connection).written


class _SessionView(_View):
    def __init__(self, session: Session) -> None:
        self._session = session

    def _transactions(self) -> list[_Transaction]:
        state, bind = _sessions.get(self._session), self._session.bind
        own = [] if state is None else state.transactions
        # A session that is bound to a connection joins that connection's transaction.
        return [*own, _transaction_of(bind)] if isinstance(bind, Connection) else own

    def age(self) -> float | None:
        session = self._session
        times = [transaction.began for transaction in self._transactions()]
        if session.in_transaction() or _keeps_rows(session):
            times.append(_state_of(session).rows_read)
        return self._age(min(times, default=_NOT_YET))

    def has_written(self) -> bool:
        for transaction in self._transactions():
            if transaction.written:
                return True
        if (since := self._missed_at) and _undone_at.get(self._session, since) > since:
            return True
        # The public new, dirty and deleted would each build a set on every hit.
        return not self._session._is_clean()  # noqa: SLF001


def factory_for(kind: type) -> Callable[[Any], SourceView] | None:
    """Return the function that gives the view of an instance of ``kind``, if there is one."""
    factories: dict[type, Callable[[Any], SourceView]] = {
        Session: _SessionView,
        scoped_session: lambda scoped: _SessionView(scoped()),
        Connection: _ConnectionView,
    }
    # Importing the asyncio extension fails without greenlet.
    if (aio := sys.modules.get("sqlalchemy.ext.asyncio")) is not None:
        factories |= {
            aio.AsyncSession: lambda session: _SessionView(session.sync_session),
            aio.async_scoped_session: lambda scoped: _SessionView(scoped().sync_session),
            aio.AsyncConnection: lambda connection: _ConnectionView(connection.sync_connection),
        }
    return next((factories[base] for base in kind.__mro__ if base in factories), None)
