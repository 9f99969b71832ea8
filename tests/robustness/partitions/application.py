"""A site that uses every feature every few seconds, and records the results in a model."""

import asyncio
import contextlib
import random
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import monotonic, sleep

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

import fencepost
from fencepost.cache import NearOptions
from fencepost.hotkeys import HotKeysOptions
from fencepost.jobs import outbox
from fencepost.likes import AsyncSqlLikes, LikeOptions, SqlLikes
from fencepost.sql.gate import AsyncSqlGate, SqlGate
from support.worlds import reactions

from . import schema
from .model import Hold

TTL = 3
MAX_TTL = 10
NEAR_TTL = 2
HOLD = 1
DOCUMENTED_ERRORS = (
    fencepost.Unavailable,
    fencepost.OutcomeUnknown,
    fencepost.Overloaded,
    fencepost.WaitTimeout,
    fencepost.LockTimeout,
    fencepost.LeaseLost,
)


class Site:
    """The steps of both APIs. A subclass supplies the classes, and the way to call them."""

    def __init__(self, trial):
        self.trial = trial
        self.model = trial.model
        self.errors = {}

    async def run(self):
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(40))
        async with contextlib.AsyncExitStack() as self.stack:
            await self._open()
            steps = self._steps()
            self.model.progress.update({(self.api, feature): 0 for feature in steps})
            await asyncio.gather(*(self._repeat(*step) for step in steps.items()))

    async def _open(self):
        trial = self.trial
        self.engine = self.create_engine(trial.database.url)
        self.stack.push_async_callback(self.call, self.engine.dispose)
        self.client = client = await self.enter(self.Client.from_url(trial.url))
        quorum = self.Quorum.from_urls(trial.quorum_urls, max_ttl=MAX_TTL, timeout=1)
        self.quorum = await self.enter(quorum)
        store = self.Store(self.engine, **schema.LIKE_TABLES)
        self.likes = client.likes(
            "posts", store=store, options=LikeOptions(shards=2, on_down="raise")
        )
        self.reactions = {
            table: client.reactions(
                table, store=self.Store(self.engine, **arguments), shards=2, on_down="raise"
            )
            for table, arguments in reactions.STORES.items()
        }
        self.gate = self.Gate(self.engine)
        self.drafts = client.cache("drafts", shards=2)
        self.writer = self.drafts.behind(self.save_many, gate=self.gate)
        queue = client.jobs("mail")

        @queue.job(name="note")
        def note(feature: str, key: int):
            self.model.ran[feature][key] = True

        @queue.every(4, name="tick")
        def tick():
            self.model.progress["any", "schedule"] = monotonic()

        self.note = note
        self.model.progress["any", "schedule"] = 0
        for cache in self.likes, *self.reactions.values():
            await self.enter(cache.flusher())
        await self.enter(self.writer.flusher())
        await self.enter(queue.worker())
        await self.enter(self.Relay(client, self.engine).running())
        await self.call(client.hotkeys.start, HotKeysOptions(interval=2))

    def _steps(self):
        client = self.client
        lease = {"ttl": TTL, "wait": 2}
        strict = {"ttl": 3600, "retry_invalidations": False, "writes_on_down": "raise"}
        near = client.cache("near", near=NearOptions(ttl=NEAR_TTL), **strict)
        election = client.election("leader", ttl=TTL)
        locks = {
            "lock": lambda: client.lock("plain", **lease),
            "semaphore": lambda: client.semaphore("permits", permits=1, **lease),
            "rwlock": lambda: client.rwlock("file", **lease).write(),
            "election": lambda: election.lead(wait=2),
            "redlock": lambda: self.quorum.lock("voted", **lease),
        }
        if self.trial.has_sentinels:
            quarantine = {"after_restart": "wait", "max_ttl": MAX_TTL}
            locks["quarantined lock"] = lambda: client.lock("careful", **lease, **quarantine)
        return {
            "likes": self._like,
            "committed likes": partial(self._like, durability="committed"),
            "votes": self._vote,
            "committed votes": partial(self._vote, durability="committed"),
            "emoji": self._emoji,
            "write-behind": self._write_behind,
            "cache": partial(self._edit_and_read, client.cache("strict", **strict), 0),
            "near cache": partial(self._edit_and_read, near, NEAR_TTL),
            # Only its own client is certain not to read a value whose invalidation is owed.
            f"{self.api} cache": partial(self._edit_and_read, client.cache(self.api, ttl=3600), 0),
            "jobs": self._send,
            "outbox": self._send_in_transaction,
            "hot keys": lambda _: self.call(client.hotkeys.top),
            **{feature: partial(self.hold, lock) for feature, lock in locks.items()},
        }

    async def _repeat(self, feature, step):
        while not self.trial.stopping:
            if not self.trial.quiet:
                started = monotonic()
                with self._tolerating(feature):
                    await step(feature)
                    self.model.progress[self.api, feature] = started
            await asyncio.sleep(random.uniform(1, 4))

    @contextlib.contextmanager
    def _tolerating(self, feature):
        try:
            yield
        except DOCUMENTED_ERRORS as error:
            self.errors[feature] = repr(error)

    async def _overwrite(self, feature, key, write, first, final):
        """Write once, and then repeat another value until it is acknowledged. That one must stay."""
        self.trial.before_write(feature)
        with self._tolerating(feature):
            await self.call(write, first)
        while not self.trial.stopping:
            with self._tolerating(feature):
                await self.call(write, final)
                self.model.acknowledged[feature][key] = final
                return
            await asyncio.sleep(0.5)
        raise fencepost.Unavailable("the trial has ended")

    async def _like(self, feature, **options):
        post = schema.POSTS[feature]
        user = next(self.model.keys)
        final = bool(user % 2)

        def write(liked):
            return self.likes.set(post, user, liked=liked, **options)

        await self._overwrite(feature, user, write, not final, final)
        earlier = random.choice(list(self.model.acknowledged[feature]))
        for each in user, earlier:
            status = await self.call(self.likes.status, post, each)
            if status.liked != self.model.acknowledged[feature][each]:
                self.model.wrong_reads[feature].append(each)

    async def _vote(self, feature, **options):
        """Vote, and switch to the other kind."""
        table, answer = schema.ANSWERS[feature]
        user = next(self.model.keys)
        final = 1 if user % 2 else -1

        def write(kinds):
            return self.reactions[table].react(answer, user, *kinds, **options)

        await self._overwrite(feature, user, write, {-final}, {final})
        await self._read_reactions(feature, user)

    async def _emoji(self, feature):
        """Add two kinds, and remove the second."""
        table, answer = schema.ANSWERS[feature]
        emoji = self.reactions[table]
        user = next(self.model.keys)
        await self.call(emoji.react, answer, user, "heart")

        def write(kinds):
            change = emoji.react if "eyes" in kinds else emoji.unreact
            return change(answer, user, "eyes")

        await self._overwrite(feature, user, write, {"heart", "eyes"}, {"heart"})
        await self._read_reactions(feature, user)

    async def _read_reactions(self, feature, user):
        table, answer = schema.ANSWERS[feature]
        acknowledged = self.model.acknowledged[feature]
        for each in user, random.choice(list(acknowledged)):
            status = await self.call(self.reactions[table].status, answer, each)
            if status.mine != acknowledged[each]:
                self.model.wrong_reads[feature].append(each)

    async def _write_behind(self, feature):
        key = next(self.model.keys)
        await self._overwrite(feature, key, partial(self.writer.set, key), "first", "final")
        entry = await self.call(self.drafts.peek, key)
        if entry is not None and entry.value != "final":
            self.model.wrong_reads[feature].append(key)

    async def _edit_and_read(self, cache, staleness, feature):
        model = self.model
        oldest = model.oldest_allowed(feature, monotonic() - staleness)
        read = await self.call(cache.get, "row", lambda: len(model.versions))
        if read < oldest:
            model.wrong_reads[feature].append(f"version {read} after {oldest}")
        version = len(model.versions) + 1
        write = await self.call(cache.write_around, "row", lambda: model.versions.append(self.api))
        # A write whose end is lost returns normally. Without a retry, its intent removes the entry.
        is_lost = write.reason == "unreachable" and not cache.options.retry_invalidations
        delay = cache.options.intent if is_lost else 0
        model.invalidated[feature].append((monotonic() + delay, version))
        await self.call(cache.get, "row", lambda: len(model.versions))

    async def _send(self, feature):
        key = next(self.model.keys)
        await self.call(self.note.send, feature, key)
        self.model.acknowledged[feature][key] = True

    async def _send_in_transaction(self, feature):
        key = next(self.model.keys)

        def commit():
            with self.trial.direct.begin() as connection:
                outbox.add(connection, self.note, feature, key)

        await asyncio.to_thread(commit)
        self.model.acknowledged[feature][key] = True

    def _record_hold(self, feature, lease, start):
        end = monotonic()
        lease.check()
        self.model.holds[feature].append(Hold(start, end, lease.fence))


