"""What one loader or one ``save`` does with SQLAlchemy. The listeners report to these objects."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from typing import Any, Final
from weakref import ref

from sqlalchemy import Connection
from sqlalchemy.orm import Session, scoped_session

from fencepost._core import undocumented
from fencepost._core.serialization.orm_rows import is_pristine
from fencepost._core.serialization.values import rows_in
from fencepost.cache.views.sessions import changes
from fencepost.cache.views.sessions.state import (
    Transaction,
    autocommits,
    fail_safe,
    row_states,
    state_of,
    transaction_of,
)
from fencepost.cache.views.view import SourceView

_MAX_INSPECTED: Final = 1_000


class LoadObserver:
    """What a loader does with sessions and connections, whether or not its read has declared them.

    A session returns the object that it already holds, with the attributes and filtered relationships
    that the request gave it. Nothing shows whether the loader would have set the same ones, so a value
    with such a row is not shared. A session that was not declared is inspected at the loader's first
    statement. If there is none, all its rows are from before the load.
    """

    def __init__(self, view: SourceView | None) -> None:
        self._active = False
        self._is_declared = view is not None
        self._first_session = undocumented.session_serial()
        self._app_context = undocumented.live_app_context()
        self._pooled: set[ref[Any]] = set()  # Other libraries use a pool too, without an engine.
        self._opened: list[ref[Connection]] = []
        self._queried: dict[Transaction, ref[Connection]] = {}
        self._unflushed: set[int] = set()  # The sessions that had modified rows when inspected.
        self._inspected: set[int] = set()
        self._suspects: list[Any] = []
        if view is not None:
            for session in view._sessions():  # noqa: SLF001
                fail_safe(self.inspect)(session)

    def __enter__(self) -> None:
        self._outer = loading.get()
        self._active = True
        loading.set(self)

    def __exit__(self, *_: object) -> None:
        self._active = False  # A task that the loader has started keeps its context.
        loading.set(self._outer)

    def checked_out(self, pooled: object) -> None:
        """Record that the loader has taken a driver's connection from a pool."""
        if self._active:
            self._pooled.add(ref(pooled))

    def began(self, connection: Connection) -> None:
        """Record a connection that begins a transaction, if the loader has taken it from its pool."""
        is_usable = not (connection.closed or connection.invalidated)
        if self._active and is_usable and ref(connection.connection) in self._pooled:
            self._opened.append(ref(connection))

    def queried(self, connection: Connection, transaction: Transaction) -> None:
        """Record a statement, also for the loads whose values will be built from this one."""
        load: LoadObserver | None = self
        while load is not None and load._active:  # noqa: SLF001
            load._queried[transaction] = ref(connection)  # noqa: SLF001
            load = load._outer  # noqa: SLF001

    def saw_uncommitted(self) -> bool:
        """Return whether the loader has queried a transaction whose writes can still be undone."""
        return any(self._uncommitted())

    def explain_writes(self) -> str:
        """Return the cause of ``saw_uncommitted()`` and its remedy, for a warning."""
        transaction, session = next(self._uncommitted(), (Transaction(), None))
        explanation = changes.explain([transaction], session)
        if self._is_declared:
            return explanation
        return (
            f"{explanation}. Also pass a session that the loader shares with its caller as session="
        )

    def _uncommitted(self) -> Iterator[tuple[Transaction, Session | None]]:
        for transaction, reference in self._queried.copy().items():
            connection = reference()
            if connection is None or transaction_of(connection) is not transaction:
                continue
            session = transaction.session() if transaction.session else None
            unflushed = session is not None and session.hash_key in self._unflushed
            if unflushed or (transaction.changed and not autocommits(connection)):
                yield transaction, session

    def left_connection(self) -> bool:
        """Return whether the loader has kept a connection, other than in a session of its caller."""
        for reference in self._opened:
            if (connection := reference()) is not None and not connection.closed:
                transaction = transaction_of(connection)
                session = transaction.session() if transaction.session else None
                if session is None or not self._belongs_to_caller(session):
                    return True
        return False

    def _belongs_to_caller(self, session: Session) -> bool:
        """Return whether a session is older than the load, or the caller's request will close it."""
        if not session.hash_key > self._first_session > 0:
            return True
        context = self._app_context
        if context is None or context is not undocumented.live_app_context():
            return False
        # Flask-SQLAlchemy creates the request's session on first use, which may be in a loader.
        scoped = getattr(context.app.extensions.get("sqlalchemy"), "session", None)
        if not isinstance(scoped, scoped_session):
            return False
        try:
            return scoped.registry.has() and scoped() is session
        except Exception:  # The application's own scopefunc may need a request.
            return False

    def inspect(self, session: Session) -> None:
        """Record the rows of a session that are not pristine, once per load."""
        if session.hash_key not in self._inspected:
            self._inspected.add(session.hash_key)
            if not session.autoflush and session.identity_map.check_modified():
                self._unflushed.add(session.hash_key)
            rows = row_states(session)
            if len(rows) <= _MAX_INSPECTED:
                # The options of the request's query also filter the row's later lazy loads.
                rows = [row for row in rows if row.load_options or not is_pristine(row)]
            self._suspects += rows

    def found_in(self, value: Any) -> bool:
        """Return whether a loaded value has a row that may carry the request's state."""
        rows = {row for row in rows_in(value) if not is_pristine(row)}
        unseen = any(row.persistent and row.session_id not in self._inspected for row in rows)
        return unseen or (bool(rows) and not rows.isdisjoint(self._suspects))


