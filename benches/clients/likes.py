"""Feeds and likes on a site with Zipf popularity, through the like cache or in plain SQL."""

from __future__ import annotations

import asyncio
import itertools
import random
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, replace
from typing import Any

from benches.clients import Round, RunRound, Stopwatch, in_coroutines, in_threads
from benches.database import POSTS, like_count, like_store, liker

_CHANGE = """
WITH changed AS ({} RETURNING 1),
counted AS (
    UPDATE posts SET like_count = like_count {} 1 WHERE id = $1 AND EXISTS (SELECT FROM changed)
    RETURNING like_count
)
SELECT coalesce((SELECT * FROM counted), (SELECT like_count FROM posts WHERE id = $1))
"""
_LIKE = _CHANGE.format("INSERT INTO post_likes VALUES ($1, $2) ON CONFLICT DO NOTHING", "+")
_UNLIKE = _CHANGE.format("DELETE FROM post_likes WHERE post_id = $1 AND user_id = $2", "-")
_FEED = """
SELECT id, EXISTS (SELECT FROM post_likes WHERE post_id = id AND user_id = $2), like_count
FROM posts WHERE id = ANY($1::bigint[])
"""


@dataclass
class Workload:
    """What the callers do.

    Attributes:
        kind: ``feed``, ``likes``, ``committed``, or ``viral`` for likes of the top post.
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

    def operations(self, side: int) -> Callable[[], tuple[Any, ...]]:
        """Return a source of (posts, user) or (post, user, liked). It takes almost no time.

        The two sides share the tables, so each changes only its own half of the initial likes.
        """
        rng, ids = random.Random(), range(1, POSTS + 1)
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

        if self.kind == "feed":
            return itertools.cycle([feed() for _ in range(18_000)]).__next__
        return change


async def fencepost(**arguments: Any) -> AsyncIterator[RunRound]:
    from fencepost import AsyncClient, Client
    from fencepost.likes import LikeOptions

    work, caches = Workload(**arguments), []
    options = LikeOptions(popular_memory=0) if work.kind == "viral" else LikeOptions()
    durability, draw = "committed" if work.kind == "committed" else "behind", work.operations(0)

    def feed() -> Any:
        return caches[0].status_many(*draw())

    def change() -> Any:
        post, user, liked = draw()
        return caches[user % len(caches)].set(post, user, liked=liked, durability=durability)

    repeat = in_threads if work.threads else in_coroutines
    run = repeat(feed if work.kind == "feed" else change, work.callers)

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
            client = (Client if work.threads else AsyncClient).from_url(work.url, timeout=30)
            await enter(stack, client)
            caches.append(client.likes("posts", store=like_store(work.database), options=options))
            if asyncio.iscoroutine(checked := caches[-1].check()):
                await checked
        yield run_and_flush if work.kind in ("likes", "viral") else run


async def asyncpg(**arguments: Any) -> AsyncIterator[RunRound]:
    """Send one prepared statement per operation on 10 connections, without a reset query."""
    from asyncpg import create_pool

    work = Workload(**arguments)
    draw = work.operations(1)

    async def no_reset(connection: object) -> None:
        pass

    async def feed() -> object:
        return {post: (liked, count) for post, liked, count in await pool.fetch(_FEED, *draw())}

    def change() -> Any:
        post, user, liked = draw()
        return pool.fetchval(_LIKE if liked else _UNLIKE, post, user)

    async with create_pool(work.database.replace("+psycopg", ""), reset=no_reset) as pool:
        yield in_coroutines(feed if work.kind == "feed" else change, work.callers)


async def psycopg(**arguments: Any) -> AsyncIterator[RunRound]:
    """Send one prepared statement per operation, on a connection per thread."""
    from psycopg import RawCursor, connect

    work, local = Workload(**arguments), threading.local()
    draw, url = work.operations(1), work.database.replace("+psycopg", "")

    def execute(statement: str, *values: object) -> Any:
        if not hasattr(local, "cursor"):
            local.cursor = RawCursor(stack.enter_context(connect(url, autocommit=True)))
        return local.cursor.execute(statement, values, prepare=True).fetchall()

    def feed() -> object:
        return {post: (liked, count) for post, liked, count in execute(_FEED, *draw())}

    def change() -> object:
        post, user, liked = draw()
        return execute(_LIKE if liked else _UNLIKE, post, user)

    with ExitStack() as stack:
        yield in_threads(feed if work.kind == "feed" else change, work.callers)
