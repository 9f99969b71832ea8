"""Read and delete outbox rows, on sync and async engines."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, TypeVar

from sqlalchemy import Connection, Engine, select, tuple_
from sqlalchemy.exc import DBAPIError

from fencepost._core.aio import run_to_completion
from fencepost.errors import Unavailable
from fencepost.jobs.outbox.deletion import delete_unlocked
from fencepost.jobs.outbox.protocol import Route, Row
from fencepost.jobs.outbox.tables import NowMs, outbox
from fencepost.sql import engines
from fencepost.sql.failures import is_locked
from fencepost.sql.transactions import transact, transact_async

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")
E = TypeVar("E", Engine, "AsyncEngine")
_ROWS = select(
    *[column for column in outbox.c if column.name != "task"],
    (NowMs() - outbox.c.at_ms).label("age_ms"),
).order_by(outbox.c.number)


def _read(connection: Connection, limit: int, excluded: Sequence[Route], after: int) -> list[Row]:
    query = _ROWS.where(outbox.c.number > after).limit(limit)
    if excluded:
        route = tuple_(outbox.c.namespace, outbox.c.queue, outbox.c.destination)
        query = query.where(route.not_in(excluded))
    return [Row(**row) for row in connection.execute(query).mappings()]


def _find(connection: Connection, queue: str, id: str) -> list[Row]:
    query = _ROWS.where(outbox.c.queue == queue, outbox.c.id == id)
    return [Row(**row) for row in connection.execute(query).mappings()]


def _delete(connection: Connection, rows: Sequence[Row]) -> list[Row]:
    deleted = delete_unlocked(connection, rows)
    return [row for row in rows if row.number not in deleted]


def _deletes_in_transaction(engine: Engine | AsyncEngine) -> bool:
    return (
        engine.dialect.name != "sqlite"
    )  # Its write transaction would wait for all other writers.


def _without_begin_listeners(engine: E) -> E:
    """Bypass the listeners of a SQLite engine, whose usual ``BEGIN IMMEDIATE`` waits for writers."""
    sync = engine if isinstance(engine, Engine) else engine.sync_engine
    # Listeners on the Engine class, such as the cache's, would apply to a new engine too.
    if sync.dialect.name != "sqlite" or not sync.dispatch.begin.listeners:
        return engine
    engines.prepare(engine)  # The application's engine must get a new pool after a fork.
    bare = Engine(sync.pool, sync.dialect, sync.url, execution_options=sync.get_execution_options())
    return bare if isinstance(engine, Engine) else type(engine)(bare)


@contextlib.contextmanager
def _unless_locked() -> Iterator[None]:
    try:
        yield
    except Unavailable as error:
        if not (isinstance(error.__cause__, DBAPIError) and is_locked(error.__cause__)):
            raise


class SyncStore:
    """The outbox table of a sync relay."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def read(self, limit: int, excluded: Sequence[Route], after: int) -> list[Row]:
        """Return the oldest rows beyond the number ``after``, except those of the excluded routes."""
        return self._transact(lambda db: _read(db, limit, excluded, after), write=False)

    def find(self, queue: str, id: str) -> list[Row]:
        """Return the rows of one job id."""
        return self._transact(lambda db: _find(db, queue, id), write=False)

    def delete(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Delete rows, and return those that another transaction may have locked."""
        write = _deletes_in_transaction(self._engine)
        with _unless_locked():
            rows = self._transact(lambda db: _delete(db, rows), write=write)
        return rows

    def _transact(self, work: Callable[[Connection], T], *, write: bool) -> T:
        return transact(_without_begin_listeners(self._engine), work, write=write)


class AsyncStore:
    """The outbox table of an async relay. A sync engine is used from threads."""

    def __init__(self, engine: Engine | AsyncEngine) -> None:
        self._engine = engine

    async def read(self, limit: int, excluded: Sequence[Route], after: int) -> list[Row]:
        """Return the oldest rows beyond the number ``after``, except those of the excluded routes."""
        return await self._transact(lambda db: _read(db, limit, excluded, after), write=False)

    async def find(self, queue: str, id: str) -> list[Row]:
        """Return the rows of one job id."""
        return await self._transact(lambda db: _find(db, queue, id), write=False)

    async def delete(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Delete rows, and return those that another transaction may have locked."""
        write = _deletes_in_transaction(self._engine)
        with _unless_locked():
            rows = await self._transact(lambda db: _delete(db, rows), write=write)
        return rows

    async def _transact(self, work: Callable[[Connection], T], *, write: bool) -> T:
        engine = self._engine
        if not isinstance(engine, Engine):
            return await transact_async(_without_begin_listeners(engine), work, write=write)
        # A cancelled caller waits for the thread, so that no transaction outlives the relay.
        result: T = await run_to_completion(
            lambda: transact(_without_begin_listeners(engine), work, write=write)
        )
        return result
