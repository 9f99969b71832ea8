"""What every call of a cache stands on: where it is, what this process remembers of it, how a call asks."""

from __future__ import annotations

import contextlib
import logging
import math
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar

from fencepost._core import commands, keys
from fencepost._core.codec import Codec
from fencepost._core.port import Port, Waiter
from fencepost._core.sampling import Sampler
from fencepost._core.script import Call
from fencepost.cache.engine.breaker import Breakers
from fencepost.cache.engine.singleflight import AsyncFlights, SyncFlights
from fencepost.cache.entry import CachedHeader, Entry
from fencepost.cache.hot.near import HotNear, HotOptions
from fencepost.cache.hot.router import HotReads
from fencepost.cache.near import Near
from fencepost.cache.options import CacheOptions, Consistency, seconds
from fencepost.cache.protocol.context import (
    DEFAULT_READ,
    CacheContext,
    CacheRecorder,
    Gate,
    Load,
    ReadOptions,
)
from fencepost.cache.protocol.current_load import UnderWay
from fencepost.cache.protocol.explain import Explained, explain
from fencepost.cache.protocol.freshness import tag_names
from fencepost.cache.protocol.lease import UNREACHABLE, RefreshState, give_back
from fencepost.errors import (
    ClientClosed,
    ConfigMismatch,
    Overloaded,
    RefreshRejected,
    Refused,
    ServerError,
)
from fencepost.observe import CacheBypassed, HotHeld, HotRead, OnceAMinute
from fencepost.wire.endpoint import endpoint_for_key

if TYPE_CHECKING:
    from types import TracebackType

    from fencepost.client import AsyncClient, Client

T = TypeVar("T")
DOWN: Final = (*UNREACHABLE, Overloaded, ServerError)
"""The server does not do what it should: it is away, full, out of memory, misconfigured."""
log = logging.getLogger("fencepost.cache")
AGREED: Final = 10.0
"""Seconds after which the number of shards is asked for again: the server may have lost it."""
_FAILED_KEYS: Final = 1024
_KNOWN: Final = 8192


class Failure(NamedTuple):
    """A refresh that brought nothing. Each time that its error is raised, it is with this traceback: one
    that is raised again and again would grow without end."""

    at: float
    error: Exception | None
    traceback: TracebackType | None


