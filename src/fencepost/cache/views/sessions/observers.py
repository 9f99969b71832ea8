"""What one loader does with SQLAlchemy. The listeners report to its observer."""

import contextlib
import functools
import itertools
import threading
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any, Final
from weakref import ref

from sqlalchemy import Connection, inspect
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.orm.attributes import instance_state

from fencepost._core.aio import clock
from fencepost._libraries import flask
from fencepost._libraries.sqlalchemy import undocumented
from fencepost._serialization.rows.orm_rows import is_pristine
from fencepost._serialization.values import rows_in
from fencepost._transactions.base import UNKNOWN
from fencepost._transactions.sqlalchemy import OfConnection, autocommits, current, of_connection
from fencepost.cache.views import requests, uncommitted
from fencepost.cache.views.view import SourceView
from fencepost.observe import log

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
        self._has_callers_session = False
        self._first_session = undocumented.session_serial()
        self._app_context = flask.live_app_context()
        self._pooled: set[ref[Any]] = set()  # Other libraries use a pool too, without an engine.
        self._opened: list[ref[Connection]] = []
        self._queried: dict[OfConnection, ref[Connection]] = {}
        self._unflushed: set[int] = set()  # The sessions that had modified rows when inspected.
        self._inspected: set[int] = set()
        self._suspects: list[Any] = []
        self._first_read = clock()  # The lease covers all that is read from now on.
        self._oldest: SessionState | None = None
        self._declared = [] if view is None else view._sessions()  # noqa: SLF001
        for session in self._declared:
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

    def queried(self, connection: Connection, transaction: OfConnection) -> None:
        """Record a statement, also for the loads whose values will be built from this one."""
        load: LoadObserver | None = self
        while load is not None and load._active:  # noqa: SLF001
            load._queried[transaction] = ref(connection)  # noqa: SLF001
            for session in transaction.sessions:
                load._date(session, transaction)  # noqa: SLF001
            load = load._outer  # noqa: SLF001

    def _date(self, session: Session, transaction: OfConnection) -> None:
        """Remember the undeclared session whose first read is the earliest."""
        state, first_read = state_of(session), transaction.began
        # An attached row has no age, and is usually not what the loader reads.
        if session.identity_map and not (state.has_attached and state.rows_read == UNKNOWN):
            first_read = min(first_read, state.rows_read)
        if first_read < self._first_read and all(session is not each for each in self._declared):
            self._first_read, self._oldest = first_read, state

    def earlier_reads(self) -> requests.EarlierReads | None:
        """Return what the undeclared sessions that the loader has queried had read before the load."""
        if (state := self._oldest) is None:
            return None
        if state.request is None or state.request.first_query != self._first_read:
            state.request = requests.Request(self._first_read)
        return requests.reads_of(state.request)

    def saw_uncommitted(self) -> bool:
        """Return whether the loader has queried a transaction whose writes can still be undone."""
        return any(self._uncommitted())

    def explain_writes(self) -> str:
        """Return the cause of ``saw_uncommitted()`` and its remedy, for a warning."""
        transaction, session = next(self._uncommitted(), (None, None))
        explanation = explain([transaction] if transaction else [], session)
        if not self._is_declared:
            explanation += (
                ". Also pass a session that the loader shares with its caller as session="
            )
        return explanation

    def _uncommitted(self) -> Iterator[tuple[OfConnection, Session | None]]:
        for transaction, reference in self._queried.copy().items():
            connection = reference()
            if connection is None or of_connection(connection) is not transaction:
                continue
            for session in transaction.sessions:
                if session.hash_key in self._unflushed:
                    yield transaction, session
            if transaction.changed and not autocommits(connection):
                yield transaction, transaction.session

    def has_borrowed(self) -> bool:
        """Return whether the loader has used its caller's session, or left a transaction to it."""
        return self._has_callers_session or any(each.is_open for each in self._queried.copy())

    def left_connection(self) -> bool:
        """Return whether the loader has kept a connection, other than in a session of its caller."""
        for reference in self._opened:
            if (connection := reference()) is not None and not connection.closed:
                transaction = of_connection(connection)
                session = transaction.session if transaction else None
                if session is None or not self._belongs_to_caller(session):
                    return True
        return False

    def _belongs_to_caller(self, session: Session) -> bool:
        """Return whether a session is older than the load, or the caller's request will close it."""
        if not session.hash_key > self._first_session > 0:
            return True
        context = self._app_context
        if context is None or context is not flask.live_app_context():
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
            self._has_callers_session |= self._belongs_to_caller(session)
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


loading: Final[ContextVar[LoadObserver | None]] = ContextVar("fencepost_rows", default=None)


# -- Names the uncommitted changes of SQLAlchemy's sessions and transactions, for a warning.

_MAX_ROWS: Final = 100


def explain(transactions: Sequence[OfConnection], session: Session | None = None) -> str:
    """Return the cause and the remedy of a load that is not cached. It runs no query."""
    names: list[str] = []
    if session is not None:
        with contextlib.suppress(RuntimeError):  # Another thread is changing the session.
            names += _unflushed(session)
        is_declared_writer = (own := current(session)) is not None and own.is_declared_writer
        if is_declared_writer and not any(each.first_write for each in transactions):
            names.append("a call of invalidate_on_commit()")
    advice = uncommitted.READ_FIRST
    for transaction in transactions:
        if transaction.first_write:
            names.append(uncommitted.name_write(transaction.first_write))
        elif transaction.began == UNKNOWN and not names:
            advice = (
                "it counts as a writer because it began before the first cache, "
                "so create one before the first query"
            )
    return uncommitted.explanation(names, advice)


def _unflushed(session: Session) -> Iterator[str]:
    for row in itertools.islice(session.dirty, _MAX_ROWS):
        state = instance_state(row)
        model = type(row).__name__
        attributes = sorted({*state.attrs.keys()} - state.unmodified)
        yield from [f"{model}.{name}" for name in attributes] or [model]
    for row in itertools.islice(session.new, _MAX_ROWS):
        yield f"a new {type(row).__name__}"
    for row in itertools.islice(session.deleted, _MAX_ROWS):
        yield f"a deleted {type(row).__name__}"


# -- What the listeners have recorded about the rows of SQLAlchemy's sessions.

_STATE: Final = "_fencepost_rows"
_MAX_SCANNED: Final = 100


class SessionState:
    """When the rows that a session has kept from earlier transactions were read."""

    rows_read = UNKNOWN
    expired = False  # The end of the last transaction expired every row.
    uses_cache = False
    has_attached = False  # A detached row has joined it at some time.
    request: requests.Request | None = None  # It counts the rejected loads since its first read.


tracking_failed: Final = threading.Event()


def fail_safe(listener: Callable[..., None]) -> Callable[..., None]:
    """Wrap a listener, so that a changed interface of SQLAlchemy only makes reads bypass the cache."""

    @functools.wraps(listener)
    def guarded(*args: object) -> None:
        try:
            listener(*args)
        except AttributeError, TypeError:  # Others, such as a time limit, belong to the caller.
            if not tracking_failed.is_set():
                tracking_failed.set()
                log.exception(
                    "cannot observe the sessions of this SQLAlchemy version, so reads with a "
                    "session now bypass the cache; upgrade fencepost or use an earlier SQLAlchemy"
                )

    return guarded


def state_of(session: Session) -> SessionState:
    """Return a session's record."""
    state: SessionState = vars(session).get(_STATE) or vars(session).setdefault(
        _STATE, SessionState()
    )
    return state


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
