"""The fence table, which stores the epoch and the newest fencing token of each journal shard.

A flusher obtains a token when it reads a batch and stores it here in the transaction that writes the
batch. A flusher that was paused in between finds a higher token and writes nothing.
"""

from pathlib import Path
from typing import Final

from sqlalchemy import BigInteger, Column, Connection, Integer, MetaData, Table, select, update

from fencepost.errors import ConfigMismatch
from fencepost.sql.dialects import insert_ignoring, is_mysql, read_latest
from fencepost.sql.migrations import Schema
from fencepost.sql.types import exact_string

metadata = MetaData()

fences = Table(
    "fencepost_fence",
    metadata,
    Column("scope", exact_string(255), primary_key=True),
    Column("epoch", BigInteger, nullable=False),  # increases when Redis has lost its data
    Column("fence", BigInteger, nullable=False),  # the newest fencing token in this epoch
    Column("shards", Integer, nullable=False),
)

# The processes that use each journal. See ``fencepost.sql.leases``.
leases = Table(
    "fencepost_lease",
    MetaData(),
    Column("scope", exact_string(255), primary_key=True),
    Column("holder", exact_string(32), primary_key=True),
    Column("address", exact_string(255), nullable=False),
    Column("server", exact_string(255), nullable=False),
    Column("database_id", exact_string(16), nullable=False),
    Column("renewed_ms", BigInteger, nullable=False),
    Column("expires_ms", BigInteger, nullable=False),
)

SCHEMA: Final = Schema("fence", [fences], Path(__file__).parent / "revisions" / "fence", [leases])

#: The schemas of all tables on ``metadata``. Like stores and write-behind gates add theirs on import,
#: so an application that uses both needs only one call of ``create_tables``.
journal_schemas: Final = [SCHEMA]


def shards_of(connection: Connection, scope: str) -> int | None:
    """Return the scope's recorded number of shards, or None if the scope has no row."""
    return connection.execute(select(fences.c.shards).where(fences.c.scope == scope)).scalar()


def register(connection: Connection, scope: str, shards: int, shard_scope: str) -> int:
    """Record or verify the scope's number of shards. Return the epoch of one shard, or 0 if it is new.

    Raises:
        ConfigMismatch: A different number is recorded.
    """
    recorded = shards_of(connection, scope)
    if recorded is None:
        row = {"scope": scope, "epoch": 0, "fence": 0, "shards": shards}
        connection.execute(insert_ignoring(connection, fences).values(row))
        recorded = shards_of(connection, scope)
    if recorded != shards:
        raise ConfigMismatch(
            f"{scope} was set up with {recorded} shards, but this process uses {shards}, which "
            f"would store an item in two shards. Set shards={recorded}"
        )
    epoch = select(fences.c.epoch).where(fences.c.scope == shard_scope)
    return connection.execute(epoch).scalar() or 0


def raise_epoch(connection: Connection, scope: str, seen: int, epoch: int) -> bool:
    """Set the epoch and reset the fencing token if the epoch is still ``seen`` (0 for a new scope)."""
    row = {"scope": scope, "epoch": 0, "fence": 0, "shards": 0}
    connection.execute(insert_ignoring(connection, fences).values(row))
    result = connection.execute(
        update(fences)
        .where(fences.c.scope == scope, fences.c.epoch == seen)
        .values(epoch=epoch, fence=0)
    )
    return result.rowcount == 1


def advance(connection: Connection, scope: str, epoch: int, fence: int) -> str:
    """Store a fencing token and lock the scope's row until the transaction ends.

    Returns:
        An empty string on success. Otherwise ``"epoch"`` or ``"fence"``, whichever is outdated.
    """
    result = connection.execute(
        update(fences)
        # An equal token passes, because a COMMIT whose reply was lost is repeated with it.
        .where(fences.c.scope == scope, fences.c.epoch == epoch, fences.c.fence <= fence)
        .values(fence=fence)
    )
    if result.rowcount == 1:
        return ""
    stored = read_latest(connection, select(fences).where(fences.c.scope == scope)).first()
    if stored is None or stored.epoch != epoch:
        return "epoch"
    # Without the FOUND_ROWS client flag, MySQL does not count a row that already had the value.
    return "" if is_mysql(connection.dialect) and stored.fence == fence else "fence"
