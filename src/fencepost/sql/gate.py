"""The fencing check for write-behind, made in the transaction that saves a batch.

::

    gate = SqlGate(engine)

    def save_many(batch):
        with engine.begin() as connection:
            for entry in gate.admit(connection, batch):
                connection.execute(...)

    writes = products.behind(save_many, gate=gate)

``admit`` rejects the batch of a flusher that has been replaced. It also filters out entries that
were already saved, which reappear when a failover restores an older journal. The gate uses one row
per shard in ``fencepost_fence`` and one row per key ever written in ``fencepost_saved``.
"""

from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any, Final

from sqlalchemy import BigInteger, Column, Connection, Engine, Table, select, update
lazy from sqlalchemy.ext.asyncio import AsyncEngine

from fencepost._core.iterables import batches
from fencepost._core.keys import shorten
from fencepost.errors import Superseded
from fencepost.journal.policy import Control
from fencepost.sql import controls, dialects, fence, migrations
from fencepost.sql.transactions import transact, transact_async
from fencepost.sql.types import exact_string
from fencepost.sql.user_code import save_many
lazy from fencepost.journal.protocol import ShardId

_SEQUENCE_BITS: Final = 32  # The bits of a version below its epoch.

saved = Table(
    "fencepost_saved",
    fence.metadata,
    Column("scope", exact_string(255), primary_key=True),
    Column("key", exact_string(255), primary_key=True),
    Column("version", BigInteger, nullable=False),  # the newest version that was saved
)

SCHEMA: Final = migrations.Schema("gate", [saved], Path(__file__).parent / "revisions" / "gate")
fence.journal_schemas.append(SCHEMA)


def admit(connection: Connection, batch: Any) -> list[Any]:
    """Return the entries of a batch that this transaction must save. Call it before any other query.

    Args:
        connection: The connection whose transaction saves the entries. On PostgreSQL, use the
            default isolation level, READ COMMITTED.
        batch: The batch that ``save_many`` received.

    Returns:
        The entries, except those that were already saved at the same or a newer version.

    Raises:
        Superseded: A newer flusher has written, or Redis has lost its data. Roll back.
    """
    # Advance the fence first. Its row lock serializes all transactions that save this shard.
    with save_many.locking_shard(connection):
        if outdated := fence.advance(connection, batch.scope, batch.epoch, batch.fence):
            message = f"{batch.scope} was saved at a newer {outdated}; roll back"
            raise Superseded(message, by=outdated)
    entries = {shorten(entry.key): entry for entry in batch.entries}
    versions = dict(_saved_versions(connection, batch.scope, list(entries)))
    if dialects.is_autocommit(connection):
        # The version is committed before its value, so it does not prove that the value was saved.
        versions = {key: version - 1 for key, version in versions.items()}
    fresh = {key: entry for key, entry in entries.items() if entry.version > versions.get(key, -1)}
    if fresh:
        rows = [
            {"scope": batch.scope, "key": key, "version": entry.version}
            for key, entry in fresh.items()
        ]
        connection.execute(dialects.upsert(connection, saved, ["scope", "key"], ["version"]), rows)
    return list(fresh.values())


def _saved_versions(
    connection: Connection, scope: str, keys: list[str]
) -> Iterable[tuple[str, int]]:
    if keys and dialects.is_mysql(connection.dialect):
        # A locking read of a missing key locks the gap around it, and flushers of neighbouring
        # shards then deadlock on their inserts. Upserting a placeholder locks only that row.
        rows = [{"scope": scope, "key": key, "version": -1} for key in sorted(keys)]
        connection.execute(dialects.insert_ignoring(connection, saved), rows)
    query = select(saved.c.key, saved.c.version).where(saved.c.scope == scope)
    for batch in batches(keys):
        yield from dialects.read_latest(connection, query.where(saved.c.key.in_(batch)))


def _scope(shard: ShardId) -> str:
    return f"{shard.scope}/{shard.shard}"


def _epoch(shard: ShardId, connection: Connection) -> int:
    return fence.register(connection, shard.scope, shard.shards, _scope(shard))


