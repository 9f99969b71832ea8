"""The running service: what every request works with, opened and closed in one place."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from random import random
from time import monotonic
from typing import TYPE_CHECKING, Any

import anyio.to_thread
from sqlalchemy.exc import SQLAlchemyError
from starlette.concurrency import run_in_threadpool

from fencepost import AsyncClient
from fencepost.cache.engine.breaker import Breaker
from fencepost.campus.domain.activities import Activities, Activity, NewActivity
from fencepost.campus.domain.catalogue import MISSING_TTL, Catalogue
from fencepost.campus.domain.periodic import Duties
from fencepost.campus.domain.reservations import Desk
from fencepost.campus.domain.samples import samples
from fencepost.campus.domain.tables import activities, activities_likes, create_tables, open_engine
from fencepost.campus.logs import log
from fencepost.campus.metrics import collectors
from fencepost.campus.metrics.registry import Metrics
from fencepost.campus.problems import not_durable, unchanged
from fencepost.campus.security import Sessions, load_secret
from fencepost.errors import (
    FencepostError,
    OutcomeUnknown,
    Overloaded,
    Refused,
    Unavailable,
    UnknownItem,
)
from fencepost.hotkeys import HotKeysOptions
from fencepost.jobs import outbox
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.server import start

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Mapping

    from sqlalchemy import Engine

    from fencepost.campus.settings import Settings
    from fencepost.likes import AsyncLikes, Durability, LikeResult, LikeStatus
    from fencepost.likes import Page as Likers
    from fencepost.likes.store import Id

HEALTH_LIMIT = 1.0
DISK_WAIT = 4.0


@dataclass(frozen=True)
class Card:
    """An activity and how it is liked; ``status`` is None where that is not known now."""

    activity: Activity
    status: LikeStatus | None


@dataclass(frozen=True)
class Page:
    """Some cards, where the list goes on, and what kept the likes from being known."""

    cards: list[Card]
    next: int | str | None
    outage: FencepostError | None = None


@dataclass(kw_only=True)
class Campus:
    """Everything a request needs."""

    settings: Settings
    activities: Catalogue
    client: AsyncClient
    likes: AsyncLikes
    sessions: Sessions
    desk: Desk
    metrics: Metrics = field(default_factory=Metrics)
    duties: Duties = field(init=False)
    unflushed: int | None = None
    """Once closed: of how many activities likes were still in the journal; None if unknown."""
    _breaker: Breaker = field(default_factory=lambda: Breaker(failures=1))

    def __post_init__(self) -> None:
        self.duties = Duties(
            self.settings, self.activities.table.engine, self.client, self.likes, self.metrics
        )

    async def page(self, user: str | None, after: int | None, limit: int) -> Page:
        """A page of cards; activities come even when the like server does not answer."""
        outage = await self.outage()
        if outage is not None:
            found, more = await run_in_threadpool(self.activities.table.page, after, limit)
            return Page([Card(each, None) for each in found], more, outage)
        found, more = await self.activities.page(after, limit)
        try:
            known = await self.statuses((activity.id for activity in found), user)
        except FencepostError as error:
            known, outage = {}, error
        return Page([Card(each, known.get(each.id)) for each in found], more, outage)

    async def card(self, activity_id: int, user: str | None) -> Card:
        """Return one activity with its likes.

        Raises:
            UnknownItem: The activity does not exist.
            FencepostError: Redis is unreachable.
        """
        # Likes come first. If Redis is unresponsive they raise, so the request waits only once.
        status = await self.likes.status(activity_id, user)
        activity = await self.activities.get(activity_id)
        if activity is None:
            raise UnknownItem(f"there is no activity {activity_id}")
        return Card(activity, status)

    async def create(self, new: NewActivity, request: str = "") -> Activity:
        """Make an activity, which can be liked at once, also by who asked for its id before.

        A ``request`` that is given again gets the activity that it has made.
        """
        activity = await self.activities.add(new, request)
        try:
            await self.activities.announce(activity.id)
            await self.likes.invalidate(activity.id)
        except FencepostError as error:
            # it is made all the same; what was known before is forgotten after seconds
            log.warning("activity %d could not be made known: %s", activity.id, error)
        return activity

    async def change(self, activity_id: int, changes: Mapping[str, Any]) -> Activity:
        """Change some fields of an activity; whoever asks from then on sees it, in every process.

        Raises:
            UnknownItem: There is none.
            Problem: The change could not be announced, so nothing was changed (503).
        """
        try:
            return await self.activities.change(activity_id, changes)
        except (UnknownItem, Overloaded):
            raise
        except FencepostError as error:
            raise unchanged(error) from error

    async def delete(self, activity_id: int) -> None:
        """Delete an activity with its likes, those too that wait in the journal.

        Raises:
            UnknownItem: There is none.
            FencepostError: It may be half done; calling again is harmless.
        """
        table, removed = self.activities.table, False

        def remove_row() -> None:
            nonlocal removed
            removed = table.remove(activity_id)

        async def remove() -> None:
            if await run_in_threadpool(table.get, activity_id) is not None:
                await self.likes.forget_item(activity_id, remove_row)
            else:
                # whatever a deletion that was cut off has left; ids are never used again
                await self.likes.invalidate(activity_id)

        await self.activities.remove(activity_id, remove)
        if not removed:
            raise UnknownItem(f"there is no activity {activity_id}")

    async def outage(self) -> FencepostError | None:
        """What keeps the like server from answering; None if it does.

        Asked before a page that has several questions: of a silent server each would wait its budget.
        While it is silent somebody asks it now and then, and all others are told at once.
        """
        if not self._breaker.admits(monotonic()):
            return Unavailable(
                "the like server did not answer a moment ago; it is asked again soon"
            )
        try:
            await self.client.command("PING")
        except FencepostError as error:
            self._breaker.failed(monotonic(), random())
            self.metrics.redis_up.set(0)
            return error
        self._breaker.answered()
        return None

    async def statuses(self, ids: Iterable[int], user: str | None) -> dict[int, LikeStatus]:
        """How these are liked; what is not known is absent.

        Raises:
            FencepostError: The like server can't say.
        """
        wanted = list(ids)
        try:
            known = await self.likes.status_many(wanted, user) if wanted else {}
        except FencepostError:
            self.metrics.redis_up.set(0)
            raise
        self.metrics.redis_up.set(1)
        self._breaker.answered()
        return known

    async def like(
        self, activity_id: int, user: str, *, liked: bool, durability: Durability = "behind"
    ) -> LikeResult:
        """Set one user's like, and count it.

        Raises:
            FencepostError: As ``AsyncLikes.set``.
            Problem: It can't be as durable as was asked (422), or is not known to be (503).
        """
        try:
            result = await self.likes.set(activity_id, user, liked=liked, durability=durability)
        except (OutcomeUnknown, Refused) as error:
            if durability == "behind":
                raise
            raise not_durable(durability, error) from error
        self.metrics.like_counter(liked, result.changed).inc()
        return result

    async def likers(self, activity_id: int, after: str | None, limit: int) -> Likers[Id]:
        """Who likes an activity, the newest first.

        Raises:
            FencepostError: As ``AsyncLikes.likers``.
        """
        found = await self.likes.likers(activity_id, limit, after)
        if await self.activities.get(activity_id) is None:
            raise UnknownItem(f"there is no activity {activity_id}")
        return found

    async def liked(self, user: str, after: str | None, limit: int) -> Page:
        """What a user likes, the newest first; each card's heart is full.

        Raises:
            FencepostError: As ``AsyncLikes.liked_by``.
        """
        found = await self.likes.liked_by(user, limit, after)
        ids = [int(each) for each in found.items]
        known = await self.statuses(ids, user)
        there = await self.activities.some(ids) if ids else {}
        cards = [Card(there[each], known[each]) for each in ids if each in there and each in known]
        # what was taken back since it was found is left out
        return Page([card for card in cards if card.status and card.status.liked], found.after)

    async def measure(self) -> bytes:
        """All figures, those of the journal too if the like server answers."""
        try:
            async with asyncio.timeout(HEALTH_LIMIT):
                backlog = await self.likes.backlog()
                jobs = await self.desk.queue.count()
        except (FencepostError, TimeoutError):
            self.metrics.redis_up.set(0)
        else:
            self.metrics.redis_up.set(1)
            for state in ("ready", "due", "overdue", "running", "dead"):
                self.metrics.queue.labels(state).set(getattr(jobs, state))
            self.metrics.queue_late.set(jobs.late)
            self.metrics.backlog_items.set(backlog.items)
            self.metrics.backlog_changes.set(backlog.changes)
            self.metrics.backlog_seconds.set(backlog.oldest)
        return self.metrics.text()

    async def health(self) -> dict[str, str]:
        """``ok``, or what is wrong, for the database and the like server."""
        sql, likes = await asyncio.gather(self._sql_health(), self._like_health())
        self.metrics.redis_up.set(likes == "ok")
        return {"database": sql, "likes": likes}

    async def _sql_health(self) -> str:
        try:
            async with asyncio.timeout(HEALTH_LIMIT):
                # a thread that hangs is left behind, so that the answer is not
                await anyio.to_thread.run_sync(self.activities.table.ping, abandon_on_cancel=True)
        except TimeoutError:
            return f"no answer within {HEALTH_LIMIT:g} s"
        except Exception as error:
            log.warning("the database is not healthy: %s", error)
            return "does not answer"
        return "ok"

    async def _like_health(self) -> str:
        try:
            async with asyncio.timeout(HEALTH_LIMIT):
                await self.client.command("PING")
        except TimeoutError:
            return f"no answer within {HEALTH_LIMIT:g} s"
        except FencepostError as error:
            log.warning("the like server is not healthy: %s", error)
            return "does not answer"
        self._breaker.answered()
        return "ok"


def open_client(settings: Settings) -> AsyncClient:
    """The client of the like server; lazy."""
    options = {"namespace": settings.namespace, "budget": settings.budget}
    if settings.url is None:
        return AsyncClient.embedded(settings.server_dir, **options)
    return AsyncClient.from_url(settings.url, **options)


def open_store(engine: Engine) -> SqlLikes:
    """Likes of activities, in SQL."""
    return SqlLikes(
        engine, item=activities.c.id, count=activities.c.like_count, likes=activities_likes
    )


def open_likes(client: AsyncClient, store: SqlLikes, *, embedded: bool = False) -> AsyncLikes:
    """The like cache of activities; every process must open it alike."""
    options = LikeOptions(missing_ttl=MISSING_TTL, hints=True)
    if embedded:
        # it has no replicas: there, replicated is on its disk
        options = replace(options, replicas=0, replicated="aof", replicated_wait=DISK_WAIT)
    return client.likes("activities", store=store, options=options)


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
        async with asyncio.timeout(HEALTH_LIMIT):
            campus.unflushed = (await campus.likes.backlog()).items
    except (FencepostError, TimeoutError) as error:
        # nothing is lost: what was acknowledged is in the journal
        log.warning("the like server did not answer at the end: %s", error)
