"""The like cache beside plain SQL, on a populated PostgreSQL database."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from benches.clients import Round
from benches.database import postgres, postgres_cpu
from benches.delay import delayed
from benches.like_site import CURRENT_POSTS, OLD_POSTS, POSTS, like_store
from benches.plans import check_plans
from benches.rounds import (
    Contestant,
    Row,
    Settings,
    at_once,
    client_process,
    compare,
    server_cpu,
    server_memory,
)
from fencepost import Client
from fencepost.likes import LikeOptions, Likes
from support.servers.cluster import ClusterProcess
from support.servers.postgres import PostgresProcess
from support.servers.valkey import ServerProcess

LIKES = 1_000_000
_CLICKED_POSTS = 3_000
_ROUND_TRIP = 0.001
_LONE_CLICKS = {"Lone click, committed": {}, "Lone click, committed, with where=": {"where": True}}
_OWN_VIEWS = {
    "Own view": {"has_count": False},
    "Own view, popular post": {"has_count": False, "posts": (1, 1), "processes": 4},
    "Own view with count=": {},
    "Own view with count=, popular post": {"posts": (1, 1), "processes": 4},
}
WRONG_COUNTS = """
SELECT count(*) FROM posts LEFT JOIN (SELECT post_id id, count(*) n FROM post_likes GROUP BY 1) likes
USING (id) WHERE like_count <> coalesce(n, 0)
"""


@dataclass
class Site:
    """A database, the Redis servers at ``nodes``, and a like cache for untimed work."""

    settings: Settings
    database: PostgresProcess
    likes: int
    url: str
    nodes: Sequence[str]
    cache: Likes

    def warm(self, posts: int = POSTS) -> None:
        """Cache the most popular posts, as steady traffic would within the default ``ttl``."""
        self.cache.invalidate_all()
        if self.cache.preload(range(1, posts + 1)) != posts:
            raise RuntimeError("some posts were not loaded")

    def measure(
        self,
        work: str,
        kind: str,
        *,
        cold: bool = False,
        peer: str = "",
        processes: int = 1,
        module: str = "likes",
        **workload: Any,
    ) -> Row:
        """Compare one workload. With ``cold``, each round starts with an empty cache."""
        database_cpu, calls, memory = Counter(), Counter(), []

        def turn(library: str, run: Contestant, seconds: float) -> Round:
            before = postgres_cpu(self.database)
            result = run(seconds)
            # The clock ticks every 10 ms, so this is summed over all rounds.
            database_cpu[library] += postgres_cpu(self.database) - before
            calls[library] += result.calls
            memory.append(server_memory(*self.nodes))
            if cold:  # This also stops background loads, which would slow the other side's turn.
                self.cache.invalidate_all()
            return result

        if cold:
            self.cache.invalidate_all()
        workload = {
            "kind": kind,
            "url": self.url,
            "database": self.database.url(),
            "likes": self.likes,
            **workload,
        }
        redis_cpu, contestants = partial(server_cpu, *self.nodes), {}
        baseline = peer or ("psycopg" if workload.get("threads") else "asyncpg")
        runners: dict[str, Contestant] = {}
        with ExitStack() as stack:
            for library in ("fencepost", baseline):
                start = partial(client_process, module, library, redis_cpu, workload)
                started = [stack.enter_context(start()) for _ in range(processes)]
                runners[library] = partial(at_once, started)
                contestants[library] = partial(turn, library, runners[library])
            row = compare(work, contestants, self.settings)
            check_plans(self.database, partial(runners[baseline], self.settings.seconds))
        database_us = {name: database_cpu[name] / calls[name] * 1e6 for name in calls}
        return row | {"database_us": database_us, "server_bytes": max(memory)}


@contextmanager
def _site(
    settings: Settings, likes: int = LIKES, *, old_posts: int = 0, cluster: bool = False
) -> Iterator[Site]:
    with ExitStack() as stack:
        database = stack.enter_context(postgres(likes, old_posts))
        if cluster:
            server = stack.enter_context(ClusterProcess(3, timeout=15_000))
            for node in range(server.size):
                server.execute(node, "CONFIG", "SET", "appendonly", "yes")
        else:
            server = stack.enter_context(ServerProcess(port=0, aof="everysec"))
        nodes = [node.url for node in server.nodes] if cluster else [server.url]
        client = stack.enter_context(Client.from_url(server.url, timeout=30))
        options = LikeOptions(
            memory=10**9,  # The default does not hold ten million likes.
            auto_flush=False,  # The CPU time of this process is not counted.
        )
        cache = client.likes("posts", store=like_store(database.url()), options=options)
        # A round must be longer than flush_delay, so there are half as many of twice the length.
        longer = replace(
            settings, rounds=max(settings.rounds // 2, 2), seconds=2 * settings.seconds
        )
        yield Site(longer, database, likes, server.url, nodes, cache)
        if cache.backlog().items or database.execute(WRONG_COUNTS) != [(0,)]:
            raise RuntimeError("likes were not flushed, or counts differ from their rows")


def traffic(settings: Settings) -> Iterator[Row]:
    """Measure a site's mix of feeds and likes, of which some concern posts that are not cached."""
    with _site(settings, old_posts=OLD_POSTS) as site:
        yield site.measure("Site, empty cache", "site", cold=True, first_reads=0.05)
        site.warm(CURRENT_POSTS)
        for share in (0, 0.01, 0.05, 0.2):
            yield site.measure(f"Site, {share:.0%} cold", "site", first_reads=share)
        usual = partial(site.measure, kind="site", first_reads=0.05)
        yield usual("Site, 5% cold, 1 caller", callers=1)
        yield usual("Site, 5% cold, 8 threads", callers=8, threads=True)
        yield usual("Site, 5% cold, 4 processes", callers=16, processes=4)
        yield usual("Site, 5% cold, vs SQLAlchemy ORM", peer="SQLAlchemy-ORM")
        yield usual(
            "Site, 5% cold, 8 threads, vs Django ORM", peer="Django-ORM", callers=8, threads=True
        )


