"""One cache entry and its data source, implemented with redis-py and with fencepost.

The baseline is cache-aside: GET, load, then SET with a TTL. Its optional fixes are a lock around
the load, a delayed second delete, and tag versions.
"""

from abc import abstractmethod
from typing import ClassVar

from fencepost._core.keys import cache_prefix
from fencepost._core.port import run_sync
from fencepost._serialization.codec import Codec
from fencepost.cache import CacheOptions, Loaded
from fencepost.cache.arguments import DEFAULT_READ, ReadOptions
from fencepost.cache.format import decode
from fencepost.cache.protocol import write
from fencepost.cache.protocol.context import CacheContext
from fencepost.cache.protocol.lease import RefreshState
from fencepost.cache.protocol.lookup import EARLY, FRESH, lookup
from fencepost.cache.protocol.refresh import refresh_keys
from fencepost.testing.lab.designs.base import Design
from fencepost.testing.lab.story import Check, Stage, Verdict
from fencepost.testing.sim.play import Play
from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor

KEY, TAG = "42", "shop"
TTL = 600


class CacheDesign(Design):
    """A data source with one value, and the checks that all caches share."""

    success = "the cache matches the source"

    notes: ClassVar[dict[str, str]] = {
        "get": "GET the entry",
        "load": "Read the value from the source.",
        "save": "Write to the source and commit.",
        "sleep": "Wait briefly for the other loader, then check again.",
    }

    def __init__(self, stage: Stage) -> None:
        super().__init__(stage)
        self.value = "old"
        self.loads = 0

    def load(self) -> str:
        """Read the value from the source."""
        self.loads += 1
        return self.value

    def save(self, value: str = "new") -> None:
        """Write to the source and commit."""
        self.value = value

    def change(self) -> None:
        """Another process updates the source without touching the cache."""
        self.value = "new"

    @abstractmethod
    def reader(self) -> Actor:
        """Return an actor that reads through the cache."""

    @abstractmethod
    def writer(self) -> Actor:
        """Return an actor that saves a new value and invalidates the entry."""

    @abstractmethod
    def cached(self) -> str:
        """Return the cached value, or ``"nothing"`` on a miss."""

    def picture(self) -> dict[str, str]:
        return {"cache": self.cached(), **self.locks(), "source": self.value}

    def locks(self) -> dict[str, str]:
        """Describe the current lock or lease, if any."""
        return {}

    def expect_consistent(self, failure: str, success: str = "") -> Check:
        """Return a check that the cache is empty or matches the source.

        Both messages may quote ``{cached}``. The default of ``success`` is that of the class.
        """

        def check_result(play: Play) -> Verdict:
            cached = self.cached()
            holds = cached in (self.value, "nothing")
            text = (success or self.success) if holds else failure
            return Verdict(holds, text.format(cached=cached))

        return check_result


class BaselineCache(CacheDesign):
    """Cache-aside with redis-py.

    Args:
        stage: The server namespace.
        cached: The initial entry.
        locked: Whether loads and write-through hold a lock.
        checks_owner: Whether a load checks that it owns the lock before it writes.
        deletes_twice: Whether a writer deletes the entry again a moment later.
    """

    def __init__(
        self,
        stage: Stage,
        cached: str | None = None,
        *,
        locked: bool = False,
        checks_owner: bool = False,
        deletes_twice: bool = False,
    ) -> None:
        super().__init__(stage)
        self.locked, self.checks_owner, self.deletes_twice = locked, checks_owner, deletes_twice
        self.key, self.mutex = f"{stage.namespace}:product:42", f"{stage.namespace}:lock:42"
        self.members, self.version = f"{stage.namespace}:tag", f"{stage.namespace}:version"
        if cached is not None:
            self.redis.set(self.key, cached, ex=TTL)

    def reader(self) -> Actor:
        """Return an actor that waits once for another loader, and then loads anyway."""

        async def work(io: SimPort) -> str:
            for may_wait in (True, False):
                if (cached := await io.call(self.get)) is not None:
                    return str(cached)
                if not self.locked or await io.call(self.lock, io.name):
                    break
                if may_wait:
                    await io.sleep(0.05)
            value: str = await io.call(self.load)
            if not self.checks_owner or await io.call(self.owns, io.name):
                await io.call(self.set, value)
            if self.locked:
                await io.call(self.unlock, io.name)
            return value

        return work

    def tagged_reader(self, store: str) -> Actor:
        """Return an actor that loads the value and caches it with the method named ``store``."""

        async def work(io: SimPort) -> None:
            await io.call(getattr(self, store), await io.call(self.load))

        return work

    def writer(self) -> Actor:
        again = ["delete_again"] if self.deletes_twice else []
        return self.steps("save", "delete", *again)

    def get(self) -> str | None:
        """GET product"""
        cached: str | None = self.redis.get(self.key)
        return cached

    def set(self, value: str) -> None:
        """SET product EX 600"""
        self.redis.set(self.key, value, ex=TTL)

    def lock(self, token: str) -> bool:
        """SET lock token NX PX 5000"""
        return bool(self.redis.set(self.mutex, token, nx=True, px=600_000))

    def owns(self, token: str) -> bool:
        """GET lock to check ownership."""
        return bool(self.redis.get(self.mutex) == token)

    def unlock(self, token: str) -> None:
        """DEL lock if this process still owns it."""
        if self.owns(token):
            self.redis.delete(self.mutex)

    def set_tagged(self, value: str) -> None:
        """SET product, SADD tag product in one MULTI"""
        with self.redis.pipeline() as pipe:
            pipe.set(self.key, value, ex=TTL).sadd(self.members, self.key).execute()

    def set_stamped(self, value: str) -> None:
        """GET the tag's version, SET product with it"""
        version = self.redis.get(self.version) or "0"
        self.redis.set(self.key, f"{value} v{version}", ex=TTL)

    def through(self, value: str) -> Actor:
        """Return a write-through actor, which saves a value and then caches it."""

        async def work(io: SimPort) -> None:
            if self.locked:
                await io.call(self.lock, io.name)
            await io.call(self.save, value)
            await io.call(self.set, value)
            if self.locked:
                await io.call(self.unlock, io.name)

        return work

    def delete(self) -> None:
        """DEL product"""
        self.redis.delete(self.key)

    def delete_again(self) -> None:
        """DEL product once more, a moment later"""
        self.redis.delete(self.key)

    def delete_tag(self) -> None:
        """DEL every member of the tag's set, and the set"""
        self.redis.delete(self.members, *self.redis.smembers(self.members))

    def raise_version(self) -> None:
        """INCR the tag's version, which turns older entries into misses."""
        self.redis.incr(self.version)

    def lease_ends(self) -> None:
        """The lock expires while its holder is paused."""
        self.redis.delete(self.mutex)

    def cached(self) -> str:
        value = self.redis.get(self.key)
        if value is None:
            return "nothing"
        payload, _, version = str(value).partition(" v")
        if version and version != (self.redis.get(self.version) or "0"):
            return "nothing"  # The tag was invalidated.
        return payload

    def locks(self) -> dict[str, str]:
        owner = self.redis.get(self.mutex)
        return {} if owner is None else {"lock": str(owner)}