class CacheBase(ABC, Generic[T]):
    """A cache, without its public face.

    Args:
        client: Where its server is.
        name: Of the cache.
        codec: How values are stored.
        options: How it behaves.
        gate: Bounds its loads.
        flights: Made with a function that gives back a lease.
        bell: Makes what hears that a lease has ended.
    """

    def __init__(
        self,
        client: AsyncClient | Client,
        name: str,
        codec: Codec[T],
        options: CacheOptions,
        gate: Gate,
        flights: Callable[[Callable[[RefreshState], Any]], AsyncFlights | SyncFlights],
        bell: Callable[[str, str], Waiter],
    ) -> None:
        self.name = name
        self.options = options
        self._io: Port = client.port
        prefix = keys.cache_prefix(client.namespace, name)
        self._told = CacheRecorder(client.hook)
        self._region = CacheContext(name, prefix, options, codec, self._told, gate=gate, bell=bell)
        self._templates: dict[str, tuple[str, str]] = {}  # of keys, each with whose they are
        locate, entry = client.endpoint, self._region.entry
        self._breaker = Breakers(lambda key: endpoint_for_key(locate, entry(key)))
        self._failed: OrderedDict[str, Failure] = OrderedDict()
        self._flights = flights(self._give_back)
        self._apart = self._io.token()  # in names of flights that no key has
        self._hits = 0
        self._telling = OnceAMinute()  # that loads go on without the server
        self._telling_failed = OnceAMinute()  # that a refresh brought nobody its error
        self._agreed = -math.inf  # when all processes had the same number of shards
        self._tap: Sampler | None = client.taps.add(self, f"cache:{keys.escape(name)}")
        self._early = options.beta * 40.0  # times the cost of a load: nobody refreshes earlier
        self._known: dict[str, CachedHeader[T]] = {}  # entries that were read here
        self._decode = codec.decode_plain
        self._near = self._told.near = self._near_of(client, prefix)
        self._hot_reads: HotReads | None = None
        hot = options.hot
        if hot is not None and hot.near is None:
            self._hot_reads = HotReads(hot, prefix, self._known, self._region.entry, client.replica)
            self._told.changed = self._hot_reads.changed
        self._copied = self._near is not None and self._near.options.values == "copied"

    def _near_of(self, client: AsyncClient | Client, prefix: str) -> Near | None:
        options = self.options
        if options.near is None and (options.hot is None or options.hot.near is None):
            return None

        def start() -> None:
            with contextlib.suppress(ClientClosed):  # it is about to end
                client.track(prefix, near)

        near: Near
        if options.near is not None:
            near = Near(options.near, self._region.entry, start)
        else:
            near = HotNear(options.hot or HotOptions(), self._region.entry, start)
        return near

    def _heat(self, calls: dict[str, tuple[int, int]]) -> dict[str, str]:
        """These keys of ours are hot now; called by who counts them."""
        if (reads := self._hot_reads) is not None:
            for key, how in reads.heat(calls).items():
                self._told.event(HotRead(self.name, key, how))
            for key in reads.hot if reads.how == "copied" else ():
                self._io.spawn(reads.lay(self._io, key))
            if reads.hot and reads.how == "replica":
                self._io.spawn(reads.follow(self._io))
            return dict.fromkeys(reads.hot, reads.how)
        if not isinstance(self._near, HotNear):
            return {}
        came, went = self._near.heat(calls)
        for key in sorted(came | went):
            self._told.event(HotHeld(self.name, key, key in came))
        return dict.fromkeys(self._near.hot, "held")

    def _know(self, key: str) -> CachedHeader[T]:
        must_be_key(key)
        if len(self._known) >= _KNOWN:
            self._known.clear()
        known: CachedHeader[T] = CachedHeader(commands.get(self._region.entry(key)))
        self._known[key] = known
        return known

    async def _give_back(self, held: RefreshState) -> None:
        await give_back(self._io, self._region, held)

    @abstractmethod
    def _limited(self, load: Load, under_way: UnderWay) -> Load:
        """The loader, with its hard limit where that can be had."""

    def _ask(
        self,
        tags: Iterable[str] = (),
        ttl: float | None = None,
        stale: float | None = None,
        conditional: bool = False,
        consistency: Consistency = "near",
    ) -> ReadOptions:
        if not tags and ttl is None and stale is None and not conditional:
            return DEFAULT_READ
        if ttl is not None:
            seconds("ttl", ttl, least=0.001)
        if stale is not None:
            seconds("stale", stale, least=0)
        return ReadOptions(tag_names(tags), ttl, stale, conditional)

    def _asked(self, key: str, tags: Iterable[str], ttl: float | None) -> ReadOptions:
        must_be_key(key)
        return self._ask(tags, ttl, None)

    async def _explain(self, key: str) -> Explained:
        must_be_key(key)
        return await explain(self._io, self._region, key)

    def stats(self) -> dict[str, Any]:
        """Counters of this process since it began, load times, and whether the server is bypassed."""
        return {
            "hits": self._hits,
            **self._told.counts,
            "load_p50": self._told.cost(0.5),
            "load_p99": self._told.cost(0.99),
            "bypassed": self._breaker.open,
            **({"near": self._near.stats()} if self._near is not None else {}),
            **(self._hot_reads.stats() if self._hot_reads is not None else {}),
        }

    async def _agree(self) -> None:
        """With another number of shards the same keys have other names: all processes must give the same.

        Raises:
            ConfigMismatch: They do not.
        """
        io, mine, name = self._io, self.options.shards, keys.cache_shards(self._region.prefix)
        asked = io.now()
        if asked < self._agreed + AGREED:
            return
        if mine:
            await io.run(commands.read("SET", name, mine, "NX"))  # which may be sent again
        # By a verb of its own: it is no read of a caller, for who records those.
        said = await io.run(Call("shards", ("GET", name), commands.same, (name,), None, True))
        found = int(said or 0)
        if found != mine:
            raise ConfigMismatch(
                f"{self.name!r} was set up with shards={found}, this process has {mine}: its entries would have "
                f"two truths. Set shards={found}"
            )
        self._agreed = asked

    # -- hot keys are counted, if they are; `get` does it by itself

    def _reads(self, key: str) -> None:
        if self._tap is not None:
            self._tap.see(key)

    def _writes(self, key: str) -> None:
        if self._tap is not None:
            self._tap.see(key, True)

    # -- what is remembered here

    def _forget_here(self, key: str) -> None:
        self._detach(key)
        self._failed.pop(key, None)

    def _detach(self, key: str) -> None:
        """Who comes from now on asks the server."""
        self._flights.detach(key)
        if self._near is not None:
            self._near.drop(key)
        if self._hot_reads is not None:
            self._hot_reads.changed(key)

    def _failed_lately(self, key: str) -> bool:
        """Whether a refresh brought nothing a moment ago: who has a stale value at hand begins no other."""
        known = self._failed.get(key) if self._failed else None
        if known is None:
            return False
        quiet = self.options.error_ttl if known.error is not None else 0.0
        return self._io.now() < known.at + max(quiet, 1.0)

    def _raise_recent_failure(self, key: str) -> None:
        """Raise the error of a load that failed within ``error_ttl`` seconds."""
        known = self._failed.get(key) if self._failed else None
        if known is None or known.error is None:
            return
        if self._io.now() < known.at + self.options.error_ttl:
            raise known.error.with_traceback(known.traceback)

    def _remember_failure(self, key: str, error: Exception | None = None) -> None:
        """A refresh brought nothing; with ``error``, since its load failed."""
        if not self.options.error_ttl:
            error = None  # it would keep alive whatever its load had in hand
        while len(self._failed) >= _FAILED_KEYS:
            self._failed.popitem(last=False)
        traceback = None if error is None else error.__traceback__
        self._failed[key] = Failure(self._io.now(), error, traceback)

    def _log_failure(self, key: str, error: Exception) -> None:
        """A refresh in the background failed: no caller is given its error."""
        if isinstance(error, RefreshRejected) or not self._telling_failed.due(self._io.now()):
            return
        why = "cache %r: refreshing %r in the background failed; what is there is served until it ends"
        log.warning(why, self.name, key, exc_info=error)

    def _note_end(self, key: str, entry: Entry[T] | None) -> None:
        """A refresh ended without an error; None left it to somebody else."""
        if entry is not None and entry.published and entry.status != "stale":
            self._failed.pop(key, None)
        elif entry is not None:
            self._remember_failure(key)

    def _is_down(self) -> bool:
        """Whether the last thing that was heard of the server is that it is away."""
        return bool(self._breaker.failing)

    def _note_failure(self, error: Exception, *names: str) -> None:
        """Count a failure of the server that has these keys.

        Raises:
            ClientClosed: It is none of the server's, and no reason to ask the source.
        """
        if isinstance(error, ClientClosed):
            raise error
        self._told.counts["server_failures"] += 1
        if self.options.on_down == "load" and self._telling.due(self._io.now()):
            log.warning("cache %r: loads go on without the server, uncached: %s", self.name, error)
        if self._breaker.failed(names, self._io.now(), self._io.chance()):
            self._told.event(CacheBypassed(self.name, True, str(error)))

    def _note_answer(self, key: str) -> None:
        if self._breaker.failing and self._breaker.answered(key):
            self._told.event(CacheBypassed(self.name, False, "the server answers again"))


def must_be_key(key: Any) -> None:
    """Refuse what is no key.

    Raises:
        Refused: It is no text, no Unicode, or too long.
    """
    if not isinstance(key, str):
        raise Refused(
            f"a key is a text, got {type(key).__name__} {key!r}: 1 and '1' would be one key"
        )
    if len(key) > 4096:
        raise Refused(f"a key has at most 4,096 characters, got {len(key)}")
    if not key.isascii():
        keys.escape(key)
