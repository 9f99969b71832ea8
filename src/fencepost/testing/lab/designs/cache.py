"""One cache entry and its data source, implemented with redis-py and with fencepost.

The baseline is cache-aside: GET, load, then SET with a TTL. Its optional fixes are a lock around
the load, a delayed second delete, and tag versions.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING

from fencepost._core import commands
from fencepost._core.codec import Codec
from fencepost._core.keys import cache_prefix
from fencepost._core.port import run_sync
from fencepost.cache import CacheOptions, Loaded
from fencepost.cache.arguments import DEFAULT_READ, ReadOptions
from fencepost.cache.format import decode
from fencepost.cache.protocol import refresh, write
from fencepost.cache.protocol.context import CacheContext
from fencepost.cache.protocol.lookup import EARLY, FRESH, lookup
from fencepost.testing.lab.designs.base import Design
from fencepost.testing.lab.story import Scene, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play
    from fencepost.testing.sim.port import SimPort
    from fencepost.testing.sim.scenario import Actor

KEY, TAG = "42", "shop"
TTL = 600
NOTES = {
    "get": "GET the entry",
    "load": "Read the value from the source.",
    "save": "Write to the source and commit.",
    "sleep": "Wait briefly for the other loader, then check again.",
}


class CacheDesign(Design, ABC):
    """A data source with one value, and the checks that both caches share."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage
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
    def cached(self) -> str:
        """Return the cached value, or ``"nothing"`` on a miss."""

    def scene(self, verdict: Callable[[Play], Verdict], **actors: Actor) -> Scene:
        return Scene(actors=actors, picture=self.picture, verdict=verdict, notes=NOTES)

    def picture(self) -> dict[str, str]:
        return {"cache": self.cached(), **self.locks(), "source": self.value}

    def locks(self) -> dict[str, str]:
        """Describe the current lock or lease, if any."""
        return {}

    def expect_consistent(self, success: str, failure: str) -> Callable[[Play], Verdict]:
        """Return a check that the cache is empty or matches the source."""

        def check_result(play: Play) -> Verdict:
            cached = self.cached()
            if cached in (self.value, "nothing"):
                return Verdict(True, success)
            return Verdict(False, failure.format(cached=cached))

        return check_result

    def expect_one_load(self, success: str) -> Callable[[Play], Verdict]:
        """Return a check that the source was read exactly once."""

        def check_result(play: Play) -> Verdict:
            if self.loads == 1:
                return Verdict(True, success)
            return Verdict(False, f"the source was read {self.loads} times for one entry")

        return check_result


class BaselineCache(CacheDesign):
    """Cache-aside with redis-py. ``cached`` is the initial entry."""

    def __init__(self, stage: Stage, cached: str | None = None) -> None:
        super().__init__(stage)
        self.redis = stage.redis
        self.key, self.mutex = f"{stage.namespace}:product:42", f"{stage.namespace}:lock:42"
        self.members, self.version = f"{stage.namespace}:tag", f"{stage.namespace}:version"
        if cached is not None:
            self.redis.set(self.key, cached, ex=TTL)

    def reader(self, *, locked: bool = False, checks_owner: bool = False, tries: int = 1) -> Actor:
        """Return an actor that reads through the cache.

        Args:
            locked: Whether to acquire a lock before loading.
            checks_owner: Whether to check ownership of the lock before writing.
            tries: The number of times to wait for another loader before loading anyway.
        """

        async def work(io: SimPort) -> str:
            token, left = io.name, tries
            while True:
                cached = await io.call(self.get)
                if cached is not None:
                    return str(cached)
                if not locked or await io.call(self.lock, token):
                    break
                if left == 0:
                    break
                left -= 1
                await io.sleep(0.05)
            value: str = await io.call(self.load)
            if not checks_owner or await io.call(self.owns, token):
                await io.call(self.set, value)
            if locked:
                await io.call(self.unlock, token)
            return value

        return work

    def tagged_reader(self, *, versioned: bool = False) -> Actor:
        """Return an actor that loads the value and caches it with a tag."""

        async def work(io: SimPort) -> str:
            value: str = await io.call(self.load)
            if versioned:
                await io.call(self.set_stamped, value)
            else:
                await io.call(self.set_tagged, value)
            return value

        return work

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

    def through(self, value: str, *, locked: bool = False) -> Actor:
        """Return a write-through actor, which saves a value and then caches it."""

        def save() -> None:
            """Write to the source and commit."""
            self.value = value

        async def work(io: SimPort) -> None:
            if locked:
                await io.call(self.lock, io.name)
            await io.call(save)
            await io.call(self.set, value)
            if locked:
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
            entry = await refresh.refresh(io, self.context, KEY, self.load, options, found)
            return "nothing" if entry is None else str(entry.value)

        return work

    def invalidator(self) -> Actor:
        """Return an actor that saves a new value and invalidates the key."""

        async def work(io: SimPort) -> None:
            await io.call(self.save)
            await write.invalidate(io, self.context, (KEY,), hard=True, revision=None)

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
        run_sync(self.stage.port.run(commands.delete(self.keys.lease)))

    def cached(self) -> str:
        raw = run_sync(self.stage.port.run(commands.get(self.keys.entry)))
        if raw is None:
            return "nothing"
        stored = decode(raw, KEY, self.context.codec)
        for tag, version in stored.header.tag_versions.items():
            if (
                run_sync(self.stage.port.run(commands.get_text(self.context.tag_key(tag))))
                != version
            ):
                return "nothing"  # The tag was invalidated.
        return str(stored.value)

    def ttl_ms(self) -> int:
        """Return the entry's remaining TTL."""
        left: int = self.stage.redis.pttl(self.keys.entry)
        return left

    def locks(self) -> dict[str, str]:
        owner = self.stage.redis.get(self.keys.lease)
        writes = self.stage.redis.hlen(self.keys.intents)
        shown = {} if owner is None else {"lease": str(owner).rstrip("_")}
        return shown | ({"write intents": str(writes)} if writes else {})
