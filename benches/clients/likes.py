"""Feeds and likes on a site with Zipf popularity, through the like cache or in plain SQL."""

import asyncio
import itertools
import random
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, replace
from typing import Any

from benches.clients import Round, RunRound, Stopwatch, in_coroutines, in_threads
from benches.like_site import CURRENT_POSTS, OLD_POSTS, POSTS, like_count, like_store, liker

_CHANGE = """
WITH changed AS ({} RETURNING 1),
counted AS (
    UPDATE posts SET like_count = like_count {} 1 WHERE id = $1 AND EXISTS (SELECT FROM changed)
    RETURNING like_count
)
SELECT coalesce((SELECT * FROM counted), (SELECT like_count FROM posts WHERE id = $1))
"""
LIKE = _CHANGE.format("INSERT INTO post_likes VALUES ($1, $2) ON CONFLICT DO NOTHING", "+")
UNLIKE = _CHANGE.format("DELETE FROM post_likes WHERE post_id = $1 AND user_id = $2", "-")
FEED = """
SELECT id, EXISTS (SELECT FROM post_likes WHERE post_id = id AND user_id = $2), like_count
FROM posts WHERE id = ANY($1::bigint[])
"""


@dataclass
class Workload:
    """What the callers do.

    Attributes:
        kind: ``site`` for a mix, ``feed``, ``likes``, ``committed``, or ``viral`` for likes of the top post.
        first_reads: The share of the posts in a site's feeds that nobody has read recently.
        likes: The initial number of likes.
        clients: The number of fencepost clients, each with its own engine, as web workers have.
    """

    url: str
    database: str
    kind: str
    likes: int
    callers: int = 64
    clients: int = 1
    threads: bool = False
    first_reads: float = 0.0

    def rounds(self, side: int, feed: Callable[..., Any], change: Callable[..., Any]) -> RunRound:
        """Return a runner that passes each operation to ``feed`` or ``change``."""
        draw = self.operations(side)

        def operate() -> Any:
            operation = draw()
            return feed(*operation) if len(operation) == 2 else change(*operation)

        return (in_threads if self.threads else in_coroutines)(operate, self.callers)

    def operations(self, side: int) -> Callable[[], tuple[Any, ...]]:
        """Return a source of (posts, user) or (post, user, liked). It takes almost no time.

        The two sides share the tables, so each changes only its own half of the initial likes.
        """
        rng, ids = random.Random(), range(1, (CURRENT_POSTS if self.kind == "site" else POSTS) + 1)
        drawn = rng.choices(ids, [1 / rank for rank in ids], k=400_000)
        posts = itertools.cycle([1] if self.kind == "viral" else drawn)

        def fan(post: int) -> int:
            return liker(post, rng.randrange(like_count(post, self.likes)) // 2 * 2 + side)

        def feed() -> tuple[list[int], int]:
            page: dict[int, None] = {}
            while len(page) < 20:
                page[next(posts)] = None
            return [*page], fan(next(iter(page))) if rng.random() < 0.25 else rng.getrandbits(30)

        def change() -> tuple[int, int, bool]:
            post, chance = next(posts), rng.random()
            return post, fan(post) if chance < 0.1 else rng.getrandbits(30), chance >= 0.05

        def mixed() -> tuple[Any, ...]:
            current, user, old = next(pages)
            page = [*current, *(POSTS + 1 + next(unread) * 7919 % OLD_POSTS for _ in range(old))]
            if next(turn):
                return page, user
            post = rng.choice(page)
            return (
                change()
                if post <= POSTS and rng.random() < 0.1
                else (post, rng.getrandbits(30), True)
            )

        if self.kind == "site":
            shares = [
                sum(rng.random() < self.first_reads for _ in range(20)) for _ in range(18_000)
            ]
            pages = itertools.cycle(
                [(page[old:], user, old) for old in shares for page, user in [feed()]]
            )
            unread, turn = itertools.count(rng.randrange(OLD_POSTS)), itertools.cycle(range(10))
            return mixed
        if self.kind == "feed":
            return itertools.cycle([feed() for _ in range(18_000)]).__next__
        return change


async def fencepost(**arguments: Any) -> AsyncIterator[RunRound]:
    from fencepost import AsyncClient, Client
    from fencepost.likes import LikeOptions

    work, caches = Workload(**arguments), []
    options = LikeOptions(memory=0) if work.kind == "viral" else LikeOptions()
    durability = "committed" if work.kind == "committed" else "behind"

    def change(post: int, user: int, liked: bool) -> Any:
        return caches[user % len(caches)].set(post, user, liked=liked, durability=durability)

    run = work.rounds(0, lambda posts, user: caches[0].status_many(posts, user), change)

    async def enter(stack: AsyncExitStack, manager: Any) -> Any:
        if work.threads:
            return stack.enter_context(manager)
        return await stack.enter_async_context(manager)

    async def run_and_flush(seconds: float) -> Round:
        watch = Stopwatch()
        async with AsyncExitStack() as stack:
            await enter(stack, caches[0].flusher(drain=300))
            result = await run(seconds)
        return replace(watch.stop(result.calls), p99=result.p99)

    async with AsyncExitStack() as stack:
        for _ in range(work.clients):
            kind = Client if work.threads else AsyncClient
            client = kind.from_url(work.url, timeout=30)
            await enter(stack, client)
            caches.append(client.likes("posts", store=like_store(work.database), options=options))
            if asyncio.iscoroutine(checked := caches[-1].check()):
                await checked
        yield run_and_flush if work.kind in ("site", "likes", "viral") else run


async def asyncpg(**arguments: Any) -> AsyncIterator[RunRound]:
    """Send one prepared statement per operation on 10 connections, without a reset query."""
    from asyncpg import create_pool

    work = Workload(**arguments)

    async def no_reset(connection: object) -> None:
        pass

    async def feed(posts: list[int], user: int) -> object:
        return {post: (liked, count) for post, liked, count in await pool.fetch(FEED, posts, user)}

    def change(post: int, user: int, liked: bool) -> Any:
        return pool.fetchval(LIKE if liked else UNLIKE, post, user)

    async with create_pool(work.database.replace("+psycopg", ""), reset=no_reset) as pool:
        yield work.rounds(1, feed, change)


async def psycopg(**arguments: Any) -> AsyncIterator[RunRound]:
    """Send one prepared statement per operation, on a connection per thread."""
    from psycopg import RawCursor, connect

    work, local = Workload(**arguments), threading.local()
    url = work.database.replace("+psycopg", "")

    def execute(statement: str, *values: object) -> Any:
        if not hasattr(local, "cursor"):
            local.cursor = RawCursor(stack.enter_context(connect(url, autocommit=True)))
        return local.cursor.execute(statement, values, prepare=True).fetchall()

    def feed(posts: list[int], user: int) -> object:
        return {post: (liked, count) for post, liked, count in execute(FEED, posts, user)}

    def change(post: int, user: int, liked: bool) -> object:
        return execute(LIKE if liked else UNLIKE, post, user)

    with ExitStack() as stack:
        yield work.rounds(1, feed, change)


async def sqlalchemy_orm(**arguments: Any) -> AsyncIterator[RunRound]:
    """Use an ``AsyncSession`` per operation on asyncpg. A feed is one query."""
    import sqlalchemy as sa
    from sqlalchemy.dialects.postgresql import insert
    from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
    from sqlalchemy.orm import DeclarativeBase

    from benches import like_site

    class Base(DeclarativeBase):
        pass

    class Post(Base):
        __table__ = like_site.posts

    class Like(Base):
        __table__ = like_site.post_likes

    work = Workload(**arguments)
    engine = create_async_engine(
        work.database.replace("+psycopg", "+asyncpg"), pool_size=10, max_overflow=0
    )
    sessions = async_sessionmaker(engine)

    async def feed(posts: list[int], user: int) -> object:
        liked = sa.exists().where(Like.post_id == Post.id, Like.user_id == user)
        async with sessions() as session:
            rows = await session.execute(
                sa.select(Post.id, liked, Post.like_count).where(Post.id.in_(posts))
            )
        return {post: (liked, count) for post, liked, count in rows}

    async def change(post: int, user: int, liked: bool) -> object:
        add = insert(Like).values(post_id=post, user_id=user).on_conflict_do_nothing()
        remove = sa.delete(Like).where(Like.post_id == post, Like.user_id == user)
        async with sessions.begin() as session:
            rows = (await session.execute(add if liked else remove)).rowcount
            count = Post.like_count + (rows if liked else -rows)
            update = sa.update(Post).where(Post.id == post).values(like_count=count)
            return await session.scalar(update.returning(Post.like_count))

    yield work.rounds(1, feed, change)
    await engine.dispose()


async def django_orm(**arguments: Any) -> AsyncIterator[RunRound]:
    """Use a persistent connection per thread. A feed is one query."""
    import django
    from django.conf import settings
    from django.db import models, transaction
    from psycopg.conninfo import conninfo_to_dict

    work = Workload(**arguments)
    options = conninfo_to_dict(work.database.replace("+psycopg", ""))
    config = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": options.pop("dbname"),
        "OPTIONS": options,
    }
    settings.configure(DATABASES={"default": config})
    django.setup()

    class Post(models.Model):
        id = models.BigIntegerField(primary_key=True)
        like_count = models.IntegerField()

        class Meta:
            app_label, db_table = "site", "posts"

    class Like(models.Model):
        pk = models.CompositePrimaryKey("post_id", "user_id")
        post_id, user_id = models.BigIntegerField(), models.BigIntegerField()

        class Meta:
            app_label, db_table = "site", "post_likes"

    def feed(posts: list[int], user: int) -> object:
        liked = models.Exists(Like.objects.filter(post_id=models.OuterRef("id"), user_id=user))
        rows = Post.objects.filter(id__in=posts).values_list("id", liked, "like_count")
        return {post: (liked, count) for post, liked, count in rows}

    def change(post: int, user: int, liked: bool) -> object:
        with transaction.atomic():
            if liked:
                rows = int(Like.objects.get_or_create(post_id=post, user_id=user)[1])
            else:
                rows = -Like.objects.filter(post_id=post, user_id=user).delete()[0]
            return Post.objects.filter(id=post).update(like_count=models.F("like_count") + rows)

    yield work.rounds(1, feed, change)
