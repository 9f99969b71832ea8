"""One item's likes, accessed through fencepost's like protocols."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar

from fencepost._core import commands
from fencepost._core.keys import field_of, like_shard, user_of
from fencepost._core.port import Port, run_sync
from fencepost._core.script import OtherServer
from fencepost.journal.protocol import ShardId, retries_exhausted
from fencepost.journal.scripts import Closed
from fencepost.likes import LikeOptions
from fencepost.likes.protocol import state
from fencepost.likes.protocol.flush import flush_items
from fencepost.likes.protocol.layout import (
    LikeStatus,
    interpret,
    parse_head,
    read_buckets,
    viewer_of,
)
from fencepost.likes.protocol.load import load
from fencepost.likes.protocol.load_buckets import SIZES, Sizes, load_likers
from fencepost.likes.protocol.shard import LoadRequest, Shard, unknown_item
from fencepost.likes.scripts import Dirty, Moved, Watching
from fencepost.testing.lab.designs.base import Design
from fencepost.testing.lab.story import Stage, format_set
from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor


class FencepostLikes(Design):
    """A like button backed by a journal in Redis.

    Args:
        stage: The server namespace and database.
        users: The users whose likes are already in SQL.
        warm: Whether the item starts in the cache.
        opened: Whether the shard is already open.
    """

    notes: ClassVar[dict[str, str]] = {
        "epoch": "SELECT the shard's epoch before reading from Redis.",
        "snapshot": "SELECT rows, like_count and epoch in one snapshot",
        "statuses": "SELECT like_count, this user's row and the epoch in one snapshot",
        "commit": "Check the fencing token, write the rows and update like_count in one transaction.",
        "mget": "MGET the item's count and the bucket that holds this user's like.",
        "lrange": "LRANGE the likes that arrived during the load.",
    }

    def __init__(self, stage: Stage, *users: str, warm: bool = True, opened: bool = True) -> None:
        super().__init__(stage)
        self.item = stage.item(*users)
        options = LikeOptions(shards=1, claim_time=3600.0)
        self.keys = like_shard(stage.namespace, "likes", 0)
        shard_id = ShardId("likes:likes", 0, 1)
        self.shard = Shard("likes", self.keys, shard_id, stage.store, options)
        if opened:
            run_sync(self.shard.open(stage.port))
        if opened and warm:
            run_sync(read_through(stage.port, self.shard, str(self.item), None))

    def _own_shard(self) -> Shard:
        """Return the shard as a separate process knows it."""
        return replace(self.shard, epochs=[self.shard.known])

    def click(self, user: str, liked: bool) -> Actor:
        """Return an actor that likes or unlikes the item."""
        return lambda io: state.set_like(io, self._own_shard(), str(self.item), user, liked)

    def page(self, user: str) -> Actor:
        """Return an actor that reads a user's like state and the count."""

        async def work(io: SimPort) -> tuple[bool, int]:
            status = await read_through(io, self._own_shard(), str(self.item), user)
            return status.liked, status.count

        return work

    def worker(self) -> Actor:
        """Return an actor that flushes the item's journal to SQL."""
        return lambda io: flush_items(io, self._own_shard(), [str(self.item)])

    def expire(self) -> None:
        """The item's head is deleted, as by an expiry or an eviction."""
        self.redis.delete(self.keys.head(str(self.item)))

    def picture(self) -> dict[str, str]:
        (stored,) = run_sync(self.stage.port.run(commands.mget([self.keys.head(str(self.item))])))
        journal, shown = self.redis.hgetall(self.keys.journal(str(self.item))), "no key"
        if stored is not None:
            head = parse_head(stored)
            shown = f"n={head.not_liked.count}"
            read = read_buckets(self.stage.port, self._own_shard(), str(self.item), head)
            if (buckets := run_sync(read)) and head.prefix:
                likers = {field_of(user): "1" for user in buckets[0].decode().split()}
                shown += f" {_format_states(likers)}"
        changes = {field: liked[0] for field, liked in journal.items()}
        pending = _format_states(changes) if changes else "∅"
        return {"header": shown, "journal": pending, **self.stage.in_sql(self.item)}

    def has_pending(self, user: str) -> bool:
        """Return whether the journal has an unflushed change for a user."""
        return field_of(user) in self.redis.hgetall(self.keys.journal(str(self.item)))


def _format_states(states: dict[str, str]) -> str:
    return (
        " ".join(f"{user_of(field)}:{liked}" for field, liked in sorted(states.items())) or "nobody"
    )


# -- Runs the background load of an item inside one actor, so that a schedule can order its steps.


async def _unlimited(sizes: Mapping[str, int]) -> Sequence[str]:
    return ()


async def load_with_likers(io: Port, request: LoadRequest, sizes: Sizes = SIZES) -> None:
    """Try once to load an item with its likers."""
    (loaded,) = await load_likers(io, [request], _unlimited, take_over=True, sizes=sizes)
    match loaded.reply:
        case Exception():
            raise loaded.reply
        case Closed():
            request.shard.forget(request.known)
        case Dirty():
            await load(io, request)  # This flushes the item.
        case Watching() if loaded.count is None:
            raise unknown_item(request.item)


