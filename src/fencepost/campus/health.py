"""The probes behind ``/healthz`` and ``/metrics``. Each gives up after ``PROBE_TIMEOUT``."""

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import Final

import anyio.to_thread
from sqlalchemy import Engine, false, select
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from fencepost._core.keys import like_shard
from fencepost.campus.connections import stored_shards
from fencepost.campus.domain import booking_tables, detail_tables, end_tables, tables
from fencepost.campus.logs import log
from fencepost.errors import ConfigMismatch, FencepostError
from fencepost.jobs import outbox
from fencepost.journal.stalls import Stall, read_stalls
from fencepost.likes.base import engine_of
from fencepost.likes.sql import schema as likes_schema
from fencepost.sql import fence, guards
lazy from fencepost.campus.service import Campus

PROBE_TIMEOUT: Final = 1.0
SCHEMAS: Final = (
    tables.SCHEMA,
    booking_tables.SCHEMA,
    detail_tables.SCHEMA,
    end_tables.SCHEMA,
    fence.SCHEMA,
    guards.SCHEMA,
    likes_schema.SCHEMA,
    outbox.SCHEMA,
)


async def check(campus: Campus) -> dict[str, str]:
    """Return ``ok`` or a description of the failure, for ``database`` and for ``likes``."""
    # A thread that hangs is abandoned, so that the response still arrives in time.
    schema = anyio.to_thread.run_sync(_check_database, campus, abandon_on_cancel=True)
    database, redis, replaced = await asyncio.gather(
        _probe("database", schema), _probe("Redis", _ping(campus)), _is_replaced(campus)
    )
    if replaced:
        database = "the likes have moved to another database or server; restart with its URL"
    campus.metrics.redis_up.set(redis == "ok")
    return {"database": database, "likes": redis}


async def flush_stall(campus: Campus) -> Stall | None:
    """Return why likes are not reaching SQL, according to the flushers of all processes."""
    likes = campus.likes
    shards = [like_shard(likes.namespace, likes.name, n) for n in range(likes.options.shards)]
    with contextlib.suppress(FencepostError, TimeoutError):  # ``check`` reports these.
        async with asyncio.timeout(PROBE_TIMEOUT):
            stalls = filter(None, await read_stalls(campus.client.port, shards))
            return min(stalls, key=lambda stall: stall.rejected, default=None)  # The most serious.
    return None


async def _is_replaced(campus: Campus) -> bool:
    """Return whether another database has adopted the journal."""
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            await engine_of(campus.likes).shards.owner.verify(campus.client.port)
    except (FencepostError, SQLAlchemyError, TimeoutError) as error:
        return isinstance(error, ConfigMismatch)  # The other probes report an outage.
    return False


async def _probe(name: str, result: Awaitable[str]) -> str:
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            return await result
    except TimeoutError:
        return f"no response within {PROBE_TIMEOUT:g} s"
    except (FencepostError, SQLAlchemyError) as error:
        log.warning("the %s health check failed: %s", name, error)
        return "unreachable"


async def _ping(campus: Campus) -> str:
    await campus.client.command("PING")
    return "ok"


def _check_database(campus: Campus) -> str:
    state, likes = _check_schema(campus.engine), campus.likes
    if state != "ok":
        return state
    if stored_shards(campus.engine, likes.namespace) not in (None, likes.options.shards):
        return "the number of shards has changed; restart this process"
    return "ok"


def _check_schema(engine: Engine) -> str:
    with engine.connect() as connection:
        try:
            for schema in SCHEMAS:
                revision = connection.scalar(select(schema.version_table))
                is_newest = revision == schema.revisions[-1]
                if not (is_newest or schema.is_only_extended(connection, revision)):
                    return f"the {schema.name} tables belong to another version of fencepost"
                for table in schema.tables:  # This names every column and reads no rows.
                    connection.execute(select(table).where(false())).all()
        except DBAPIError as error:
            log.warning("the database schema is unusable: %s", error.orig)
            return "the schema is unusable"
    return "ok"
