"""Opens everything that campus needs, in order, and closes it in reverse."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from sqlalchemy.exc import SQLAlchemyError
from starlette.concurrency import run_in_threadpool

from fencepost.campus.connections import open_client, open_likes, open_store
from fencepost.campus.domain.activities import Activities
from fencepost.campus.domain.catalogue import Catalogue
from fencepost.campus.domain.reservations import Desk
from fencepost.campus.domain.samples import samples
from fencepost.campus.domain.tables import create_tables, open_engine
from fencepost.campus.health import PROBE_TIMEOUT
from fencepost.campus.logs import log
from fencepost.campus.metrics import collectors
from fencepost.campus.security import Sessions, load_secret
from fencepost.campus.service import Campus
from fencepost.errors import (
    FencepostError,
    Refused,
    Unavailable,
)
from fencepost.hotkeys import HotKeysOptions
from fencepost.jobs import outbox
from fencepost.server import start

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from fencepost.campus.settings import Settings
    from fencepost.likes import AsyncLikes


def open_data(settings: Settings) -> str:
    """Make the data directory, for its owner alone; the key that signs sessions, which is kept there."""
    try:
        settings.data.mkdir(mode=0o700, parents=True, exist_ok=True)
        return settings.secret or load_secret(settings.data / "secret")
    except OSError as error:
        raise Refused(f"{settings.data} can't be the data directory: {error}") from error


@asynccontextmanager
async def open_campus(settings: Settings) -> AsyncIterator[Campus]:
    """Open everything in order, and close it in the other order, the flusher first.

    Raises:
        FencepostError: The like server does not answer, or a setting does not fit.
        SQLAlchemyError: The database does not answer.
    """
    secret = open_data(settings)
    async with AsyncExitStack() as stack:
        engine = open_engine(settings)
        stack.callback(engine.dispose)
        store = open_store(engine)
        await run_in_threadpool(create_tables, engine)
        await run_in_threadpool(store.create_tables)
        await run_in_threadpool(outbox.create_tables, engine)
        table = Activities(engine)
        if settings.samples:
            await run_in_threadpool(table.add_once, "samples", samples(datetime.now(UTC)))
        if settings.url is None:
            # held from here on: its data may take longer to load than a call may take
            stack.callback((await run_in_threadpool(start, settings.server_dir)).close)
        client = open_client(settings)
        stack.push_async_callback(client.aclose)
        await client.command("PING")  # an address that does not answer is told now
        desk = Desk(client, engine, settings.hold)
        table.changed, table.removed = desk.changed, desk.removed
        campus = Campus(
            engine=engine,
            desk=desk,
            settings=settings,
            activities=Catalogue(table, client),
            client=client,
            likes=open_likes(client, store, embedded=settings.url is None),
            sessions=Sessions(secret, settings.token),
        )
        await check_patiently(campus.likes)
        # Counting every call is affordable, because it costs little next to an HTTP request.
        await client.hotkeys.start(
            HotKeysOptions(every=1, enter=settings.hot, leave=settings.hot / 2)
        )
        _register_collectors(campus)
        await stack.enter_async_context(_flushing(campus))
        await stack.enter_async_context(_working(campus))
        yield campus


def _register_collectors(campus: Campus) -> None:
    caches = (campus.activities.details, campus.activities.board)
    register = campus.metrics.registry.register
    register(collectors.LikeCollector(campus.likes.stats))
    register(collectors.CacheCollector({cache.name: cache.stats for cache in caches}))
    register(collectors.JobCollector(lambda: campus.desk.worker.counts))
    register(collectors.HotKeyCollector(campus.client.hotkeys.hot))
    campus.metrics.redis_up.set(1)


async def check_patiently(likes: AsyncLikes, tries: int = 6) -> None:
    """``likes.check()``, where others may hold the database: services that start at once share it.

    Raises:
        Unavailable: It was held all the time, or the server does not answer.
        Refused: It can't work.
    """
    for left in reversed(range(tries)):
        try:
            await likes.check()
        except Unavailable as error:  # of the database it comes late: SQLite has waited already
            if not left or not isinstance(error.__cause__, SQLAlchemyError):
                raise
        else:
            return


@asynccontextmanager
async def _working(campus: Campus) -> AsyncIterator[None]:
    """Duties and the desk; they end together, since a silent server keeps each of them waiting."""
    duties, desk = AsyncExitStack(), AsyncExitStack()
    try:
        if campus.settings.duties:
            await duties.enter_async_context(campus.duties.on_duty())
        if campus.settings.desk:
            await desk.enter_async_context(campus.desk.open())
        yield
    finally:
        await asyncio.gather(duties.aclose(), desk.aclose())


@asynccontextmanager
async def _flushing(campus: Campus) -> AsyncIterator[None]:
    """Flush while the block runs, drain at its end, and note what is left."""
    settings = campus.settings
    async with campus.likes.flusher(drain=settings.drain) if settings.flusher else nullcontext():
        yield
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            campus.unflushed = (await campus.likes.backlog()).items
    except (FencepostError, TimeoutError) as error:
        # nothing is lost: what was acknowledged is in the journal
        log.warning("the like server did not answer at the end: %s", error)
