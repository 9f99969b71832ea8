"""Likes by new users, where each of 64 callers waits until PostgreSQL has committed."""

from __future__ import annotations

import itertools
import random
from collections.abc import AsyncIterator

from benches.clients import RunRound, in_coroutines

CALLERS = 64
_LIKE = """
WITH added AS (
    INSERT INTO post_likes (post_id, user_id) VALUES ($1, $2) ON CONFLICT DO NOTHING RETURNING post_id
)
UPDATE posts SET like_count = like_count + 1 WHERE id = (SELECT post_id FROM added)
RETURNING like_count
"""


async def fencepost(url: str, database: str, posts: int) -> AsyncIterator[RunRound]:
    from benches.database import like_store
    from fencepost import AsyncClient

    rng, users = random.Random(1), itertools.count()
    async with AsyncClient.from_url(url) as client:
        likes = client.likes("posts", store=like_store(database))
        await likes.status_many(range(1, posts + 1))
        yield in_coroutines(
            lambda: likes.like(rng.randint(1, posts), next(users), durability="committed"), CALLERS
        )


async def asyncpg(url: str, database: str, posts: int) -> AsyncIterator[RunRound]:
    """Run one statement per like, with no cache. It uses other posts than fencepost does."""
    from asyncpg import create_pool

    rng, users = random.Random(1), itertools.count()
    async with create_pool(database.replace("+psycopg", "")) as pool:
        yield in_coroutines(
            lambda: pool.fetchval(_LIKE, posts + rng.randint(1, posts), next(users)), CALLERS
        )
