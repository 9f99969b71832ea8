"""Finds the lock timeouts and deadlocks that application code has met in a flush's transaction.

A flush shortens the lock wait of its whole transaction. A hook that logs its errors would lose its
write to that short wait, and on MySQL a deadlock has undone the flush's own statements as well. The
flush therefore fails with such an error even if the application has caught it. The same holds for
a lost connection.
"""

import contextlib
import re
from collections.abc import Iterator
from typing import Final

from sqlalchemy import Connection, Dialect, event
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import DBAPIError, OperationalError

from fencepost._core.iterables import causes
from fencepost._libraries.sqlalchemy import undocumented
from fencepost.sql import failures

_NOWAIT: Final = re.compile(r"(?i)\bnowait\b")
_CAUGHT: Final = (
    "Catching a lock timeout in a hook does not save the batch; "
    "use NOWAIT or SKIP LOCKED to skip a locked row"
)
_met: Final[dict[Connection, list[DBAPIError]]] = {}


@contextlib.contextmanager
def raising(connection: Connection) -> Iterator[None]:
    """Raise the first lock conflict of a block, even if the block has caught or wrapped it."""
    outer = _met.get(connection)
    met = _met[connection] = []
    try:
        yield
    except Exception as error:
        if not met and (conflict := _behind(error, connection)):
            met.append(conflict)
        if not met:
            raise
    else:
        if met and failures.is_locked(met[0]):
            met[0].add_detail(_CAUGHT)
    finally:
        if outer is None:
            del _met[connection]
        else:
            _met[connection] = outer
    if met:
        raise met[0] from met[0].orig


def record(connection: Connection, error: Exception, statement: str) -> None:
    """Note the error of a statement for the ``raising`` block of its connection, if there is one."""
    met = _met.get(connection)
    if met is None or met or _NOWAIT.search(statement):  # NOWAIT asks for its error.
        return
    if conflict := _behind(error, connection):
        met.append(conflict)


@event.listens_for(Dialect, "handle_error")
def _on_error(context: ExceptionContext) -> None:
    error = context.sqlalchemy_exception
    if context.connection not in _met or not isinstance(error, DBAPIError):
        return
    if context.is_disconnect:
        _met[context.connection].append(error)
    else:
        record(context.connection, error, context.statement or "")


# A listener of the application that raises its own error ends the chain.
undocumented.move_listener_first(Dialect, "handle_error", _on_error)


def _behind(error: Exception, connection: Connection) -> DBAPIError | None:
    """Find a lock conflict among an error's causes, which may come straight from the driver."""
    for cause in causes(error):
        if isinstance(cause, DBAPIError):
            if cause.connection_invalidated:
                return None
            if failures.is_lock_conflict(cause):
                return cause
        elif isinstance(cause, connection.dialect.loaded_dbapi.Error):
            wrapped = OperationalError(None, None, cause)
            if failures.is_lock_conflict(wrapped):
                return wrapped
    return None
