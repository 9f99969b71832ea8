"""Likes on PostgreSQL: committed likes beside plain SQL, and the cost of a write-behind like."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator

from benches.clients import Stopwatch, for_each
from benches.database import POSTS, like_store, postgres, postgres_cpu
from benches.rounds import Row, Settings, compare_clients, server_cpu, server_memory
from fencepost import AsyncClient
from support.servers.cluster import ClusterProcess
from support.servers.postgres import PostgresProcess
from support.servers.valkey import ServerProcess

_LIKES_PER_ROUND = 5000


def committed(settings: Settings) -> Iterator[Row]:
    """Measure likes that wait for their commit, on one viral post and on many posts."""
    for work, posts in (("Committed likes, 1 post", 1), ("Committed likes, 200 posts", 200)):
        with ServerProcess(port=0, aof="everysec") as server, postgres() as database:
            yield compare_clients(
                work,
                "likes",
                ["asyncpg"],
                settings,
                lambda: server_cpu(server.url) + postgres_cpu(database),
                url=server.url,
                database=database.url(),
                posts=posts,
            )


def sizing(settings: Settings) -> Iterator[Row]:
    """Measure what one like costs each tier, including cold loads and flushes."""
    with ClusterProcess(3, timeout=15_000) as cluster, postgres() as database:
        for node in range(cluster.size):
            cluster.execute(node, "CONFIG", "SET", "appendonly", "yes")
        yield asyncio.run(_costs(cluster, database, settings.rounds * _LIKES_PER_ROUND))


async def _costs(cluster: ClusterProcess, database: PostgresProcess, count: int) -> Row:
    urls, ids = [node.url for node in cluster.nodes], range(1, POSTS + 1)
    rng = random.Random(1)
    posts, users = (
        rng.choices(ids, [1 / rank for rank in ids], k=count),
        rng.sample(range(10**9), count),
    )

    def totals() -> Row:
        return {
            "redis_us": server_cpu(*urls) * 1e6,
            "redis_bytes": server_memory(*urls),
            "sql_us": postgres_cpu(database) * 1e6,
            "sql_bytes": database.execute("SELECT pg_total_relation_size('post_likes')")[0][0],
        }

    async with AsyncClient.from_url(cluster.url) as client:
        likes = client.likes("posts", store=like_store(database.url()))
        await likes.check()
        before, watch = totals(), Stopwatch()
        async with likes.flusher(drain=300):
            await for_each(range(count), lambda index: likes.like(posts[index], users[index]))
        result, after = watch.stop(count), totals()
    assert database.execute("SELECT sum(like_count) FROM posts") == [(count,)]
    return {
        "likes": count,
        "rate": count / result.seconds,
        "client_us": result.client_cpu / count * 1e6,
        **{name: (after[name] - before[name]) / count for name in after},
    }
