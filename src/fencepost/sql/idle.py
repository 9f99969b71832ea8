"""Bounds the time for which a frozen process can hold SQL locks.

PostgreSQL, MySQL and MariaDB end one of fencepost's transactions when its client has sent nothing for
``LIMIT`` seconds. The setting ends with the transaction. A stricter setting of the application is kept.
``fencepost.sql.allowance`` raises the limit for application code that is slow.
"""

from __future__ import annotations

import math
from typing import Final

from sqlalchemy import Connection

from fencepost.sql.types import MYSQL

LIMIT = 10.0
_POSTGRES_SETTING: Final = "'idle_in_transaction_session_timeout'"
_POSTGRES_MS: Final = f"CAST(extract(epoch FROM CAST(current_setting({_POSTGRES_SETTING}) AS interval)) * 1000 AS int)"
MYSQL_RESTORE: Final = "@@session.wait_timeout = @fencepost_idle"
"""The assignment that undoes ``mysql_limit``. MySQL has no settings per transaction."""


def postgres_limit(seconds: float) -> str:
    """Return the expression that limits the current transaction's idle time."""
    value = f"least(nullif({_POSTGRES_MS}, 0), {math.ceil(seconds * 1000)})"
    return f"set_config({_POSTGRES_SETTING}, CAST({value} AS text), true)"


def mysql_limit(seconds: float) -> str:
    """Return the assignments that limit the session's idle time until ``MYSQL_RESTORE``."""
    setting = "@@session.wait_timeout"
    value = f"CAST(LEAST({setting}, {math.ceil(seconds)}) AS UNSIGNED)"
    return f"@fencepost_idle = {setting}, {setting} = {value}"


def extend(connection: Connection, seconds: float) -> None:
    """Raise the limit of a transaction that has the usual one."""
    if connection.dialect.name in MYSQL:
        value = f"CAST(LEAST(@fencepost_idle, {math.ceil(seconds)}) AS UNSIGNED)"
        connection.exec_driver_sql(f"SET @@session.wait_timeout = {value}")
    else:
        connection.exec_driver_sql(
            f"SELECT set_config({_POSTGRES_SETTING}, '{math.ceil(seconds * 1000)}', true) "
            f"WHERE {_POSTGRES_MS} >= {math.ceil(LIMIT * 1000)}"
        ).close()


def limit_transaction(connection: Connection) -> None:
    """Limit the idle time of a transaction that the application has opened and will end."""
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql(f"SELECT {postgres_limit(LIMIT)}").close()
    elif connection.dialect.name in MYSQL and not connection.info.get(MYSQL_RESTORE):
        connection.exec_driver_sql(f"SET {mysql_limit(LIMIT)}")
        connection.info[MYSQL_RESTORE] = True


def restore_session(connection: Connection) -> None:
    """Undo ``limit_transaction`` as its transaction ends."""
    if connection.dialect.name not in MYSQL or connection.closed or connection.invalidated:
        return
    if connection.info.pop(MYSQL_RESTORE, False):
        connection.exec_driver_sql(f"SET {MYSQL_RESTORE}")
