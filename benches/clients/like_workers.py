"""A web worker that serves one request at a time, through the like cache or in plain SQL."""

import asyncio
import gc
import itertools
import os
import random
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from benches.clients import Round, RunRound, Stopwatch
from benches.clients.likes import FEED, LIKE, UNLIKE
from benches.like_site import ARCHIVED_POSTS, CURRENT_POSTS, TABLES, like_store
lazy from fencepost import AsyncClient, Client
lazy from fencepost.likes import AsyncSqlLikes, LikeOptions

_POSTS = "SELECT id, like_count, title FROM posts WHERE id = ANY($1::bigint[])"
_CURRENT = range(1, CURRENT_POSTS + 1)
_POPULARITY = [*itertools.accumulate(1 / rank for rank in _CURRENT)]
_WARM_UP = [[*_CURRENT[first : first + 400]] for first in range(0, CURRENT_POSTS, 400)]
Handler = Callable[..., Any]


class Card(msgspec.Struct):
    """What a page shows of a post."""

    id: int
    title: str


@dataclass
class Worker:
    """One process of a site.

    Attributes:
        side: ``fencepost`` or ``plain``. It also names the process's database connections.
        page: ``likes`` reads only the statuses. ``whole`` also selects the posts, and ``cached``
            takes them from the fenced cache.
        rate: The process's operations per second.
        cold: The share of the posts in a feed that come from the archive.
        options: The arguments of ``LikeOptions``.
    """

    url: str
    database: str
    side: str
    page: str
    rate: float
    cold: float
    options: dict[str, Any]

    def __post_init__(self) -> None:
        os.environ["PGAPPNAME"] = self.side
        self.dsn = self.database.replace("+psycopg", "")
        self.is_plain = self.side == "plain"

    def requests(
        self, seconds: float, feed: Handler, change: Handler
    ) -> Iterator[tuple[float, Handler, tuple[Any, ...]]]:
        """Yield the wait before each request, its handler and its arguments. Arrivals are random."""
        started = time.perf_counter()
        liked: list[tuple[int, int]] = []
        arrivals = [random.uniform(0, seconds) for _ in range(max(1, round(self.rate * seconds)))]
        for at in sorted(arrivals):
            posts = self._feed()
            user = random.getrandbits(21)
            chance = random.random()
            wait = max(0, started + at - time.perf_counter())
            if chance >= 0.1:
                yield wait, feed, (posts, user)
            elif chance < 0.005 and liked:
                yield wait, change, (*liked.pop(), False)
            else:
                liked.append((random.choice(posts), user))
                yield wait, change, (*liked[-1], True)

    def _feed(self) -> list[int]:
        archived = sum(random.random() < self.cold for _ in range(20))
        posts = {-random.randint(1, ARCHIVED_POSTS) for _ in range(archived)}
        while len(posts) < 20:
            posts.update(random.choices(_CURRENT, cum_weights=_POPULARITY, k=20 - len(posts)))
        return [*posts]

    def in_a_thread(self, feed: Handler, change: Handler) -> RunRound:
        """Return a runner for sync handlers."""
        thread = ThreadPoolExecutor(1)
        if not self.is_plain:
            for posts in _WARM_UP:
                thread.submit(feed, posts, 1).result()

        def run(seconds: float) -> Round:
            gc.freeze()
            watch = Stopwatch()
            for wait, handler, arguments in self.requests(seconds, feed, change):
                time.sleep(wait)
                started = time.perf_counter()
                handler(*arguments)
                watch.latencies.append(time.perf_counter() - started)
            return replace(watch.stop(), latencies=watch.latencies)

        return lambda seconds: asyncio.wrap_future(thread.submit(run, seconds))

    async def on_the_loop(self, feed: Handler, change: Handler) -> RunRound:
        """Return a runner for async handlers."""
        if not self.is_plain:
            for posts in _WARM_UP:
                await feed(posts, 1)

        async def run(seconds: float) -> Round:
            gc.freeze()
            watch = Stopwatch()
            for wait, handler, arguments in self.requests(seconds, feed, change):
                await asyncio.sleep(wait)
                started = time.perf_counter()
                await handler(*arguments)
                watch.latencies.append(time.perf_counter() - started)
            return replace(watch.stop(), latencies=watch.latencies)

        return run


def _change_of(likes: Any) -> Handler:
    return lambda post, user, liked: likes.set(post, user, liked=liked)


