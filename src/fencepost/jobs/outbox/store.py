"""Read and delete outbox rows, on sync and async engines."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, TypeVar

from sqlalchemy import Connection, Engine, delete, select, tuple_

from fencepost._core.aio import run_to_completion
from fencepost.jobs.outbox.protocol import Route, Row
from fencepost.jobs.outbox.tables import NowMs, outbox
from fencepost.sql.transactions import transact, transact_async

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine

T = TypeVar("T")
_ROWS = select(
    *[column for column in outbox.c if column.name != "task"],
    (NowMs() - outbox.c.at_ms).label("age_ms"),
).order_by(outbox.c.number)


def _read(connection: Connection, limit: int, excluded: Sequence[Route]) -> list[Row]:
    query = _ROWS.limit(limit)
    if excluded:
        route = tuple_(outbox.c.namespace, outbox.c.queue, outbox.c.destination)
        query = query.where(route.not_in(excluded))
    return [Row(**row) for row in connection.execute(query).mappings()]


def _find(connection: Connection, queue: str, id: str) -> list[Row]:
    query = _ROWS.where(outbox.c.queue == queue, outbox.c.id == id)
    return [Row(**row) for row in connection.execute(query).mappings()]


def _delete(connection: Connection, rows: Sequence[Row]) -> None:
    # The row number alone is not enough, because a table may reuse numbers after a restore.
    identity = tuple_(outbox.c.number, outbox.c.at_ms, outbox.c.id)
    connection.execute(
        delete(outbox).where(
            outbox.c.number.in_([row.number for row in rows]),
            identity.in_([(row.number, row.at_ms, row.id) for row in rows]),
        )
    )


class SyncStore:
    """The outbox table of a sync relay."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def read(self, limit: int, excluded: Sequence[Route]) -> list[Row]:
        """Return the oldest rows that do not have one of the excluded routes."""
        return transact(self._engine, lambda db: _read(db, limit, excluded), write=False)

    def find(self, queue: str, id: str) -> list[Row]:
        """Return the rows of one job id."""
        return transact(self._engine, lambda db: _find(db, queue, id), write=False)

    def delete(self, rows: Sequence[Row]) -> None:
        """Delete rows, ignoring those that are already gone."""
        transact(self._engine, lambda db: _delete(db, rows), write=True)


class AsyncStore:
    """The outbox table of an async relay. A sync engine is used from threads."""

    def __init__(self, engine: Engine | AsyncEngine) -> None:
        self._engine = engine

    async def read(self, limit: int, excluded: Sequence[Route]) -> list[Row]:
        """Return the oldest rows that do not have one of the excluded routes."""
        return await self._transact(lambda db: _read(db, limit, excluded), write=False)

    async def find(self, queue: str, id: str) -> list[Row]:
        """Return the rows of one job id."""
        return await self._transact(lambda db: _find(db, queue, id), write=False)

    async def delete(self, rows: Sequence[Row]) -> None:
        """Delete rows, ignoring those that are already gone."""
        await self._transact(lambda db: _delete(db, rows), write=True)

    async def _transact(self, work: Callable[[Connection], T], *, write: bool) -> T:
        engine = self._engine
        if not isinstance(engine, Engine):
            return await transact_async(engine, work, write=write)
        # A cancelled caller waits for the thread, so that no transaction outlives the relay.
        result: T = await run_to_completion(lambda: transact(engine, work, write=write))
        return result
