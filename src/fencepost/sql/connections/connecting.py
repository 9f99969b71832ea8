"""Limits the wait for a new database connection, and shows the watchdog each call to a driver.

A driver does not expose its socket until it has connected, and few drivers limit the whole handshake.
The attempt therefore runs in a thread or a task that the caller can leave behind.

A suspended database accepts the TCP connection at once, and answers when it has resumed. The caller's
limit therefore ends an attempt only if the host also ignores a second TCP connection.
"""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import math
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import Any, Final

from sqlalchemy import Connection, Dialect, Engine, event
from sqlalchemy.util import await_only, greenlet_spawn

from fencepost._core import sql_limits, threads
from fencepost._libraries.asyncio import new_task
from fencepost._libraries.sqlalchemy import events
from fencepost.sql.connections.watchdog import Wait
from fencepost.sql.types import MYSQL

Address = tuple[str, int]
TIMEOUT = 25
"""The seconds for connecting. A suspended database needs some of them to resume."""
GRACE = 2.0
"""The seconds in which a host must accept a TCP connection after the caller's limit."""
_start_thread: Final = partial(threads.try_start, "fencepost-sql-connect")
_POLL: Final = 0.1

_ON_CONNECTION: Final = ("do_ping", "do_commit", "do_rollback", "set_isolation_level")
_WRAPPERS: Final = "_fencepost_wrappers"
_INSTALLED: Final = "_fencepost_watched"


def address_of(vendor: str, parameters: dict[str, Any]) -> Address | None:
    """Return the server in a driver's ``parameters``, if they name exactly one TCP address."""
    host = parameters.get("hostaddr") or parameters.get("host")
    default = os.environ.get("PGPORT", "5432") if vendor == "postgresql" else "3306"
    port = str(parameters.get("port") or default)
    if not isinstance(host, str) or not host or host[0] in "/@" or "," in host:
        return None
    if not port.isdecimal() or parameters.keys() & {"unix_sock", "unix_socket", "sock"}:
        return None
    if not parameters.get("port") and parameters.keys() & {"service", "read_default_file"}:
        return None  # The file may name another port.
    return host, int(port)


def apply_timeout(driver: str, arguments: Sequence[Any], parameters: dict[str, Any]) -> float:
    """Return the time for an attempt. It is infinite if the driver's ``parameters`` now limit it."""
    if "connect_timeout" in parameters or "timeout" in parameters:
        return math.inf
    if not driver.startswith("psycopg"):
        return TIMEOUT
    # libpq's own timeout applies per host, so it goes on to the next one. A service file may set it.
    given = " ".join(map(str, (*arguments, *parameters)))
    in_environment = "PGCONNECT_TIMEOUT" in os.environ or "PGSERVICE" in os.environ
    if not (in_environment or "connect_timeout" in given or "service" in given):
        parameters["connect_timeout"] = TIMEOUT
    return math.inf


def connect(
    open_connection: Callable[[], Any],
    address: Address | None,
    timeout: float,
    error: type[Exception],
) -> Any:
    """Return a sync driver's connection. Raise ``error`` after ``timeout`` or the caller's limit."""
    attempt: concurrent.futures.Future[Any] = concurrent.futures.Future()
    run = partial(threads.settle, attempt, partial(contextvars.copy_context().run, open_connection))
    is_limited = timeout < math.inf or sql_limits.current() is not None
    if not is_limited or _sockets_belong_to_one_thread() or not _start_thread(run):
        return open_connection()
    try:
        with Wait(None) as wait:
            for seconds in _polls(wait, address, timeout, error):
                if concurrent.futures.wait([attempt], seconds).done:
                    break
    except BaseException:
        attempt.add_done_callback(_close)
        raise
    return attempt.result()


async def connect_async(
    open_connection: Callable[[], Any],
    address: Address | None,
    timeout: float,
    error: type[Exception],
) -> Any:
    """Return SQLAlchemy's adapter for an async driver's connection, with the limits of ``connect``."""
    attempt = new_task(greenlet_spawn(open_connection))
    try:
        with Wait(None, task=asyncio.current_task()) as wait:
            for seconds in _polls(wait, address, timeout, error):
                await asyncio.wait([attempt], timeout=seconds)
                if attempt.done():
                    break
    except Exception, asyncio.CancelledError:
        attempt.cancel()
        await asyncio.wait([attempt])
        if not attempt.cancelled():
            await greenlet_spawn(_close, attempt)
        raise
    return attempt.result()


def _sockets_belong_to_one_thread() -> bool:
    """Return whether gevent would bind a new socket to the event loop of a native helper thread."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None:
        return False
    return bool(monkey.is_module_patched("socket") and not monkey.is_module_patched("threading"))


def _polls(
    wait: Wait, address: Address | None, timeout: float, error: type[Exception]
) -> Iterator[float]:
    """Yield times to wait, and then raise. A blocked loop or a frozen process uses up only one."""
    waited = 0.0
    give_up_at = math.inf
    answered = threading.Event()
    while waited < timeout:
        yield _POLL
        waited += _POLL
        limit = wait.expired_limit()
        if limit is None or answered.is_set():
            continue
        if waited >= give_up_at:
            limit.has_cut = True
            break
        if give_up_at == math.inf:
            is_probing = address is not None and _start_thread(partial(_probe, address, answered))
            if limit.has_cut:  # A gateway may have dropped only that connection.
                give_up_at = waited + GRACE / 4
            elif is_probing:
                give_up_at = waited + GRACE
    raise error(f"the database has not responded to a new connection for {waited:.1f} s")


def _probe(address: Address, answered: threading.Event) -> None:
    """Set ``answered`` if the host accepts or refuses a TCP connection. No data is sent."""
    with contextlib.suppress(OSError):
        with contextlib.suppress(ConnectionError):
            socket.create_connection(address, GRACE).close()
        answered.set()


def _close(attempt: concurrent.futures.Future[Any] | asyncio.Task[Any]) -> None:
    with contextlib.suppress(Exception):
        attempt.result().close()


# -- Showing the watchdog the calls that SQLAlchemy makes to a driver.
#
# SQLAlchemy has no events around a pre-ping, a COMMIT or a connection attempt, so the methods of the
# engine's dialect are wrapped. Outside a ``Watched`` block they only pass the call on.


def install(dialect: Dialect) -> None:
    """Wrap the methods of one engine's dialect, unless it is done or there is no server."""
    attributes = vars(dialect)
    if _INSTALLED in attributes or dialect.name not in ("postgresql", *MYSQL):
        return
    closing = ["do_terminate"] if dialect.is_async else []  # Only async drivers wait in it.
    names = (*events.ON_CURSOR, *_ON_CONNECTION, *closing)
    wrappers = {name: _wrap(dialect, name) for name in names}
    wrappers["connect"] = partial(_connect, dialect, dialect.connect)
    # Concurrent callers all install the first one's wrappers. None may go on without its time limits.
    attributes.update(attributes.setdefault(_WRAPPERS, wrappers))
    attributes[_INSTALLED] = True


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
    timeout = apply_timeout(dialect.driver, args, kwargs)
    attempt = partial(method, *args, **kwargs)
    address = address_of(dialect.name, kwargs)
    error = dialect.loaded_dbapi.OperationalError
    if dialect.is_async:
        return await_only(connect_async(attempt, address, timeout, error))
    return connect(attempt, address, timeout, error)
