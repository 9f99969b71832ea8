"""What the listeners have recorded about SQLAlchemy's transactions and sessions."""

from __future__ import annotations

import asyncio
import functools
import math
import sys
import threading
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from sqlalchemy import Connection, inspect
from sqlalchemy.orm import Session

from fencepost._core import undocumented
from fencepost._core.aio import running_loop
from fencepost.observe import log

NOT_YET: Final = math.inf
UNKNOWN: Final = -math.inf
_MAX_SCANNED: Final = 100
_MAX_OWNED: Final = 16


@dataclass(slots=True, eq=False)
class Transaction:
    """The time of a transaction's first statement, and whether any statement may have written.

    The isolation level does not matter, because a loader can use what its caller read earlier.
    """

    began: float = NOT_YET
    written: bool = False
    first_write: str = ""
    changed: bool = False  # It has visibly changed rows since a session last left it.
    undone: bool = False  # It has written and was rolled back.
    counts_rows: bool = False  # Its connection has the listener for the results of saves.
    in_doubt: bool = False  # A write's value may differ from what the transaction commits.
    saved_tables: frozenset[str | None] = frozenset()  # Saves have changed them; None is unknown.
    is_unseen: bool = False  # It began before the listeners, and the database has not been asked.
    session: ref[Session] | None = None
    holder: ref[Connection] | None = None  # Its connection, once it has written or taken a lock.


@dataclass(slots=True)
class SessionState:
    """A session's open transactions, and when the rows that it kept from earlier ones were read."""

    rows_read: float
    transactions: list[Transaction] = field(default_factory=list)
    expired: bool = False  # The end of the last transaction expired every row.
    uses_cache: bool = False
    has_attached: bool = False  # A detached row has joined it at some time.
    owner: ref[_Owner] | None = None


class _Owner:
    """The context that has last used a session. Only that context keeps this object alive."""

    def __init__(self) -> None:
        task = asyncio.current_task() if running_loop() else None
        self._task = None if task is None else ref(task)

    def is_running(self) -> bool:
        """Return false if its task has ended. A socket can keep the context of such a task."""
        return self._task is None or ((task := self._task()) is not None and not task.done())


by_connection: Final[WeakKeyDictionary[Connection, Transaction]] = WeakKeyDictionary()
by_session: Final[WeakKeyDictionary[Session, SessionState]] = WeakKeyDictionary()
undone_at: Final[WeakKeyDictionary[Connection | Session, float]] = WeakKeyDictionary()
"""When each connection or session last rolled back a write."""
_owned: Final[ContextVar[tuple[ref[Connection | Session], ...]]] = ContextVar(
    "fencepost_owned", default=()
)
"""The sessions that this context has begun, and the connections on which it has written or locked."""
_owner: Final[ContextVar[_Owner | None]] = ContextVar("fencepost_owner", default=None)
tracking_failed: Final = threading.Event()


def fail_safe(listener: Callable[..., None]) -> Callable[..., None]:
    """Wrap a listener, so that a changed interface of SQLAlchemy only makes reads bypass the cache."""

    @functools.wraps(listener)
    def guarded(*args: object) -> None:
        try:
            listener(*args)
        except (AttributeError, TypeError):  # Others, such as a time limit, belong to the caller.
            if not tracking_failed.is_set():
                tracking_failed.set()
                log.exception(
                    "cannot observe the sessions of this SQLAlchemy version, so reads with a "
                    "session now bypass the cache; upgrade fencepost or use an earlier SQLAlchemy"
                )

    return guarded


def transaction_of(connection: Connection | None) -> Transaction:
    """Return the record of a connection's open transaction, or else an empty one."""
    if connection is None or not connection.in_transaction():
        return Transaction()
    return by_connection.get(connection) or by_connection.setdefault(
        connection, Transaction(UNKNOWN, changed=True, is_unseen=True)
    )


def autocommits(connection: Connection) -> bool:
    """Ask the driver, because an application can also set this mode without SQLAlchemy."""
    if connection.invalidated:
        return False
    pooled = connection.connection
    if connection.dialect.name == "sqlite":
        return not getattr(pooled.driver_connection, "in_transaction", True)
    if is_on := getattr(pooled.driver_connection, "get_autocommit", None):  # MySQL's drivers.
        return bool(is_on())
    return getattr(pooled.dbapi_connection, "autocommit", False) is True


