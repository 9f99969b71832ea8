"""A site that is configured with only a URL rides out each kind of outage.

The site has three caches, likes, jobs and a leader. Its sync and async forms run at the same time.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import sqlalchemy as sa
from anyio.from_thread import BlockingPortal, start_blocking_portal

from fencepost import AsyncClient, Client, FencepostError
from fencepost.likes import SqlLikes
from support.require import require
from support.servers.postgres import PostgresProcess, has_postgres
from support.servers.valkey import ServerProcess
from support.until import until_sync

POSTS = range(1, 6)
RECOVERY = 400  # After a long outage, the next retry of a job can be minutes away.
CHANGES = (
    lambda cache, post, version, save: cache.invalidate(post),
    lambda cache, post, version, save: cache.clear(),
    lambda cache, post, version, save: cache.set(post, version),
    lambda cache, post, version, save: cache.set_many({post: version}),
    lambda cache, post, version, save: cache.refresh(post, lambda: version),
    lambda cache, post, version, save: cache.write_through(post, version, save),
    lambda cache, post, version, save: cache.write_around(post, save),
)
metadata = sa.MetaData()
posts = sa.Table(
    "posts",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("version", sa.Integer, nullable=False, server_default="0"),
    sa.Column("like_count", sa.Integer, nullable=False, server_default="0"),
)
post_likes = sa.Table(
    "post_likes",
    metadata,
    sa.Column("post_id", sa.ForeignKey("posts.id"), primary_key=True),
    sa.Column("user_id", sa.String(64), primary_key=True),
    sa.Column("liked_at", sa.DateTime(timezone=True), nullable=False),
)


class Site:
    """One application and one visitor. With a portal, it uses the async API in the portal's loop."""

    def __init__(self, url: str, database: str, portal: BlockingPortal | None, **options: Any):
        self.portal, self.engine = portal, sa.create_engine(database, pool_pre_ping=True)
        metadata.create_all(self.engine)
        with self.engine.begin() as db:
            db.execute(posts.insert(), [{"id": post} for post in POSTS])
        store = SqlLikes(self.engine, item=posts.c.id, count=posts.c.like_count, likes=post_likes)
        store.create_tables()
        self.client: Any = (AsyncClient if portal else Client).from_url(url)
        self.caches = [
            self.client.cache(name, ttl=3600, **options) for name in ("post", "card", "feed")
        ]
        self.likes = self.client.likes("posts", store=store)
        self.queue, self.election = self.client.jobs("mail"), self.client.election("poll")
        self.versions = dict.fromkeys(POSTS, 0)
        self.changes = itertools.cycle(CHANGES)
        self.pages = self.polls = 0
        self.errors: list[Exception] = []
        self.stale: list[int] = []
        self.liked: set[str] = set()
        self.sent: set[int] = set()
        self.done: set[int] = set()

        @self.queue.job(name="notify")
        def notify(number: int) -> None:
            self.load(1)
            self.done.add(number)

        self.notify = notify

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        async def in_loop() -> Any:
            return await result if inspect.isawaitable(result := function(*args)) else result

        return self.portal.call(in_loop) if self.portal else function(*args)

    def load(self, post: int) -> int:
        with self.engine.connect() as db:
            return db.execute(sa.select(posts.c.version).where(posts.c.id == post)).scalar_one()

    def show_page(self, post: int) -> None:
        for cache in self.caches:
            if self.call(cache.get, post, lambda: self.load(post)) < self.versions[post]:
                self.stale.append(post)
        self.call(self.likes.status_many, POSTS, "ann")
        self.pages += 1

    def edit(self, post: int) -> None:
        """Change a post. The edits take turns with the methods that change an entry."""
        version = self.versions[post] + 1

        def save(*_: object) -> None:
            with self.engine.begin() as db:
                db.execute(posts.update().where(posts.c.id == post).values(version=version))

        save()
        for cache in self.caches:
            self.call(next(self.changes), cache, post, version, save)
        self.versions[post] = version

    def visit(self, leaving: threading.Event) -> None:
        for number, post in enumerate(itertools.cycle(POSTS)):
            if leaving.wait(0.05):
                return
            try:
                if number % 7 == 0:
                    self.edit(post)
                self.show_page(post)
            except Exception as error:
                self.errors.append(error)

    def write(self, leaving: threading.Event) -> None:
        """Send likes and jobs. They have no fallback, so they may fail."""
        for number in itertools.count():
            if leaving.wait(0.5):
                return
            with contextlib.suppress(FencepostError):
                self.call(self.notify.send, number)
                self.sent.add(number)
            with contextlib.suppress(FencepostError):
                self.call(self.likes.like, 1, f"user{number}")
                self.liked.add(f"user{number}")

    def lead(self, term: Any) -> None:
        while term.sleep(0.2):
            self.load(1)
            self.polls += 1

    async def lead_async(self, term: Any) -> None:
        while await term.sleep(0.2):
            await asyncio.to_thread(self.load, 1)
            self.polls += 1

    def likers(self) -> set[str]:
        with self.engine.connect() as db:
            return set(db.scalars(sa.select(post_likes.c.user_id)))

    @contextlib.contextmanager
    def running(self) -> Iterator[threading.Event]:
        """Run the services and the visitor, who leaves when the provided event is set."""
        leaving = threading.Event()

        def campaign() -> None:
            with contextlib.suppress(Exception):  # The test notices that nobody leads.
                self.call(self.election.run, self.lead_async if self.portal else self.lead)

        with contextlib.ExitStack() as stack:
            stack.callback(self.engine.dispose)
            for service in (self.client, self.likes.flusher(), self.queue.worker()):
                wrapped = self.portal and self.portal.wrap_async_context_manager(service)
                stack.enter_context(wrapped or service)
            for work in (campaign, lambda: self.visit(leaving), lambda: self.write(leaving)):
                thread = threading.Thread(target=work)
                thread.start()
                stack.callback(thread.join)
            stack.callback(self.election.stop)
            stack.callback(leaving.set)
            yield leaving


