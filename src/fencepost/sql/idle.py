"""Bounds the time for which a frozen process can hold SQL locks.

PostgreSQL, MySQL and MariaDB end one of fencepost's transactions when its client has sent nothing for
``LIMIT`` seconds. The setting ends with the transaction. A stricter setting of the application is kept.
``fencepost.sql.user_code.allowance`` raises the limit for application code that is slow.

PostgreSQL does not count the time in which a statement or its result is only partly transferred. On
MySQL and MariaDB, the limit of a ``save_many`` ends just before its ``COMMIT``.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

from sqlalchemy import Connection

from fencepost.sql.types import MYSQL

LIMIT = 10.0
_POSTGRES_SETTING: Final = "'idle_in_transaction_session_timeout'"
POSTGRES_MS: Final = f"CAST(extract(epoch FROM CAST(current_setting({_POSTGRES_SETTING}) AS interval)) * 1000 AS int)"
POSTGRES_OWN: Final = "fencepost_own_idle_limit"
"""The key in ``Connection.info`` for the value that ``POSTGRES_MS`` had before the limit."""
MYSQL_RESTORE: Final = "@@session.wait_timeout = @fencepost_idle"
"""The assignment that undoes ``mysql_limit``. MySQL has no settings per transaction."""


def postgres_limit(seconds: float) -> str:
    """Return the expression that limits the current transaction's idle time."""
    value = f"least(nullif({POSTGRES_MS}, 0), {math.ceil(seconds * 1000)})"
    return f"set_config({_POSTGRES_SETTING}, CAST({value} AS text), true)"


def mysql_limit(seconds: float) -> str:
    """Return the assignments that limit the session's idle time until ``MYSQL_RESTORE``."""
    setting = "@@session.wait_timeout"
    value = f"CAST(LEAST({setting}, {math.ceil(seconds)}) AS UNSIGNED)"
    return f"@fencepost_idle = {setting}, {setting} = {value}"


def extend(connection: Connection, seconds: float) -> float:
    """Raise a transaction's limit, at most to the application's own setting. Return the new limit."""
    if connection.dialect.name in MYSQL:
        own = connection.exec_driver_sql("SELECT @fencepost_idle").scalar()
        seconds = min(seconds, own or math.inf)
        connection.exec_driver_sql(f"SET @@session.wait_timeout = {math.ceil(seconds)}")
    else:
        seconds = min(seconds, connection.info.get(POSTGRES_OWN, 0) / 1000 or math.inf)
        value = f"'{math.ceil(seconds * 1000)}'"
        connection.exec_driver_sql(f"SELECT set_config({_POSTGRES_SETTING}, {value}, true)").close()
    return seconds


def execute_many(connection: Connection, statement: Any, rows: Sequence[Mapping[str, Any]]) -> int:
    """Run a statement for each row, and return the rows written.

    psycopg's ``executemany()`` uses a pipeline, which suspends the limit until the next statement.
    """
    parts = rows if connection.dialect.driver == "psycopg" else [rows]
    return sum(connection.execute(statement, each).rowcount for each in parts)


def limit_transaction(connection: Connection) -> None:
    """Limit the idle time of a transaction that the application has opened and will end."""
    if connection.dialect.name == "postgresql":
        result = connection.exec_driver_sql(f"SELECT {POSTGRES_MS}, {postgres_limit(LIMIT)}")
        connection.info[POSTGRES_OWN] = result.scalar()
    elif connection.dialect.name in MYSQL and not connection.info.get(MYSQL_RESTORE):
        connection.exec_driver_sql(f"SET {mysql_limit(LIMIT)}")
        connection.info[MYSQL_RESTORE] = True


def restore_session(connection: Connection) -> None:
    """Undo ``limit_transaction`` as its transaction ends."""
    if connection.dialect.name not in MYSQL or connection.closed or connection.invalidated:
        return
    if connection.info.pop(MYSQL_RESTORE, False):
        connection.exec_driver_sql(f"SET {MYSQL_RESTORE}")
