"""Reads and changes a journal's number of shards in the fence table. This needs SQLAlchemy."""

from collections.abc import Callable
from functools import partial
from typing import Any

from sqlalchemy import Connection, Engine, select, update
from sqlalchemy.exc import DBAPIError

from fencepost._core.port import Port
from fencepost.errors import Unavailable
from fencepost.journal.protocol import ShardId
from fencepost.sql import dialects
from fencepost.sql.fence import fences, shards_of
from fencepost.sql.transactions import transact, transact_async


async def stored_count(io: Port, engine: Any, journal: ShardId) -> int | None:
    """Return the recorded number of shards, or None before the journal's first use."""
    return await _run(io, engine, lambda connection: shards_of(connection, journal.scope))


async def switch(
    io: Port, engine: Any, journal: ShardId, scopes: list[str], count: int, least: int
) -> None:
    """Record ``count``, and move the shards named by ``scopes`` to one epoch of at least ``least``."""

    def work(connection: Connection) -> None:
        connection.execute(update(fences).filter_by(scope=journal.scope).values(shards=count))
        rows = [{"scope": scope, "epoch": 0, "fence": 0, "shards": 0} for scope in scopes]
        connection.execute(dialects.insert_ignoring(connection, fences), rows)
        shards = fences.c.scope.in_(scopes)
        latest = max(connection.scalars(select(fences.c.epoch).where(shards).with_for_update()))
        epoch = max(latest + 1, least)
        connection.execute(update(fences).where(shards).values(epoch=epoch, fence=0))

    await _run(io, engine, work)


async def _run[T](io: Port, engine: Any, work: Callable[[Connection], T]) -> T:
    run: Any = transact if isinstance(engine, Engine) else transact_async
    try:
        result: T = await io.call(partial(run, engine, work, write=True))
    except DBAPIError as error:
        raise Unavailable(f"resharding failed and must be repeated: {error.orig}") from error
    return result