class FencepostCache(CacheDesign):
    """One cache entry, accessed through fencepost's cache protocols."""

    def __init__(self, stage: Stage, cached: str | None = None) -> None:
        super().__init__(stage)
        prefix = cache_prefix(stage.namespace, "products")
        settings = CacheOptions(ttl=float(TTL), beta=0.0)
        # Leases are not renewed, so that the schedule decides when they expire.
        self.context = CacheContext("products", prefix, settings, Codec())
        self.keys = self.context.keys(KEY)
        if cached is not None:
            run_sync(write.set_value(stage.port, self.context, KEY, cached, DEFAULT_READ))

    def reader(self, options: ReadOptions = DEFAULT_READ) -> Actor:
        """Return an actor that reads through the cache."""

        async def work(io: SimPort) -> str:
            found = await lookup(io, self.context, KEY, options)
            if found.stored is not None and found.state in (FRESH, EARLY):
                return str(found.stored.value)
            state = RefreshState()
            loaded = await refresh_keys(io, self.context, {KEY: found}, self.load, options, state)
            entry = loaded.get(KEY)
            return "nothing" if entry is None else str(entry.value)

        return work

    def writer(self) -> Actor:
        async def work(io: SimPort) -> None:
            await io.call(self.save)
            await write.invalidate(io, self.context, {KEY: None})

        return work

    def tag_invalidator(self) -> Actor:
        """Return an actor that saves a new value and invalidates the tag."""

        async def work(io: SimPort) -> None:
            await io.call(self.save)
            await write.invalidate_tags(io, self.context, (TAG,))

        return work

    def around(self) -> Actor:
        """Return a write-around actor."""
        return lambda io: write.write_around(io, self.context, KEY, self.save)

    def through(self, value: str) -> Actor:
        """Return a write-through actor."""

        def save(_: object) -> Loaded[str]:
            """Write to the source and commit."""
            self.value = value
            return Loaded(value)

        return lambda io: write.write_through(io, self.context, KEY, value, save, DEFAULT_READ)

    def lease_ends(self) -> None:
        """The lease expires while its holder is paused."""
        self.redis.delete(self.keys.lease)

    def cached(self) -> str:
        raw = self.stage.client.command("GET", self.keys.entry)
        if raw is None:
            return "nothing"
        stored = decode(raw, KEY, self.context.codec)
        for tag, version in stored.header.tag_versions.items():
            if self.redis.get(self.context.tag_key(tag)) != version:
                return "nothing"  # The tag was invalidated.
        return str(stored.value)

    def ttl_ms(self) -> int:
        """Return the entry's remaining TTL."""
        left: int = self.redis.pttl(self.keys.entry)
        return left

    def locks(self) -> dict[str, str]:
        owner = self.redis.get(self.keys.lease)
        writes = self.redis.hlen(self.keys.intents)
        shown = {} if owner is None else {"lease": str(owner).rstrip("_")}
        return shown | ({"write intents": str(writes)} if writes else {})
