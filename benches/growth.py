"""Time and memory at a usual size and at ten times that size.

Each workload builds up its state, calls ``at_peak`` to record the memory, and then uses the state.
If the cost grows linearly, the figures per unit are the same at both sizes.
"""

import asyncio
import multiprocessing
import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ProcessPoolExecutor

import psutil

from benches.clients import Stopwatch, for_each
from benches.clients.cache import VALUE, load
from benches.database import like_store, postgres
from benches.rounds import Row, Settings, server_cpu, server_memory
from fencepost import AsyncClient
from fencepost.likes import SqlLikes
from support.servers.valkey import ServerProcess

AtPeak = Callable[[], None]
Workload = Callable[[AsyncClient, SqlLikes, int, AtPeak], Awaitable[None]]


async def keys(client: AsyncClient, store: SqlLikes, size: int, at_peak: AtPeak) -> None:
    """Write each key and read it twice."""
    cache = client.cache("shop", ttl=3600)
    await for_each(range(size), lambda key: cache.set(key, VALUE))
    await for_each(range(2 * size), lambda number: cache.get(number % size, load))
    at_peak()


async def likers(client: AsyncClient, store: SqlLikes, size: int, at_peak: AtPeak) -> None:
    """Let new users like one post while a flusher runs."""
    likes = client.likes("likers", store=store)
    async with likes.flusher(drain=300):
        await for_each(range(size), lambda user: likes.like(1, user))
    at_peak()
    assert (await likes.status(1)).count == size


async def backlog(client: AsyncClient, store: SqlLikes, size: int, at_peak: AtPeak) -> None:
    """Collect likes of 200 posts without a flusher, and then flush them."""
    likes = client.likes("backlog", store=store, auto_flush=False)
    await for_each(range(size), lambda user: likes.like(1 + user % 200, user))
    at_peak()
    assert await likes.drain(300) == 0


async def delayed_jobs(client: AsyncClient, store: SqlLikes, size: int, at_peak: AtPeak) -> None:
    """Send delayed jobs, and start a worker once all are waiting."""
    queue, remaining, finished = client.jobs("mail"), size, asyncio.Event()

    @queue.job()
    async def job(user: int) -> None:
        nonlocal remaining
        remaining -= 1
        if not remaining:
            finished.set()

    await for_each(range(size), job.after(seconds=0.1).send)
    at_peak()
    async with queue.worker(concurrency=50):
        await finished.wait()


async def lock_waiters(client: AsyncClient, store: SqlLikes, size: int, at_peak: AtPeak) -> None:
    """Queue callers for one lock, and pass the lock through the queue."""
    lock = client.lock("report", wait=600)

    async def wait() -> None:
        async with lock:
            pass

    async with asyncio.TaskGroup() as group, lock:
        for _ in range(size):
            group.create_task(wait())
        while (await lock.locked_by()).waiters < size:
            await asyncio.sleep(0.01)
        at_peak()


async def load_waiters(client: AsyncClient, store: SqlLikes, size: int, at_peak: AtPeak) -> None:
    """Let callers miss the same key at once."""
    cache = client.cache("shop", ttl=3600, wait=60)

    async def shared_load() -> object:
        while cache.stats()["misses"] < size:
            await asyncio.sleep(0.01)
        at_peak()
        return VALUE

    await asyncio.gather(*(cache.get("key", shared_load) for _ in range(size)))


WORKLOADS: dict[str, tuple[Workload, int]] = {
    "Cache keys": (keys, 5000),
    "Likers of one post": (likers, 10_000),
    "Unflushed likes": (backlog, 10_000),
    "Delayed jobs": (delayed_jobs, 10_000),
    "Waiters for a lock": (lock_waiters, 100),
    "Waiters for a load": (load_waiters, 1000),
}


def run(settings: Settings) -> Iterator[Row]:
    """Run each workload once per size, with a new server and a new client process."""
    spawn = multiprocessing.get_context("spawn")
    with postgres() as database:
        for work, (workload, usual) in WORKLOADS.items():
            print(f"  {work}", file=sys.stderr)
            runs = []
            for size in (usual, 10 * usual):
                database.execute("TRUNCATE post_likes")
                database.execute("UPDATE posts SET like_count = 0 WHERE like_count > 0")
                with (
                    ServerProcess(port=0, aof="everysec") as server,
                    ProcessPoolExecutor(1, spawn) as pool,
                ):
                    future = pool.submit(_measure, workload, size, server.url, database.url())
                    runs.append(future.result())
            yield {"work": work, "runs": runs}


def _measure(workload: Workload, size: int, url: str, database: str) -> Row:
    store, memory = like_store(database), []

    def record_memory() -> None:
        memory.append((psutil.Process().memory_info().rss, server_memory(url)))

    async def main() -> Row:
        async with AsyncClient.from_url(url, namespace=f"n{os.getpid()}") as client:
            # Import the features and connect before measuring.
            client.cache("warm", ttl=1), client.jobs("warm")
            await client.likes("warm", store=store).check()
            await client.lock("warm").locked_by()
            record_memory()
            cpu, watch = server_cpu(url), Stopwatch()
            await workload(client, store, size, record_memory)
            result, cpu = watch.stop(size), server_cpu(url) - cpu
        client_bytes, server_bytes = (
            max(peak - start, 0) for start, peak in zip(*memory, strict=True)
        )
        return {
            "size": size,
            "time_us": result.seconds / size * 1e6,
            "cpu_us": (result.client_cpu + cpu) / size * 1e6,
            "client_bytes": client_bytes / size,
            "server_bytes": server_bytes / size,
        }

    return asyncio.run(main())
