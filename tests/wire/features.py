"""A small application that uses every feature, for servers of any topology or restriction.

Each method can be called again, for example after a failover, and then also checks earlier results.
"""

import asyncio
import itertools

import sqlalchemy as sa

from fencepost.cache import NearOptions
from fencepost.hotkeys import HotKeysOptions
from fencepost.likes import LikeOptions, SqlLikes

LONG = 60.0
"""A timeout that no test should reach."""

metadata = sa.MetaData()
posts = sa.Table(
    "posts",
    metadata,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("like_count", sa.Integer, default=0),
)
post_likes = sa.Table(
    "post_likes",
    metadata,
    sa.Column("post_id", sa.ForeignKey(posts.c.id), primary_key=True),
    sa.Column("user_id", sa.String(50), primary_key=True),
    sa.Column("liked_at", sa.DateTime),
)


async def double(number: int) -> int:
    return number * 2


class Features:
    """Exercises the features of one async client, with a SQLite database in ``folder``."""

    def __init__(self, client, folder, **like_options):
        self.client = client
        self.items = 0
        self._numbers = itertools.count(1)
        self._fences = []
        self._engine = sa.create_engine(f"sqlite:///{folder}/app.db", poolclass=sa.NullPool)
        metadata.create_all(self._engine)
        store = SqlLikes(
            self._engine,
            item=posts.c.id,
            count=posts.c.like_count,
            likes=post_likes,
            like_item="post_id",
        )
        store.create_tables()
        self.like_cache = client.likes("likes", store=store, options=LikeOptions(**like_options))
        self.queue = client.jobs("mail")
        self.double = self.queue.job()(double)

    async def core(self):
        for use in (self.cache, self.locks, self.jobs, self.likes):
            await use()

    async def all(self):
        for use in (self.core, self.near_cache, self.write_behind, self.coordination, self.hotkeys):
            await use()
        await self.cache_maintenance()

    async def cache(self):
        number = next(self._numbers)
        cache = self.client.cache("products", type=int, ttl=LONG)
        expected = {f"{number}-{letter}": number for letter in "abcdef"}
        keys, loaded = list(expected), []

        def load(missing):
            loaded.extend(missing)
            return dict.fromkeys(missing, number)

        for key in keys:
            assert await cache.get(key, lambda key=key: load([key])[key], tags=("t",)) == number
        assert await cache.get_many(keys, load, tags=("t",)) == expected
        assert loaded == keys
        await cache.invalidate_tags("t")
        assert await cache.get_many(keys, load, tags=("t",)) == expected
        assert loaded == keys * 2
        await cache.invalidate(keys[0])
        assert await cache.peek(keys[0]) is None

    async def cache_maintenance(self):
        cache = self.client.cache("prices", ttl=LONG)
        await cache.set_many({"a": 1, "b": 2})
        await cache.write_through("c", 3, lambda value: None)
        assert await cache.touch("a")
        await cache.clear()
        assert await cache.peek("a") is None

    async def near_cache(self):
        near = self.client.cache("settings", ttl=3600, near=NearOptions(ttl=3600))
        for value in (1, 2):
            await self.client.cache("settings", ttl=3600).set("k", value)
            await _eventually(lambda: near.get("k", int), value.__eq__)

    async def write_behind(self):
        batches = []
        writer = self.client.cache("drafts", ttl=LONG, shards=1, on_down="raise").behind(
            batches.append, gate=None
        )
        await writer.set("k", 1)
        assert await writer.drain(LONG) == 0
        assert len(batches) == 1

    async def locks(self):
        async def acquire():
            async with self.client.lock("one", ttl=LONG, wait=LONG) as lease:
                return lease.fence

        async with self.client.lock("one", ttl=LONG) as lease:
            self._fences.append(lease.fence)
            waiter = asyncio.create_task(acquire())
            async with self.client.lock_all(["a", "b", "c"], ttl=LONG, wait=LONG):
                pass
        self._fences.append(await waiter)
        assert self._fences == sorted(set(self._fences))

    async def coordination(self):
        async with (
            self.client.semaphore("pool", permits=2) as permit,
            self.client.rwlock("file").write() as writer,
            self.client.election("scheduler").lead(wait=LONG) as term,
        ):
            assert not any(lease.lost for lease in (permit, writer, term))

    async def hotkeys(self):
        cache = self.client.cache("popular", ttl=LONG)

        async def read_and_rank():
            await asyncio.gather(*(cache.get("k", int) for _ in range(100)))
            return await self.client.hotkeys.top()

        await self.client.hotkeys.start(HotKeysOptions(interval=0.2))
        await _eventually(read_and_rank, bool)
        await self.client.hotkeys.stop()

    async def jobs(self):
        async with self.queue.worker():
            handles = [await self.double.send(number) for number in range(3)]
            assert [await handle.result(wait=LONG) for handle in handles] == [0, 2, 4]

    async def likes(self, **options):
        new = range(self.items + 1, self.items + 6)
        self.items += len(new)
        with self._engine.begin() as connection:
            connection.execute(posts.insert(), [{"id": item} for item in new])
        for item in new:
            assert (await self.like_cache.set(item, "ann", liked=True, **options)).count == 1
        items = list(range(1, self.items + 1))
        statuses = await self.like_cache.status_many(items, "ann")
        assert [item for item, status in statuses.items() if status.liked] == items
        await self.like_cache.drain(LONG)
        with self._engine.connect() as connection:
            assert sorted(connection.scalars(sa.select(post_likes.c.post_id))) == items

    async def close(self):
        await self.client.aclose()


async def _eventually(read, accept):
    async with asyncio.timeout(LONG):
        while not accept(await read()):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
