"""Run one entry of a third-party cache, with each reader in its own process."""

from collections.abc import Callable
from typing import Any, ClassVar, Final

from fencepost.testing.lab.designs.cache import CacheDesign
from fencepost.testing.lab.peers import Peer, columns_of
from fencepost.testing.lab.story import Column, Scene, Stage
from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor

DESIGNS: Final = {
    "cashews": "@cache(lock=True)",
    "aiocache": "get, RedLock, get, load, set",
    "dogpile.cache": "get_or_create, a distributed lock",
    "django-redis": "get, cache.lock, get, load, set",
    "redis-py": "get, Lock, get, load, set",
}


class PeerCache(CacheDesign):
    """One entry in a third-party cache.

    Args:
        stage: The demonstration's environment. Its server is flushed first.
        library: The library's name.
        lease: The lock TTL for ``concurrent_readers``, in seconds.
    """

    notes: ClassVar[dict[str, str]] = {}
    success = "the cache holds {cached}"

    def __init__(self, stage: Stage, library: str, lease: float) -> None:
        super().__init__(stage)
        self.library = library
        stage.redis.flushall()
        self.observer = Peer(stage, library, lease)

    def reader(self) -> Actor:
        """Return an actor that reads through the cache in its own process."""
        peer = Peer(self.stage, self.library)
        read = ""

        def get() -> str:
            """Call the library's get. On a miss, the loader reads the source and pauses."""
            nonlocal read
            read = self.value
            state: str = peer.request("begin")
            self.loads += state == "loading"
            return state

        def end() -> dict[str, Any]:
            """The loader returns its value, and the library caches it."""
            reply: dict[str, Any] = peer.request("end", value=read)
            return reply

        async def work(io: SimPort) -> Any:
            return await io.call(end) if await io.call(get) == "loading" else None

        return work

    def writer(self) -> Actor:
        return self.steps("save", "forget")

    def forget(self) -> None:
        """Call the library's delete."""
        self.observer.request("forget")

    def concurrent_readers(self, number: int, seconds: float) -> Actor:
        """Return an actor that makes ``number`` concurrent reads with a slow loader."""

        def read() -> dict[str, Any]:
            """All callers read the key while the load is slow."""
            reply: dict[str, Any] = self.observer.request("callers", number=number, seconds=seconds)
            self.loads += reply["loads"]
            return reply

        return lambda io: io.call(read)

    def lease_ends(self) -> None:
        """The library's locks expire."""
        for key in self.redis.scan_iter():
            self.redis.delete(key)  # Nothing is cached yet, so every key is a lock.

    def cached(self) -> str:
        """Return the cached value, or ``"nothing"`` on a miss."""
        cached = self.observer.request("peek")
        return "nothing" if cached is None else str(cached)

    def picture(self) -> dict[str, str]:
        """Return the state to display after each step."""
        keys = sorted(self.redis.scan_iter())
        return {"cache": self.cached(), "keys": ", ".join(keys) or "none", "source": self.value}


def columns(
    schedule: str, scene: Callable[[PeerCache], Scene], lease: float = 600.0
) -> tuple[Column, ...]:
    """Return one comparison column per cache library, all with the same schedule."""
    return columns_of(DESIGNS, schedule, lambda by, stage: scene(PeerCache(stage, by, lease)))
