"""Every long-running component, started once and without error handling, as its guide shows.

Each function starts one component and returns a probe. A probe returns true once the component has
done new work. It receives a number that is different before and after the outage.
"""

import asyncio
import contextlib
import math
import threading

import sqlalchemy as sa

from fencepost import ClientClosed, LeaseLost
from fencepost.cache import NearOptions
from fencepost.hotkeys import HotKeysOptions
from fencepost.jobs import outbox, this_job
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.sql.gate import SqlGate
from support.adapters.lock import LockAdapter

from .features import metadata, post_likes, posts


class Application(LockAdapter):
    """A sync or async client. ``lease`` replaces the default lease of each component."""

    def __init__(self, kind, url, folder, lease):
        super().__init__(kind, url, "fp")
        self.lease = lease
        self.engine = sa.create_engine(f"sqlite:///{folder}/db?timeout=60", poolclass=sa.NullPool)
        self.outage_began = threading.Event()
        self.stack = contextlib.AsyncExitStack()
        self.held = []
        self.finished_jobs = 0
        self._tasks = []

    def leased(self, option):
        return {option: self.lease} if self.lease else {}

    def pick(self, sync, asynchronous):
        return asynchronous if self.kind == "async" else sync

    async def enter(self, manager):
        if self.kind == "async":
            await self.stack.enter_async_context(manager)
        else:
            await self.call(manager.__enter__)
            self.stack.push_async_callback(self.call, manager.__exit__, None, None, None)

    def spawn(self, function, *args, stop=None):
        task = asyncio.create_task(self.call(function, *args))
        self._tasks.append(task)
        if stop is not None:
            self.stack.push_async_callback(asyncio.wait, [task])
            self.stack.callback(stop)
        return task

    async def aclose(self):
        self.outage_began.set()
        await self.stack.aclose()
        await self.close()
        for task in self._tasks:
            with contextlib.suppress(ClientClosed):
                await task


def grows(results):
    """Return a probe that waits for a new item in ``results``."""
    lengths = {}

    async def probe(number):
        return len(results) > lengths.setdefault(number, len(results))

    return probe


def _election(app):
    timing = {"ttl": app.lease, "renew_deadline": app.lease * 0.8} if app.lease else {}
    # Starting again after any error would hide a campaign that an outage has ended.
    return app.client.election("feed", retry=0.3, on_error="raise", **timing)


async def leader(app):
    election, fences = _election(app), []

    def work(term):
        while term.sleep(0.1):
            app.client.fenced_set("cursor", 1, term)
            fences.append(term.fence)

    async def work_async(term):
        while await term.sleep(0.1):
            await app.client.fenced_set("cursor", 1, term)
            fences.append(term.fence)

    app.spawn(election.run, app.pick(work, work_async), stop=election.stop)
    return grows(fences)


async def observer(app):
    seen = [None]

    async def follow(changes):
        async for change in changes:
            seen.append(change)  # noqa: PERF401

    async def probe(number):
        holder = await app.call(app.lock("election:feed").locked_by)
        return holder and seen[-1] and seen[-1].fence == holder.fence

    app.spawn(app.pick(seen.extend, follow), _election(app).observe())
    return probe


async def lock_holders_and_waiters(app):
    options = {"ttl": app.lease or 600, "wait": math.inf}
    locks = [
        app.client.lock("x", **options),
        app.client.semaphore("x", permits=1, **options),
        app.client.rwlock("x", **options).write(),
    ]
    app.held = [await app.call(lock.acquire) for lock in locks]
    waiters = [app.spawn(lock.acquire) for lock in locks]

    async def probe(number):
        if not app.outage_began.is_set():
            return True
        for lease in app.held:
            await app.call(lease.release)
        pairs = zip(waiters, app.held, strict=True)
        return all(waiter.done() and waiter.result().fence > held.fence for waiter, held in pairs)

    return probe


