"""Read a like shard's row in the fence table."""

from collections.abc import Sequence

from sqlalchemy import Connection, case, select, update

from fencepost.journal.protocol import NewEpoch, ShardId, ShardState
from fencepost.sql import fence
from fencepost.sql.dialects import can_skip_locked


def scope_of(shard: ShardId) -> str:
    """Return the shard's key in the fence and version tables."""
    return f"{shard.scope}:{shard.shard:03d}"


def read(connection: Connection, shard: ShardId) -> int | None:
    """Return the shard's epoch without writing, or None if ``register`` is needed.

    SQLite has a single write lock, which the calling application may be holding.
    """
    columns = fence.fences.c
    shards = select(columns.shards).where(columns.scope == shard.scope).scalar_subquery()
    epoch = select(columns.epoch).where(columns.scope == scope_of(shard)).scalar_subquery()
    row = connection.execute(select(shards.label("shards"), epoch.label("epoch"))).one()
    return row.epoch if row.shards == shard.shards else None


def read_states(connection: Connection, shards: Sequence[ShardId]) -> list[ShardState | None]:
    """Return the state of each shard in one statement, or None where ``register`` is needed."""
    columns = fence.fences.c
    scopes = {*map(scope_of, shards), *(shard.scope for shard in shards)}
    query = select(columns.scope, columns.shards, columns.epoch, columns.fence)
    rows = connection.execute(query.where(columns.scope.in_(scopes))).all()
    counts = {row.scope: row.shards for row in rows}
    states = {row.scope: ShardState(row.epoch, row.fence) for row in rows}
    return [
        states.get(scope_of(shard)) if counts.get(shard.scope) == shard.shards else None
        for shard in shards
    ]


def register(connection: Connection, shard: ShardId) -> int:
    """Record or verify the number of shards, and return the shard's epoch or 0."""
    return fence.register(connection, shard.scope, shard.shards, scope_of(shard))


def raise_many(connection: Connection, requests: Sequence[NewEpoch]) -> list[ShardId]:
    """Set the epochs that are still ``seen``, and return their shards. Skip locked rows."""
    columns = fence.fences.c
    by_scope = {scope_of(request.place): request for request in requests}
    query = select(columns.scope, columns.epoch).where(columns.scope.in_([*by_scope]))
    query = query.order_by(columns.scope).with_for_update(skip_locked=can_skip_locked(connection))
    rows = connection.execute(query).all()
    new = {scope: by_scope[scope].epoch for scope, epoch in rows if epoch == by_scope[scope].seen}
    if new:
        statement = update(fence.fences).where(columns.scope.in_([*new]))
        connection.execute(statement.values(epoch=case(new, value=columns.scope), fence=0))
    return [by_scope[scope].place for scope in new]


def committed_fence(connection: Connection, shard: ShardId) -> int:
    """Return the fencing token that the shard last committed, or 0."""
    columns = fence.fences.c
    return connection.scalar(select(columns.fence).where(columns.scope == scope_of(shard))) or 0
