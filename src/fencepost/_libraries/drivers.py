"""The private attributes of database drivers. Check this module when one of them is updated."""

# ruff: noqa: SLF001

import traceback
from typing import Any, Final

_LIBPQ_FAILED: Final = 3
_LIBPQ_STATES: Final = {0: False, 2: True, _LIBPQ_FAILED: True}


def mysql_connector_autocommit(driver: Any) -> bool:
    """Return the mode that the driver has last set. Its public attribute sends a query."""
    return bool(driver._autocommit)


def has_transaction(driver: Any) -> bool | None:
    """Return whether the server's last reply has shown an open transaction, or None if unknown."""
    try:
        if hasattr(driver, "pgconn"):  # psycopg, whose `info` builds an object at each use.
            return _LIBPQ_STATES[driver.pgconn.transaction_status]
        if hasattr(driver, "is_in_transaction"):  # asyncpg
            return None if driver.is_closed() else bool(driver.is_in_transaction())
        if hasattr(driver, "in_transaction"):  # SQLite and mysql-connector
            return bool(driver.in_transaction)
        if hasattr(driver, "server_status"):  # PyMySQL and aiomysql
            # The flag lacks the later statements of a script until their results are read.
            has_unread = driver._result is not None and driver._result.has_next
            return None if has_unread else bool(driver.server_status & 1)
        if hasattr(driver, "_in_transaction"):
            return pg8000_in_transaction(driver)
        return _LIBPQ_STATES[driver.info.transaction_status]
    except Exception:  # It is closed, or it has no flag, like mysqlclient.
        return None


def has_failed_transaction(driver: Any) -> bool:
    """Return whether psycopg shows that a ``COMMIT`` would roll back."""
    return getattr(getattr(driver, "info", None), "transaction_status", None) == _LIBPQ_FAILED


def socket_descriptor(driver: Any) -> int:
    """Return the descriptor of a connection's socket, or else raise. Its waits then have no limit."""
    # asyncpg and aiomysql have a transport, pg8000 and PyMySQL a socket, and the others fileno().
    if transport := getattr(driver, "_transport", None) or getattr(driver, "_writer", None):
        return int(transport.get_extra_info("socket").fileno())
    owner = getattr(driver, "_usock", None) or getattr(driver, "_sock", None) or driver
    return int(owner.fileno())


def pg8000_in_transaction(driver: Any) -> bool:
    """Return whether a connection of pg8000 has an open transaction."""
    return bool(driver._in_transaction)


def pg8000_ssl_reply(error: BaseException) -> object:
    """Return the reply that pg8000 has reported as a refusal of SSL, or None if it is unknown.

    A real refusal is "N". pg8000 raises the same error for a closed connection, and only a local
    variable keeps the difference. A second connection could reach a server in another state.
    """
    if str(error) != "Server refuses SSL":
        return None
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return frames[-1].f_locals.get("resp") if frames else None


def keeps_prepared_statements(pooled: Any) -> bool:
    """Return whether the statement caches of asyncpg and of its adapter are known to be on."""
    cache = getattr(pooled.dbapi_connection, "_prepared_statement_cache", None)
    config = getattr(pooled.driver_connection, "_config", None)
    return cache is not None and bool(getattr(config, "statement_cache_size", 0))


def asyncpg_address(driver: Any) -> Any:
    """Return a connection's socket path, or its host and port, or None if they are unknown."""
    return getattr(driver, "_addr", None)


def asyncpg_record_factory(asyncpg: Any) -> Any:
    """Return the constructor of records."""
    return asyncpg.protocol.protocol._create_record
