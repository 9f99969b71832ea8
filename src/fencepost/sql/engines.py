"""Borrow the application's engine safely."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from sqlalchemy import Engine
from sqlalchemy.pool import Pool, SingletonThreadPool, StaticPool

from fencepost._core.forks import PerProcess
from fencepost.errors import Refused, Unavailable

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine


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
