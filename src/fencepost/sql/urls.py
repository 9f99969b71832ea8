"""Open a database from the URL that a command was given.

Options in a URL belong to its driver, so that driver is tried first, even if it is async. Another
driver for the same database is used if the URL names none, or names one that cannot be used.
"""

import secrets
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final, cast

from sqlalchemy import URL, Engine, create_engine, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError, OperationalError
from sqlalchemy.util import greenlet_spawn

from fencepost._core import platforms
from fencepost.errors import Refused, Unavailable

_MYSQL_DRIVERS: Final = ("pymysql", "mysqldb", "aiomysql")
_DRIVERS: Final = {
    "sqlite": ("pysqlite",),
    "postgresql": ("psycopg", "psycopg2", "asyncpg", "pg8000"),
    "mysql": _MYSQL_DRIVERS,
    "mariadb": _MYSQL_DRIVERS,
}
_ASYNCPG_TUNING: Final = ("prepared_statement_cache_size", "command_timeout", "async_fallback")

_PAUSE: Final = 0.01


class _UnknownOption(Refused):
    """A driver does not accept one of the URL's options."""


def with_engine[T](url: str, work: Callable[[Engine], T], *, read_only: bool = False) -> T:
    """Call ``work`` with a temporary engine. Do not call this in an event loop.

    Args:
        url: A SQLAlchemy URL with any driver.
        work: Sync code, which must use the engine in the calling thread only.
        read_only: Treat a missing SQLite file as an empty database instead of creating it.

    Raises:
        Refused: The URL is invalid or no driver is installed.
        Unavailable: The database is unreachable, or it reported an error to ``work``.
    """
    parsed = _parse(url)
    is_file = parsed.get_backend_name() == "sqlite" and "uri" not in parsed.query
    if read_only and is_file and not Path(parsed.database or "").exists():
        parsed = parsed.set(database=":memory:")
    errors = []
    for engine in _engines(parsed, 10, allow_async=True):
        try:
            if engine.dialect.is_async:
                return cast("T", platforms.run_on_selector_loop(greenlet_spawn(use, engine, work)))
            return use(engine, work)
        except _UnknownOption as error:
            errors.append(error)
    raise errors[0]


def sync_engine(url: str, connect_timeout: int, **options: Any) -> Engine:
    """Create an engine for use in threads. An async driver is replaced with a sync one.

    Args:
        url: A SQLAlchemy URL with any driver.
        connect_timeout: Seconds to wait for a connection, unless the URL sets a limit.
        **options: Arguments of ``create_engine``.

    Raises:
        Refused: The URL is invalid or no sync driver is installed.
    """
    return next(_engines(_parse(url), connect_timeout, allow_async=False, **options))


def use[T](engine: Engine, work: Callable[[Engine], T]) -> T:
    """Call ``work``, and then close the idle connections. A database error is ``Unavailable``."""
    try:
        _connect(engine)
        return work(engine)
    except DBAPIError as error:
        raise Unavailable(f"the database reported an error: {error.orig}") from error
    finally:
        engine.dispose()


def _connect(engine: Engine) -> None:
    try:
        engine.connect().close()
    except TypeError as error:
        raise _UnknownOption(f"{engine.driver} rejects the database URL: {error}") from error
    except Exception as error:  # SQLAlchemy does not wrap the connection errors of every driver.
        cause = str(getattr(error, "orig", error)) or type(error).__name__
        raise Unavailable(f"cannot connect to the database: {cause}") from error


def _parse(url: str) -> URL:
    try:
        parsed = make_url(url)
    except ArgumentError, ValueError:
        raise _invalid() from None
    # libpq and Django applications accept this scheme, although SQLAlchemy does not.
    return parsed.set(drivername="postgresql") if parsed.drivername == "postgres" else parsed


def _invalid() -> Refused:
    # SQLAlchemy's own message may quote the password.
    return Refused(
        "the database URL is invalid; expected sqlite:///PATH, "
        "postgresql+psycopg://USER@HOST/NAME or mysql+pymysql://USER@HOST/NAME"
    )


def _engines(url: URL, timeout: int, *, allow_async: bool, **options: Any) -> Iterator[Engine]:
    """Yield an engine for each installed driver, best first. There is at least one."""
    backend, _, named = url.drivername.partition("+")
    others = [_with_driver(url, name) for name in _DRIVERS.get(backend, ()) if name != named]
    found, missing = False, ""
    for candidate in [url, *others] if named or not others else others:
        try:
            if candidate.get_dialect().is_async and not allow_async:
                continue
            arguments = _connect_args(candidate, timeout)
            engine = create_engine(candidate, connect_args=arguments, **options)
        except ArgumentError, ValueError:
            raise _invalid() from None
        except ImportError as error:
            missing = missing or str(error)
            continue
        found = True
        yield engine
    if not found:
        raise Refused(f"{missing or 'no driver fits'}; install the `postgres` or `mysql` extra")


def _with_driver(url: URL, driver: str) -> URL:
    query = dict(url.query)
    if url.drivername == "postgresql+asyncpg":
        query = {name: value for name, value in query.items() if name not in _ASYNCPG_TUNING}
        if "ssl" in query:
            query["sslmode"] = query.pop("ssl")
    return url.set(drivername=f"{url.get_backend_name()}+{driver}", query=query)


def _connect_args(url: URL, timeout: int) -> dict[str, Any]:
    """Bound the time to connect, and avoid prepared statements that PgBouncer would mix up."""
    defaults: dict[str, Any] = {}
    match url.get_driver_name():
        case "psycopg" | "psycopg_async":
            defaults = {"connect_timeout": timeout, "prepare_threshold": None}
            defaults["client_encoding"] = "utf8"  # With SQL_ASCII, psycopg would return bytes.
        case "asyncpg":
            defaults = {
                "timeout": timeout,
                "statement_cache_size": 0,
                "prepared_statement_cache_size": 0,
                "prepared_statement_name_func": lambda: f"fencepost_{secrets.token_hex(8)}",
            }
        case "pg8000":
            pass  # Its only timeout would also limit each statement of a migration.
        case _ if url.get_backend_name() != "sqlite":
            defaults = {"connect_timeout": timeout}
    arguments = {name: value for name, value in defaults.items() if name not in url.query}
    if threshold := str(url.query.get("prepare_threshold", "")):  # psycopg does not take a string.
        arguments["prepare_threshold"] = None if threshold.lower() == "none" else int(threshold)
    return arguments


# -- Write-ahead logging for a SQLite file that fencepost owns.


def switch_to_wal(execute: Callable[[str], object], timeout: float) -> None:
    """Set the journal mode through a driver or SQLAlchemy, and retry for ``timeout`` seconds.

    The switch turns a read lock into a write lock. If another connection has that lock, SQLite fails
    at once instead of waiting for ``busy_timeout``, because the two could deadlock.
    """
    deadline = monotonic() + timeout
    while True:
        try:
            execute("PRAGMA journal_mode = WAL")
            return
        except (sqlite3.OperationalError, OperationalError) as error:
            cause = error.orig if isinstance(error, OperationalError) else error
            is_locked = getattr(cause, "sqlite_errorname", "").startswith("SQLITE_BUSY")
            if not is_locked or monotonic() >= deadline:
                raise
        sleep(_PAUSE)