def single_server(settings: Settings) -> Iterator[Row]:
    """Measure a million likes on one server."""
    with _site(settings) as site:
        yield site.measure("Likes, 1 post over the budget", "viral")
        site.warm()
        yield site.measure("Feed", "feed")
        yield site.measure("Feed, 1 caller", "feed", callers=1)
        yield site.measure("Feed, 8 threads", "feed", callers=8, threads=True)
        yield site.measure("Likes", "likes")
        yield site.measure("Likes, 8 threads", "likes", callers=8, threads=True)
        yield site.measure("Committed likes", "committed")
        yield site.measure("Committed likes, 4 clients", "committed", clients=4)


def clicks(settings: Settings) -> Iterator[Row]:
    """Measure processes that serve one click at a time, with both servers 1 ms away."""
    with (
        _site(settings, LIKES // 10) as site,
        delayed(urlsplit(site.url).port, _ROUND_TRIP) as redis_port,
        delayed(site.database.home / ".s.PGSQL.5432", _ROUND_TRIP) as database_port,
    ):
        site.database.execute("ALTER TABLE post_likes ADD value smallint NOT NULL DEFAULT 1")
        site.warm(_CLICKED_POSTS)
        measure = partial(
            site.measure,
            module="like_clicks",
            peer="SQLAlchemy-ORM",
            url=f"redis://127.0.0.1:{redis_port}",
            database=f"postgresql+psycopg://postgres@127.0.0.1:{database_port}/postgres",
        )
        lone = partial(measure, kind="committed", posts=(1, _CLICKED_POSTS))
        for work, options in settings.wanted(_LONE_CLICKS).items():
            yield lone(work, **options)
        popular = partial(measure, posts=(1, 1), processes=4)
        yield popular("Popular post, write-behind", "behind")
        yield popular("Popular post, committed", "committed")
        for work, options in settings.wanted(_OWN_VIEWS).items():
            site.warm(_CLICKED_POSTS)
            yield lone(work, kind="own", **options)


def large(settings: Settings) -> Iterator[Row]:
    """Measure ten million likes on one server."""
    with _site(settings, 10 * LIKES) as site:
        site.warm()
        yield site.measure("Feed, 10 million likes", "feed")
        yield site.measure("Likes, 10 million likes", "likes")


def on_cluster(settings: Settings) -> Iterator[Row]:
    """Measure a million likes on three primaries. The sizing plan uses the last row."""
    with _site(settings, old_posts=OLD_POSTS, cluster=True) as site:
        empty = server_memory(*site.nodes)
        site.warm()
        ((stored, rows),) = site.database.execute(
            "SELECT pg_total_relation_size('post_likes'), count(*) FROM post_likes"
        )
        sizes = {
            "redis_bytes": (server_memory(*site.nodes) - empty) / LIKES,
            "sql_bytes": stored / rows,
        }
        yield site.measure("Feed, 3 primaries", "feed")
        yield site.measure("Likes, 3 primaries", "likes")
        yield site.measure("Site, 5% cold, 3 primaries", "site", first_reads=0.05) | sizes
