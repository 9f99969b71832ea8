"""Cancel the SQL statements of a process whose job is being ended by force.

A database does not notice that its client has gone. It runs the statement to its end, and commits
it in autocommit mode. No driver lists its connections, so they are found through the garbage
collector. That costs nothing until a job must be ended, and changes no connection's settings.
"""

from __future__ import annotations

import contextlib
import copy
import gc
import sys
from typing import Any, Final

from fencepost.jobs.log import log

_ACTIVE: Final = 1  # This is libpq's PQTRANS_ACTIVE.


def _cancel_psycopg(connection: Any) -> None:
    if not connection.closed and connection.info.transaction_status == _ACTIVE:
        getattr(connection, "cancel_safe", connection.cancel)()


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