class SyncSite(Site):
    api = "sync"
    Client = fencepost.Client
    Quorum = fencepost.Quorum
    Store = SqlLikes
    Gate = SqlGate
    Relay = outbox.Relay
    call = staticmethod(asyncio.to_thread)

    def create_engine(self, url):
        return sa.create_engine(url, pool_pre_ping=True, connect_args=_connect_args(url))

    async def enter(self, block):
        return self.stack.enter_context(block)

    def save_many(self, batch):
        with self.engine.begin() as connection:
            schema.save_drafts(connection, self.gate, batch)

    async def hold(self, lock, feature):
        def work():
            with lock() as lease:
                start = monotonic()
                sleep(HOLD)
                self._record_hold(feature, lease, start)

        await asyncio.to_thread(work)


class AsyncSite(Site):
    api = "async"
    Client = fencepost.AsyncClient
    Quorum = fencepost.AsyncQuorum
    Store = AsyncSqlLikes
    Gate = AsyncSqlGate
    Relay = outbox.AsyncRelay

    async def call(self, function, *args):
        return await function(*args)

    def create_engine(self, url):
        if not _connect_args(url):
            url = url.replace("psycopg", "asyncpg").replace("pymysql", "aiomysql")
        return create_async_engine(url, pool_pre_ping=True, connect_args=_connect_args(url))

    async def enter(self, block):
        return await self.stack.enter_async_context(block)

    async def save_many(self, batch):
        async with self.engine.begin() as connection:
            await connection.run_sync(schema.save_drafts, self.gate, batch)

    async def hold(self, lock, feature):
        async with lock() as lease:
            start = monotonic()
            await asyncio.sleep(HOLD)
            self._record_hold(feature, lease, start)


def _connect_args(url):
    """Turn prepared statements off behind PgBouncer."""
    return {"prepare_threshold": None} if sa.make_url(url).port == 6432 else {}
