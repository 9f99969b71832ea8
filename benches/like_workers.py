"""The like cache beside plain SQL, on four processes that each serve one request at a time."""

import statistics
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from benches.clients import Round
from benches.database import postgres
from benches.like_site import ARCHIVED_POSTS, CURRENT_POSTS, like_store
from benches.likes import LIKES, WRONG_COUNTS
from benches.peers import NotInstalled
from benches.plans import check_plans
from benches.rounds import Row, Settings, at_once, client_process, server_cpu, server_memory
from fencepost import Client
from fencepost.likes import Likes
from support.servers.postgres import PostgresProcess
from support.servers.valkey import ServerProcess

WORKERS = 4
RATE = 100
_SIDES = ("fencepost", "plain")
_LAST_FLUSH = 0.4
_CHECK_SECONDS = 2  # Long enough for about twenty clicks.


@dataclass
class Site:
    """The servers that both sides share."""

    settings: Settings
    database: PostgresProcess
    url: str

    def measure(
        self, work: str, library: str, page: str = "likes", cold: float = 0.05, **options: Any
    ) -> Row:
        """Run both sides at the same time, so that they meet the same noise."""
        print(f"  {work}", file=sys.stderr)
        seconds = 3 * self.settings.rounds * self.settings.seconds
        arguments = {
            "url": self.url,
            "database": self.database.url(),
            "page": page,
            "rate": RATE / WORKERS,
            "cold": cold,
            "options": options,
        }
        with ExitStack() as stack, ThreadPoolExecutor(2 * WORKERS) as pool:
            start = partial(client_process, "like_workers", library, None)
            workers = [
                stack.enter_context(start(arguments | {"side": side}))
                for side in _SIDES
                for _ in range(WORKERS)
            ]
            list(pool.map(lambda run: run(seconds / 2), workers))  # Connections and plans.
            before = self._cpu()
            rounds = list(pool.map(lambda run: run(seconds), workers))
            time.sleep(_LAST_FLUSH)
            cpu = Counter()
            for (name, _), spent in (self._cpu() - before).items():
                cpu[name] += spent
            check_plans(self.database, partial(at_once, workers[WORKERS:], _CHECK_SECONDS))
        return {
            "work": work,
            "fencepost": _figures(rounds[:WORKERS], cpu["fencepost"], cpu["valkey"]),
            "plain": _figures(rounds[WORKERS:], cpu["plain"], 0.0),
            "server_bytes": server_memory(self.url),
        }

    def _cpu(self) -> Counter[tuple[str, int]]:
        """Return the CPU seconds of Valkey, and of each database connection with its side."""
        cpu = Counter({("valkey", 0): server_cpu(self.url)})
        for side, pid in self.database.execute(
            "SELECT application_name, pid FROM pg_stat_activity"
        ):
            with suppress(OSError):  # Unlike a process's clock ticks, this counts nanoseconds.
                cpu[side, pid] = int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9
        return cpu


def _figures(rounds: Sequence[Round], database_cpu: float, valkey_cpu: float) -> Row:
    latencies = [latency for each in rounds for latency in each.latencies]
    total_cpu = database_cpu + valkey_cpu + sum(each.client_cpu for each in rounds)
    return {
        "median_ms": statistics.median(latencies) * 1e3,
        "p99_ms": statistics.quantiles(latencies, n=100, method="inclusive")[98] * 1e3,
        "database_us": database_cpu / len(latencies) * 1e6,
        "total_us": total_cpu / len(latencies) * 1e6,
    }


def _require_sweep(likes: Likes, state: str) -> None:
    usage = likes.usage()
    print(f"    {usage}", file=sys.stderr)
    if usage.sweep != state:
        raise RuntimeError(f"the sweep should be {state}")


def run(settings: Settings) -> Iterator[Row]:
    """Measure a site without a sweep, during one, after it, and with half the memory that it needs."""
    if not Path("/proc/self/schedstat").exists():
        raise NotInstalled("exact CPU times need Linux")
    with (
        postgres(LIKES, ARCHIVED_POSTS, first_old=-ARCHIVED_POSTS) as database,
        ServerProcess(port=0, aof="everysec") as server,
        Client.from_url(server.url, timeout=30) as client,
    ):
        database.execute("ALTER TABLE posts ADD title text NOT NULL DEFAULT repeat('title ', 12)")
        client.command("CONFIG", "SET", "auto-aof-rewrite-percentage", 0)
        site = Site(settings, database, server.url)
        store = like_store(database.url())
        # The CPU time of this process is not counted, so it must not flush or sweep by itself.
        untimed = partial(client.likes, "posts", store=store, keep_warm=True, auto_flush=False)
        likes = untimed()
        warm = partial(site.measure, keep_warm=True)

        likes.preload(range(1, CURRENT_POSTS + 1))
        without = site.measure("Sync, without keep_warm", "psycopg")
        during = warm("Sync, during the first sweep", "psycopg")
        _require_sweep(likes, "running")

        likes.preload()
        _require_sweep(likes, "complete")
        yield warm("Sync", "psycopg")
        yield warm("Async", "asyncpg")
        yield warm("Whole page, hand-written SQL", "psycopg", "whole")
        yield warm("Whole page, Django", "django", "whole")
        yield warm("Django with cached posts, 0% cold", "django", "cached", cold=0)
        yield warm("Django with cached posts", "django", "cached")
        yield during

        half = likes.usage().memory // 2
        likes.drain(60)
        likes.invalidate_all()
        likes = untimed(memory=half)
        likes.preload()
        _require_sweep(likes, "partial")
        yield warm("Sync, table twice the budget", "psycopg", memory=half)
        yield without
        if likes.drain(60) or database.execute(WRONG_COUNTS) != [(0,)]:
            raise RuntimeError("likes were not flushed, or counts differ from their rows")