@contextlib.contextmanager
def outage(fault: str, seconds: float, **options: Any) -> Iterator[list[Site]]:
    """Run both forms of the site through an outage, and provide them when it has just ended."""
    require("postgres", has_postgres())
    with (
        ServerProcess("valkey", aof="everysec") as redis,
        PostgresProcess() as postgres,
        start_blocking_portal() as portal,
        contextlib.ExitStack() as stack,
    ):
        sites = [
            Site(f"{redis.url}?db={number}", postgres.create_database(), each, **options)
            for number, each in enumerate((None, portal))
        ]
        for site in sites:
            stack.enter_context(site.running())
        until_sync(lambda: all(site.pages > 10 and site.polls and site.done for site in sites))
        begin, end = {
            "redis_stopped": (redis.stop, redis.start),
            "redis_frozen": (redis.pause, redis.resume),
            "database_stopped": (postgres.kill, postgres.start),
        }[fault]
        begin()
        time.sleep(seconds)  # The length of the outage is the fault.
        end()
        yield sites


@pytest.mark.robustness
@pytest.mark.parametrize("seconds", [3, 120])
@pytest.mark.parametrize("fault", ["redis_stopped", "redis_frozen", "database_stopped"])
def test_site_rides_out_the_outage(fault: str, seconds: float) -> None:
    with outage(fault, seconds) as sites:
        for site in sites:
            check_recovery(site)
            assert site.errors == [] or fault == "database_stopped"


def check_recovery(site: Site) -> None:
    sent, liked, polls = site.sent.copy(), site.liked.copy(), site.polls
    hits = site.caches[0].stats()["hits"]
    until_sync(lambda: site.polls > polls, timeout=RECOVERY)
    until_sync(lambda: site.caches[0].stats()["hits"] > hits + 2 * len(POSTS), timeout=RECOVERY)
    until_sync(lambda: sent <= site.done and liked <= site.likers(), timeout=RECOVERY)
    assert site.call(site.queue.count).dead == 0
    assert site.stale == []


@pytest.mark.robustness
def test_control_pages_fail_without_the_fallback() -> None:
    # Each of a page's three caches can wait for 2 s before the call that fails begins.
    with outage("redis_stopped", 15, on_down="raise") as sites:
        assert all(site.errors for site in sites)
