"""A console that measures the CPU time of common calls, in the sync or the async API."""

import asyncio
import itertools
from collections import defaultdict

import sqlalchemy as sa
from benches.clients import Stopwatch, for_each
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Client
from fencepost.likes import AsyncSqlLikes, LikeOptions, SqlLikes
from rehearsal.sites import tables
from rehearsal.sites.common import CONFIG, TIMEOUT, action, async_console, console

IS_ASYNC = CONFIG["api"] == "async"
VALUE = {"id": 7, "title": "A lamp", "tags": ["home", "light"]}
PAGE = list(range(20))

if IS_ASYNC:
    client = AsyncClient.from_url(CONFIG["redis"], timeout=TIMEOUT)
    store = AsyncSqlLikes(create_async_engine(tables.database_url("asyncpg")), **tables.STORE)
else:
    client = Client.from_url(CONFIG["redis"], timeout=TIMEOUT)
    store = SqlLikes(sa.create_engine(tables.database_url("psycopg")), **tables.STORE)
cache = client.cache("posts", ttl=1800)
# With a short delay, the number of flushes in a round would depend on the machine's load.
likes = client.likes("posts", store=store, options=LikeOptions(flush_delay=10))
queue = client.jobs("default")
numbers = defaultdict(itertools.count)


def sync_load():
    return VALUE


async def async_load():
    return VALUE


load = async_load if IS_ASYNC else sync_load
task = queue.job()(load)


def toggle_like(number):
    return likes.set(number % 4, 1 + number // 4 % 25, liked=number // 100 % 2 == 0)


# Each workload has its calls per round, one call, and the steps that complete a round's work.
WORKLOADS = {
    "hit": (300, lambda number: cache.get("hit", load), []),
    "miss": (50, lambda number: cache.get(f"miss:{number}", load), []),
    "set": (150, lambda number: cache.set(f"set:{number % 100}", VALUE), []),
    "like": (100, toggle_like, [likes.drain]),
    "page_of_likes": (60, lambda number: likes.status_many(PAGE, 7), []),
    "job": (50, lambda number: task.send(), [lambda: queue.worker().run(burst=True)]),
}


@action
def migrate():
    return store.create_tables()


@action
def sync_round(name):
    calls, call, final_steps = WORKLOADS[name]
    watch = Stopwatch()
    for number in itertools.islice(numbers[name], calls):
        call(number)
    for step in final_steps:
        step()
    return vars(watch.stop(calls))


@action
async def async_round(name):
    calls, call, final_steps = WORKLOADS[name]
    watch = Stopwatch()
    await for_each(itertools.islice(numbers[name], calls), call)
    for step in final_steps:
        await step()
    return vars(watch.stop(calls))


if __name__ == "__main__":
    if IS_ASYNC:
        asyncio.run(async_console())
    else:
        console()
