"""What the listeners have recorded about the rows of SQLAlchemy's sessions."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any, Final

from sqlalchemy import Connection, inspect
from sqlalchemy.orm import Session

from fencepost._transactions.sqlalchemy import UNKNOWN, of_connection
from fencepost.observe import log

_STATE: Final = "_fencepost_rows"
_MAX_SCANNED: Final = 100


class SessionState:
    """When the rows that a session has kept from earlier transactions were read."""

    rows_read = UNKNOWN
    expired = False  # The end of the last transaction expired every row.
    uses_cache = False
    has_attached = False  # A detached row has joined it at some time.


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


def session_of(connection: Connection) -> Session | None:
    """Return the session that is using a connection's transaction, if there is one."""
    transaction = of_connection(connection)
    return transaction.session if transaction else None