async def quorum_lock(app):
    lock, fences = app.lock("q", ttl=1, wait=math.inf, after_restart="wait", max_ttl=1), []

    async def contend():
        while not app.client.closed:
            with contextlib.suppress(LeaseLost):
                await app.within(lock, lambda lease: fences.append(lease.fence))
            await asyncio.sleep(0.1)

    app.spawn(contend)
    return grows(fences)


async def worker(app):
    queue, done, running = app.client.jobs("work"), set(), threading.Event()

    @queue.job(name="record", **app.leased("lease"))
    def record(number: int) -> None:
        done.add(number)

    @queue.job(name="finish_in_outage", **app.leased("lease"))
    def finish_in_outage() -> None:
        running.set()
        app.outage_began.wait()
        app.finished_jobs += not this_job().lost

    async def probe(number):
        await app.call(record.send, number)
        return running.is_set() and number in done

    await app.call(finish_in_outage.send)
    await app.enter(queue.worker())
    return probe


async def schedule(app):
    queue, runs = app.client.jobs("cron"), []

    @queue.every(1, name="tick", **app.leased("lease"))
    def tick() -> None:
        runs.append(None)

    await app.enter(queue.worker())
    return grows(runs)


async def outbox_relay(app):
    queue, done = app.client.jobs("outbox"), set()

    @queue.job(name="record")
    def record(number: int) -> None:
        done.add(number)

    def probe(number):
        with app.engine.begin() as connection:
            outbox.add(connection, record, number)
        return number in done

    await app.call(outbox.create_tables, app.engine)
    relay = app.pick(outbox.Relay, outbox.AsyncRelay)(app.client, app.engine)
    await app.enter(relay.running())
    await app.enter(queue.worker())
    return probe


async def like_flusher(app):
    store = SqlLikes(
        app.engine, item=posts.c.id, count=posts.c.like_count, likes=post_likes, like_item="post_id"
    )

    def prepare():
        metadata.create_all(app.engine)
        store.create_tables()
        with app.engine.begin() as connection:
            connection.execute(posts.insert().values(id=1))

    def saved():
        with app.engine.connect() as connection:
            return connection.scalar(sa.select(posts.c.like_count))

    async def probe(number):
        await app.call(likes.like, 1, str(number))
        return await app.call(saved) == number

    await app.call(prepare)
    options = LikeOptions(shards=2, claim_time=app.lease or 10)
    likes = app.client.likes("posts", store=store, options=options)
    await app.enter(likes.flusher())
    return probe


async def write_behind_flusher(app):
    gate, saved = SqlGate(app.engine), set()

    def save(batch):
        with app.engine.begin() as connection:
            saved.update(entry.value for entry in gate.admit(connection, batch))

    async def probe(number):
        await app.call(writer.set, f"draft{number}", number)
        return number in saved

    await app.call(gate.create_tables)
    cache = app.client.cache("drafts", shards=2, on_down="raise")
    writer = cache.behind(save, gate=gate, **app.leased("claim_time"))
    await app.enter(writer.flusher())
    return probe


async def near_cache(app):
    near = app.client.cache("settings", ttl=3600, near=NearOptions(ttl=3600, values="shared"))

    async def probe(number):
        current = await app.call(near.get, "k", list)
        if current != [number]:
            await app.call(app.client.cache("settings", ttl=3600).set, "k", [number])
            return False
        return await app.call(near.get, "k", list) is current  # Only a local hit is this object.

    return probe


async def hot_keys(app):
    hotkeys, cache = app.client.hotkeys, app.client.cache("popular")

    async def probe(number):
        for _ in range(5):
            await app.call(cache.get, str(number), int)
        return f"cache:popular:{number}" in [key.name for key in await app.call(hotkeys.top)]

    await app.call(hotkeys.start, HotKeysOptions(every=1, interval=0.5))
    app.stack.push_async_callback(app.call, hotkeys.stop)
    return probe


COMPONENTS = (
    like_flusher,
    write_behind_flusher,
    outbox_relay,
    near_cache,
    hot_keys,
    schedule,
    leader,
    observer,
    quorum_lock,
    lock_holders_and_waiters,
    worker,
)