async def read_through(
    io: Port, shard: Shard, item: str, user: str | None, sizes: Sizes = SIZES
) -> LikeStatus:
    """Load an item until the cache has the user's status, and return that."""
    viewer, mask = None if user is None else viewer_of(user), 0
    for _ in range(shard.options.rounds):
        if (known := await shard.try_open(io)) is None:
            continue
        keys = shard.keys.head(item), shard.keys.bucket(item, viewer.hash & mask if viewer else 0)
        try:
            head, bucket = await io.run(commands.mget(keys, known.server))
        except OtherServer:
            shard.forget(known)
            continue
        cached = interpret(parse_head(head or b""), bucket, known.epoch, mask, viewer)
        if isinstance(cached, LikeStatus):
            return cached
        if isinstance(cached, Moved):
            mask = cached.mask
        else:
            await load_with_likers(io, LoadRequest(shard, known, item, None), sizes)
    raise retries_exhausted(shard, "a status read")


# -- The common like button in redis-py: a set of users, and a queue of changes for SQL.
#
# A click updates the set and enqueues an event, which a worker applies to SQL. A reader that finds no
# set rebuilds it from SQL. The common fix adds a sentinel member, so that an empty set still exists.

SENTINEL = "~"


class BaselineLikes(Design):
    """One item's set and queue.

    Args:
        stage: The server namespace and database.
        users: The users whose likes are already in SQL.
        sentinel: Whether the set has a sentinel member.
        warm: Whether the set exists initially.
    """

    def __init__(
        self, stage: Stage, *users: str, sentinel: bool = False, warm: bool = True
    ) -> None:
        super().__init__(stage)
        self.sentinel = sentinel
        self.item = stage.item(*users)
        self.likers = f"{stage.namespace}:likers:{self.item}"
        self.queue = f"{stage.namespace}:queue"
        self.taken = f"{stage.namespace}:taken"
        if warm:
            self.fill(self.select())

    def click(self, user: str, liked: bool) -> Actor:
        """Return an actor that likes or unlikes the item."""

        async def protocol(io: SimPort) -> None:
            await self._ensure_cached(io)
            await io.call(self.like if liked else self.unlike, user)

        return protocol

    def page(self, user: str) -> Actor:
        """Return an actor that reads a user's like state and the count."""

        async def protocol(io: SimPort) -> tuple[bool, int]:
            await self._ensure_cached(io)
            shown: tuple[bool, int] = await io.call(self.show, user)
            return shown

        return protocol

    async def _ensure_cached(self, io: SimPort) -> None:
        if not await io.call(self.exists):
            await io.call(self.fill, await io.call(self.select))

    def exists(self) -> bool:
        """EXISTS likers. A missing set is a cache miss."""
        return bool(self.redis.exists(self.likers))

    def select(self) -> tuple[str, ...]:
        """SELECT user_id FROM activities_likes"""
        return tuple(sorted(self.stage.rows(self.item)))

    def fill(self, rows: tuple[str, ...]) -> None:
        """DEL likers, SADD likers … in one MULTI"""
        members = (*rows, *((SENTINEL,) if self.sentinel else ()))
        with self.redis.pipeline() as pipe:
            pipe.delete(self.likers)
            if members:
                pipe.sadd(self.likers, *members)
            pipe.execute()

    def like(self, user: str) -> None:
        """SADD likers, RPUSH queue in one MULTI"""
        self._change("sadd", user, 1)

    def unlike(self, user: str) -> None:
        """SREM likers, RPUSH queue in one MULTI"""
        self._change("srem", user, 0)

    def _change(self, command: str, user: str, state: int) -> None:
        with self.redis.pipeline() as pipe:
            getattr(pipe, command)(self.likers, user)
            pipe.rpush(self.queue, f"{user}:{state}")
            pipe.execute()

    def show(self, user: str) -> tuple[bool, int]:
        """SISMEMBER likers, SCARD likers in one MULTI"""
        with self.redis.pipeline() as pipe:
            pipe.sismember(self.likers, user).scard(self.likers)
            liked, count = pipe.execute()
        return bool(liked), max(0, count - self.sentinel)

    def worker(self, reliable: bool = False) -> Actor:
        """Return an actor that applies one event. A reliable one removes it only afterwards."""

        async def protocol(io: SimPort) -> None:
            event = await io.call(self.move if reliable else self.pop)
            if event is not None:
                await io.call(self.apply, event)
                if reliable:
                    await io.call(self.ack, event)

        return protocol

    def pop(self) -> str | None:
        """LPOP queue"""
        event: str | None = self.redis.lpop(self.queue)
        return event

    def move(self) -> str | None:
        """LMOVE queue taken: the event stays on the server"""
        event: str | None = self.redis.lmove(self.queue, self.taken, "LEFT", "RIGHT")
        return event

    def apply(self, event: str) -> None:
        """INSERT or DELETE the row, adjust like_count and commit."""
        user, _, state = event.partition(":")
        self.stage.write(self.item, user, state == "1")

    def ack(self, event: str) -> None:
        """LREM taken to acknowledge the event."""
        self.redis.lrem(self.taken, 1, event)

    def expire(self) -> None:
        """The set of likers expires."""
        self.redis.delete(self.likers)

    def evict(self) -> None:
        """maxmemory is reached: allkeys-lru evicts the queue"""
        self.redis.delete(self.queue)

    def requeue(self) -> None:
        """Recovery requeues the crashed worker's event."""
        while self.redis.lmove(self.taken, self.queue, "RIGHT", "LEFT"):
            pass

    def picture(self) -> dict[str, str]:
        likers = self.redis.smembers(self.likers)
        shown = {"likers": format_set(likers) if likers else "no key"}
        shown["queue"] = self._list(self.queue)
        if self.redis.exists(self.taken):
            shown["taken"] = self._list(self.taken)
        return shown | self.stage.in_sql(self.item)

    def _list(self, key: str) -> str:
        events: Any = self.redis.lrange(key, 0, -1)
        return "[" + ", ".join(events) + "]" if events else "∅"
