"""Cancel the SQL statements of a process whose job is being ended by force.

A database does not notice that its client has gone. It runs the statement to its end, and commits
it in autocommit mode. No driver lists its connections, so they are found through the garbage
collector. That costs nothing until a job must be ended, and changes no connection's settings.
"""

import contextlib
import copy
import gc
import logging
import socket
import struct
import sys
from typing import Any, Final

log: Final = logging.getLogger("fencepost.jobs")
_ACTIVE: Final = 1  # This is libpq's PQTRANS_ACTIVE.
_CANCEL_REQUEST: Final = 80877102  # The code of that message in the PostgreSQL protocol.
_TIMEOUT: Final = 2


def _cancel_psycopg(connection: Any) -> None:
    if not connection.closed and connection.info.transaction_status == _ACTIVE:
        getattr(connection, "cancel_safe", connection.cancel)()


def _cancel_pg8000(connection: Any) -> None:
    """Send PostgreSQL's cancel request, for which pg8000 has no method."""
    state = vars(connection)
    first = state.get("_usock")
    key = state.get("_backend_key_data")
    if first is None or key is None:
        return
    with socket.socket(first.family) as second:
        second.settimeout(_TIMEOUT)
        second.connect(first.getpeername())
        second.sendall(struct.pack("!II", 8 + len(key), _CANCEL_REQUEST) + key)
        second.recv(1)  # The server closes the connection when it has handled the request.


def _cancel_aiomysql(connection: Any) -> None:
    """Use PyMySQL, which aiomysql requires. A cancelled task only closes its connection."""
    state = vars(connection)
    if connection.closed and not state["_close_reason"]:
        return
    second = sys.modules["pymysql"].connect(
        host=connection.host,
        port=connection.port,
        unix_socket=connection.unix_socket,
        user=connection.user,
        password=state["_password"],
        ssl=state["_ssl_context"],
        connect_timeout=_TIMEOUT,
    )
    _kill_query(connection, second)


def _cancel_pymysql(connection: Any) -> None:
    if connection.open:
        second = copy.copy(connection)  # It keeps the address, credentials and TLS settings.
        vars(second).update(_sock=None, _rfile=None, _result=None)
        second.connect()
        _kill_query(connection, second)


def _cancel_django_mysql(wrapper: Any) -> None:
    """Connect with Django's settings, because mysqlclient does not keep its password."""
    if (connection := wrapper.connection) is not None:
        _kill_query(connection, wrapper.get_new_connection(wrapper.get_connection_params()))


def _kill_query(connection: Any, second: Any) -> None:
    with contextlib.closing(second):
        second.query(f"KILL QUERY {connection.thread_id():d}")


# asyncpg and psycopg's async connections cancel a statement when their task is cancelled.
_DRIVERS: Final = (
    ("psycopg", "Connection", _cancel_psycopg),
    ("psycopg2.extensions", "connection", _cancel_psycopg),
    ("pg8000.core", "CoreConnection", _cancel_pg8000),
    ("aiomysql.connection", "Connection", _cancel_aiomysql),
    ("pymysql.connections", "Connection", _cancel_pymysql),
    ("django.db.backends.mysql.base", "DatabaseWrapper", _cancel_django_mysql),
)


def cancel_queries() -> None:
    """Cancel the running statements of all threads. Call this only in a process that will end."""
    drivers = {
        cls: cancel
        for module, name, cancel in _DRIVERS
        if isinstance(cls := getattr(sys.modules.get(module), name, None), type)
    }
    if not drivers:
        return
    gc.unfreeze()  # The collector does not list frozen objects.
    classes = tuple(drivers)
    # isinstance() would evaluate lazy proxies.
    connections = [item for item in gc.get_objects() if issubclass(type(item), classes)]
    for connection in connections:
        cancel = next(drivers[cls] for cls in classes if isinstance(connection, cls))
        try:
            cancel(connection)
        except Exception as error:
            log.warning("an SQL statement of an ended job may still be running: %r", error)