async def psycopg(**arguments: Any) -> AsyncIterator[RunRound]:
    """Use the sync client, or one prepared statement per request."""
    from psycopg import RawCursor, connect

    work = Worker(**arguments)
    query = FEED if work.page == "likes" else FEED.replace("like_count", "like_count, title")

    def select(statement: str, posts: list[int], *values: str) -> Any:
        array = "{" + str(posts)[1:-1] + "}"  # psycopg is slow to convert a list.
        return cursor.execute(statement, [array, *values]).fetchall()

    def plain_feed(posts: list[int], user: int) -> object:
        return {row[0]: row[1:] for row in select(query, posts, str(user))}

    def plain_change(post: int, user: int, liked: bool) -> object:
        return cursor.execute(LIKE if liked else UNLIKE, [str(post), str(user)]).fetchone()

    def feed(posts: list[int], user: int) -> object:
        if work.page == "whole":
            posts = [row[0] for row in select(_POSTS, posts)]
        return likes.status_many(posts, user)

    with connect(work.dsn, autocommit=True, prepare_threshold=0) as connection:
        cursor = RawCursor(connection)
        if work.is_plain:
            yield work.in_a_thread(plain_feed, plain_change)
            return
        with Client.from_url(work.url, timeout=30) as client:
            likes = client.likes(
                "posts", store=like_store(work.database), options=LikeOptions(**work.options)
            )
            with likes.flusher():
                yield work.in_a_thread(feed, _change_of(likes))


async def asyncpg(**arguments: Any) -> AsyncIterator[RunRound]:
    """Use the async client, or one prepared statement per request on a pool without a reset query."""
    from asyncpg import create_pool
    from sqlalchemy.ext.asyncio import create_async_engine

    work = Worker(**arguments)
    named = {"server_settings": {"application_name": work.side}}

    async def no_reset(connection: object) -> None:
        pass

    async def plain_feed(posts: list[int], user: int) -> object:
        return {post: (liked, count) for post, liked, count in await pool.fetch(FEED, posts, user)}

    def plain_change(post: int, user: int, liked: bool) -> object:
        return pool.fetchval(LIKE if liked else UNLIKE, post, user)

    if work.is_plain:
        async with create_pool(work.dsn, min_size=1, reset=no_reset, **named) as pool:
            yield await work.on_the_loop(plain_feed, plain_change)
        return
    engine = create_async_engine(work.database.replace("+psycopg", "+asyncpg"), connect_args=named)
    async with AsyncClient.from_url(work.url, timeout=30) as client:
        likes = client.likes(
            "posts", store=AsyncSqlLikes(engine, **TABLES), options=LikeOptions(**work.options)
        )
        async with likes.flusher():
            yield await work.on_the_loop(likes.status_many, _change_of(likes))
    await engine.dispose()


async def django(**arguments: Any) -> AsyncIterator[RunRound]:
    """Use ``attach()`` and ``like()``, or an ``Exists`` annotation and ``get_or_create()``."""
    from django import setup
    from django.conf import settings
    from django.db import models, transaction
    from psycopg.conninfo import conninfo_to_dict

    work = Worker(**arguments)
    address = {name.upper(): value for name, value in conninfo_to_dict(work.dsn).items()}
    entry = {
        "MODEL": "clients.Like",
        "ITEM": "post",
        "USER": "user_id",
        "LIKED_AT": "liked_at",
        "OPTIONS": work.options,
    }
    settings.configure(
        INSTALLED_APPS=["benches.clients"],
        DATABASES={
            "default": {
                "ENGINE": "django.db.backends.postgresql",
                "NAME": address.pop("DBNAME"),
                **address,
            }
        },
        FENCEPOST={"LOCATION": work.url, "LIKES": {"posts": entry}},
    )
    setup()

    class Post(models.Model):
        id = models.BigIntegerField(primary_key=True)
        like_count = models.IntegerField()
        title = models.TextField()

        class Meta:
            db_table = "posts"

    class Like(models.Model):
        pk = models.CompositePrimaryKey("post", "user_id")
        post = models.ForeignKey(Post, models.CASCADE)
        user_id = models.BigIntegerField()
        liked_at = models.DateTimeField(auto_now_add=True)

        class Meta:
            db_table = "post_likes"
            unique_together = (("post", "user_id"),)

    def plain_feed(posts: list[int], user: int) -> object:
        liked = models.Exists(Like.objects.filter(post=models.OuterRef("pk"), user_id=user))
        return [*Post.objects.filter(pk__in=posts).annotate(liked=liked)]

    def plain_change(post: int, user: int, liked: bool) -> None:
        with transaction.atomic():
            if liked:
                rows = int(Like.objects.get_or_create(post_id=post, user_id=user)[1])
            else:
                rows = -Like.objects.filter(post_id=post, user_id=user).delete()[0]
            Post.objects.filter(pk=post).update(like_count=models.F("like_count") + rows)

    if work.is_plain:
        yield work.in_a_thread(plain_feed, plain_change)
        return

    from fencepost.integrations.django.clients import get_client
    from fencepost.integrations.django.likes import get_likes

    cards = get_client().cache("cards", type=Card, ttl=86_400)

    def load_cards(keys: list[str]) -> dict[str, Card]:
        rows = Post.objects.filter(pk__in=keys).values_list("id", "title")
        return {str(row[0]): Card(*row) for row in rows}

    def feed(posts: list[int], user: int) -> object:
        if work.page == "cached":
            found = cards.get_many(map(str, posts), load_cards)
            return found, get_likes("posts").status_many(posts, user)
        return get_likes("posts").attach(Post.objects.filter(pk__in=posts), user)

    with get_likes("posts").flusher():
        yield work.in_a_thread(feed, _change_of(get_likes("posts")))