class SaveObserver:
    """The sessions and connections that a write's ``save`` uses. It may run in a copy of the context.

    Attributes:
        claimed: The sessions that it has begun, or has queried after another context.
        written: For each connection, the object that ends its transaction, and that transaction.
    """

    def __init__(self) -> None:
        self.is_active = True
        self.claimed: list[Session] = []
        self.written: dict[Connection, tuple[Session | Connection, object]] = {}

    def __enter__(self) -> None:
        self._outer = saving.get()
        saving.set((*self._outer, self))

    def __exit__(self, *_: object) -> None:
        self.is_active = False  # A task that the save has started keeps its context.
        saving.set(self._outer)

    def uncommitted(self) -> Iterator[Session | Connection]:
        """Yield the sessions and connections that have not ended the transaction of a write."""
        for connection, (user, transaction) in self.written.copy().items():
            is_open = user.get_transaction() is transaction and not connection.closed
            if is_open and not autocommits(connection):
                yield user

    def lenders(self) -> dict[Session | Connection, Session]:
        """Map each writer on another session's connection to that session, which ends the write.

        A listener of a flush may open such a helper. It can end before the transaction, or never.
        """
        found = {}
        for connection, (user, _) in self.written.copy().items():
            transaction = transaction_of(connection)
            if not (transaction.session and transaction.written):
                continue
            if isinstance(user, Session) and undocumented.connections_of(user).get(connection):
                continue
            for session, used, commits in undocumented.open_session_connections():
                if commits and used is connection and not autocommits(connection):
                    found[user] = session
        return found


saving: Final[ContextVar[tuple[SaveObserver, ...]]] = ContextVar("fencepost_saves", default=())
loading: Final[ContextVar[LoadObserver | None]] = ContextVar("fencepost_rows", default=None)


def is_saving() -> bool:
    """Return whether the current context is inside a ``save``."""
    return any(save.is_active for save in saving.get())


def follow_change(transaction: Transaction, table: str | None) -> None:
    """Remember the tables that saves change, and notice if other code changes one afterwards."""
    saved = transaction.saved_tables
    if is_saving():
        transaction.saved_tables |= {table}
    elif saved and (table is None or table in saved or None in saved):
        transaction.in_doubt = True


def note_unflushed_changes(sessions: Iterable[Session]) -> None:
    """Count the changes that precede a save as other code's, although that save may flush them."""
    for session in filter(undocumented.has_unflushed, sessions):
        for transaction in state_of(session).transactions:
            follow_change(transaction, None)
