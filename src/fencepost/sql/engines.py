"""Borrow the application's engine safely, or open one for a command."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from sqlalchemy import Engine, create_engine, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError
from sqlalchemy.pool import Pool, SingletonThreadPool, StaticPool

from fencepost._core.forks import PerProcess
from fencepost.errors import Refused, Unavailable

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

_SYNC_DRIVERS: Final = {
    "sqlite": "pysqlite",
    "postgresql": "psycopg",
    "mysql": "pymysql",
    "mariadb": "pymysql",
}


class _EngineRegistry(PerProcess):
    """Gives each engine that fencepost has used a new pool after a fork.

    A parent and child that shared a connection would read each other's rows.
    """

    __slots__ = ("_inherited_pools", "engines")

    def __init__(self) -> None:
        self.engines: WeakSet[Engine] = WeakSet()
        # These references stop the garbage collector from closing the parent's connections.
        self._inherited_pools: list[Pool] = []
        super().__init__()

    def _init_process_state(self) -> None:
        for engine in list(self.engines):
            # These two pools may hold an in-memory database, which a new pool would lose.
            if not isinstance(engine.pool, StaticPool | SingletonThreadPool):
                self._inherited_pools.append(engine.pool)
                engine.dispose(close=False)


_registry: Final = _EngineRegistry()


def prepare(engine: Engine | AsyncEngine) -> None:
    """Register the engine for fork handling and check that it can provide a private transaction.

    ``StaticPool`` gives the same connection to every caller. Call this before checking one out,
    because returning it rolls back any transaction that is open on it.

    Raises:
        Refused: Async tasks would share the only connection.
        Unavailable: The only connection is in another transaction.
    """
    _registry.engines.add(engine if isinstance(engine, Engine) else engine.sync_engine)
    if engine.dialect.name != "sqlite" or not isinstance(engine.pool, StaticPool):
        return
    problem = "this SQLite engine has a single shared connection (StaticPool)"
    if engine.dialect.is_async:
        raise Refused(f"{problem}, so concurrent transactions would mix; use a database file")
    driver: Any = engine.pool.connection.dbapi_connection
    if driver is not None and driver.in_transaction:
        raise Unavailable(
            f"{problem}, which is in the middle of another transaction, so nothing was applied; "
            "commit first or use a database file"
        )


@contextlib.contextmanager
def temporary(url: str, *, read_only: bool = False) -> Iterator[Engine]:
    """Open a sync engine for one command. The URL may name an async driver.

    Args:
        url: A SQLAlchemy URL.
        read_only: Treat a missing SQLite file as an empty database instead of creating it.

    Raises:
        Refused: The URL is invalid or its driver is not installed.
        Unavailable: The database reported an error inside the block.
    """
    try:
        parsed = make_url(url)
        backend, _, driver = parsed.drivername.partition("+")
        if backend in _SYNC_DRIVERS and (not driver or parsed.get_dialect().is_async):
            parsed = parsed.set(drivername=f"{backend}+{_SYNC_DRIVERS[backend]}")
        if backend != "sqlite":
            parsed = parsed.set(query={"connect_timeout": "10", **parsed.query})
        elif read_only and "uri" not in parsed.query and not Path(parsed.database or "").exists():
            parsed = parsed.set(database=":memory:")
        engine = create_engine(parsed)
    except (ArgumentError, ValueError):
        # The original message may quote the password.
        raise Refused(
            "the database URL is invalid; expected sqlite:///PATH, "
            "postgresql+psycopg://USER@HOST/NAME or mysql+pymysql://USER@HOST/NAME"
        ) from None
    except ImportError as error:
        raise Refused(f"{error}; install the `postgres` or `mysql` extra") from error
    try:
        yield engine
    except DBAPIError as error:
        raise Unavailable(f"the database reported an error: {error.orig}") from error
    finally:
        engine.dispose()