def _raise_epoch(shard: ShardId, seen: int, epoch: int, connection: Connection) -> bool:
    return fence.raise_epoch(connection, _scope(shard), seen, epoch)


def _overtaken(shard: ShardId, keys: list[str], epoch: int, connection: Connection) -> int:
    """Count the keys that were saved after ``epoch``. Those newer values stay."""
    rows = select(saved.c.key).where(saved.c.scope == _scope(shard))
    newer = saved.c.key.in_(map(shorten, keys)), saved.c.version >= (epoch + 1) << _SEQUENCE_BITS
    return len(connection.execute(rows.where(*newer)).all())


def _probe(shard: ShardId, error: Exception, connection: Connection) -> Control:
    columns = fence.fences.c
    rewrite = update(fence.fences).where(columns.scope == _scope(shard)).values(fence=columns.fence)
    connection.execute(rewrite)
    return controls.examine(error, connection)


class SqlGate:
    """The write-behind fencing check for a sync SQLAlchemy engine. Pass it as ``behind(gate=...)``."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine

    def create_tables(self) -> None:
        """Create or upgrade the gate's tables. Every process may call this at start-up."""
        migrations.upgrade(self.engine, *fence.journal_schemas)

    def epoch(self, place: ShardId) -> int:
        """Return the shard's epoch, or 0 for a new shard. The journal calls this."""
        return transact(self.engine, partial(_epoch, place), write=True)

    def raise_epoch(self, place: ShardId, seen: int, epoch: int) -> bool:
        """Set the shard's epoch if it is still ``seen``, and return whether it was set."""
        return transact(self.engine, partial(_raise_epoch, place, seen, epoch), write=True)

    def overtaken(self, place: ShardId, keys: list[str], epoch: int) -> Any:
        """Count the pending values that another server has overtaken. The journal calls this."""
        return transact(self.engine, partial(_overtaken, place, keys, epoch), write=False)

    def probe(self, place: ShardId, error: Exception) -> Control:
        """Test the database after ``save_many`` raised ``error``. The journal calls this.

        Raises:
            Unavailable: The database accepts no writes.
        """
        return transact(self.engine, partial(_probe, place, error), write=True)

    def admit(self, connection: Connection, batch: Any) -> list[Any]:
        """Return the batch's unsaved entries. Call this first in the transaction that saves them.

        Raises:
            Superseded: A newer flusher has written, or Redis has lost its data. Roll back.
        """
        return admit(connection, batch)


class AsyncSqlGate:
    """The write-behind fencing check for an async SQLAlchemy engine. Pass it as ``behind(gate=...)``."""

    def __init__(self, engine: AsyncEngine) -> None:
        self.engine = engine

    async def create_tables(self) -> None:
        """Create or upgrade the gate's tables. Every process may call this at start-up."""
        await migrations.upgrade_async(self.engine, *fence.journal_schemas)

    async def epoch(self, place: ShardId) -> int:
        """Return the shard's epoch, or 0 for a new shard. The journal calls this."""
        return await transact_async(self.engine, partial(_epoch, place), write=True)

    async def raise_epoch(self, place: ShardId, seen: int, epoch: int) -> bool:
        """Set the shard's epoch if it is still ``seen``, and return whether it was set."""
        work = partial(_raise_epoch, place, seen, epoch)
        return await transact_async(self.engine, work, write=True)

    async def overtaken(self, place: ShardId, keys: list[str], epoch: int) -> Any:
        """Count the pending values that another server has overtaken. The journal calls this."""
        work = partial(_overtaken, place, keys, epoch)
        return await transact_async(self.engine, work, write=False)

    async def probe(self, place: ShardId, error: Exception) -> Control:
        """Test the database after ``save_many`` raised ``error``. The journal calls this.

        Raises:
            Unavailable: The database accepts no writes.
        """
        return await transact_async(self.engine, partial(_probe, place, error), write=True)

    def admit(self, connection: Connection, batch: Any) -> list[Any]:
        """Return the batch's unsaved entries. Call this first in the transaction that saves them.

        Use it as ``await connection.run_sync(gate.admit, batch)``.

        Raises:
            Superseded: A newer flusher has written, or Redis has lost its data. Roll back.
        """
        return admit(connection, batch)