def state_of(session: Session) -> SessionState:
    """Return a session's record."""
    return by_session.get(session) or by_session.setdefault(session, SessionState(UNKNOWN))


def row_states(session: Session) -> list[Any]:
    """Return SQLAlchemy's state of each row in a session."""
    return [inspect(row) for row in session.identity_map.values()]


def keeps_rows(session: Session, state: SessionState) -> bool:
    """Return whether a session may hold rows that are not expired."""
    rows = session.identity_map
    if state.expired or not rows:
        return False
    # Every session comes here, so only one that uses a cache pays for a scan of all its rows.
    limit = len(rows) if state.uses_cache else _MAX_SCANNED
    return len(rows) > limit or not all(row.expired for row in row_states(session))


def session_of(connection: Connection) -> Session | None:
    """Return the session that is using a connection's transaction, if there is one."""
    transaction = transaction_of(connection)
    session = transaction.session() if transaction.session else None
    # A transaction that a session has joined can outlast the session's own.
    is_in_use = session is not None and transaction in state_of(session).transactions
    return session if is_in_use else None


def note_used(user: Connection | Session) -> None:
    """Add a connection or a session to those of the current context."""
    if ref(user) not in _owned.get():
        _owned.set((*map(ref, _owned_transactions()[-_MAX_OWNED:]), ref(user)))


def _owned_transactions() -> list[Connection | Session]:
    return [user for each in _owned.get() if (user := each()) is not None and user.in_transaction()]


def claim(state: SessionState) -> None:
    """Make the current context the last user of a session."""
    _owner.set(owner := _Owner())
    state.owner = ref(owner)


def is_claimed_here(state: SessionState) -> bool:
    """Return whether the current context was the last to use a session."""
    owner = _owner.get()
    return owner is not None and state.owner is not None and state.owner() is owner


def open_sessions() -> tuple[set[Session], dict[Session, object]]:
    """Return the sessions in a transaction that the current context has used, and the passed ones.

    A *passed* session has outlasted the context that last used it, as one from a sync dependency of
    FastAPI has. It may belong to any request. Its value in the mapping changes when it is used again.
    """
    users = _owned_transactions()
    own = {user if isinstance(user, Session) else session_of(user) for user in users}
    passed: dict[Session, object] = {}
    for reference in by_session.keyrefs():
        if (session := reference()) is not None and session.in_transaction():
            state = state_of(session)
            owner = state.owner() if state.owner else None
            if is_claimed_here(state):
                own.add(session)
            elif owner is None or not owner.is_running():
                passed[session] = state.owner
    return {session for session in own if session is not None}, passed


def has_committed_everything(session: Session) -> bool:
    """After a session's commit, return whether it has certainly stored what its saves wrote."""
    for transaction in state_of(session).transactions:
        connection = transaction.holder() if transaction.holder else None
        outlasts_session = connection is not None and connection.in_transaction()
        if transaction.in_doubt or outlasts_session:
            return False
    return not tracking_failed.is_set()


def is_async(session: Session) -> bool:
    """Return whether a session belongs to an ``AsyncSession``, so that its listeners may await."""
    aio = sys.modules.get("sqlalchemy.ext.asyncio")
    return aio is not None and aio.async_session(session) is not None


def context_has_work() -> bool:
    """Return whether a commit or a rollback would end work that the current context has begun."""
    return any(map(_has_work, _owned_transactions()))


def _has_work(user: Connection | Session) -> bool:
    if isinstance(user, Session):  # Its statements may have run in another context.
        transactions = state_of(user).transactions
        return undocumented.has_unflushed(user) or any(map(_holds_work, transactions))
    return _holds_work(transaction_of(user))


def _holds_work(transaction: Transaction) -> bool:
    connection = transaction.holder() if transaction.holder else None
    return connection is not None and not (connection.closed or autocommits(connection))


def mark_written(session: Session) -> None:
    """Count a session's open transaction as a writer, whatever its statements look like."""
    transactions = state_of(session).transactions
    if not any(transaction.written for transaction in transactions):
        transactions.append(Transaction(written=True))
