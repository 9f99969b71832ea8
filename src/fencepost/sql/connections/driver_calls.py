"""Shows the watchdog the calls that SQLAlchemy makes to a driver on behalf of fencepost.

SQLAlchemy has no events around a pre-ping, a COMMIT or a connection attempt, so the methods of the
engine's dialect are wrapped. Outside a ``Watched`` block they only pass the call on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from sqlalchemy import Connection, Dialect, Engine, event
from sqlalchemy.util import await_only

from fencepost._core import sql_limits
from fencepost.sql.connections import connecting, events
from fencepost.sql.connections.watchdog import Wait
from fencepost.sql.types import MYSQL

_ON_CONNECTION: Final = ("do_ping", "do_commit", "do_rollback", "set_isolation_level")
_INSTALLED: Final = "_fencepost_watched"


def install(dialect: Dialect) -> None:
    """Wrap the methods of one engine's dialect, unless it is done or there is no server."""
    attributes = vars(dialect)
    if _INSTALLED in attributes or dialect.name not in ("postgresql", *MYSQL):
        return
    claim = object()
    if attributes.setdefault(_INSTALLED, claim) is not claim:  # Another thread was first.
        return
    closing = ["do_terminate"] if dialect.is_async else []  # Only async drivers wait in it.
    for name in (*events.ON_CURSOR, *_ON_CONNECTION, *closing):
        attributes[name] = _wrap(dialect, name)
    attributes["connect"] = partial(_connect, dialect, dialect.connect)


@cache
def install_on_all_engines() -> None:
    """Prepare each engine at its next use, because a loader or ``save_many`` can choose any."""

    @events.before_begin
    def before_begin(connection: Connection) -> None:
        install(connection.dialect)

    @event.listens_for(Engine, "do_connect")
    def before_connect(dialect: Dialect, *_: Any) -> None:
        install(dialect)


def _wrap(dialect: Dialect, name: str) -> Callable[..., Any]:
    method = getattr(dialect, name)
    on_cursor = name in events.ON_CURSOR

    def call(*args: Any, **kwargs: Any) -> Any:
        block = sql_limits.watched()
        if block is None or not block.active:
            return method(*args, **kwargs)
        connection = args[0]
        if on_cursor:
            owner = getattr(kwargs.get("context", args[-1]), "root_connection", None)
            if owner is None:
                return method(*args, **kwargs)
            connection = owner.connection
        with Wait(connection, _task() if dialect.is_async else None, name):
            return method(*args, **kwargs)

    return call


def _task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # The garbage collector can discard a connection in any thread.
        return None


def _connect(dialect: Dialect, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    block = sql_limits.watched()
    if block is None or not block.active:
        return method(*args, **kwargs)
    timeout = connecting.apply_timeout(dialect.driver, args, kwargs)
    attempt = partial(method, *args, **kwargs)
    address = connecting.address_of(dialect.name, kwargs)
    error = dialect.loaded_dbapi.OperationalError
    if dialect.is_async:
        return await_only(connecting.connect_async(attempt, address, timeout, error))
    return connecting.connect(attempt, address, timeout, error)
