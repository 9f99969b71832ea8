"""The two faces of write-behind, side by side; the docstrings stand on the async one."""

from __future__ import annotations

import contextlib
import math
import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from fencepost._core import commands, keys
from fencepost._core.group_commit import AsyncGroupCommit, GroupCommit
from fencepost._core.port import Port, run_sync
from fencepost.cache.entry import Unreadable, decode
from fencepost.cache.options import BehindOptions
from fencepost.cache.protocol import behind, flush
from fencepost.cache.protocol.behind import Batch, NoGate, Writes
from fencepost.cache.protocol.flush import SaveReport
from fencepost.errors import FencepostError, OutcomeUnknown, Overloaded, Refused, Unavailable
from fencepost.journal.background import in_a_task, in_a_thread
from fencepost.journal.backpressure import Backpressure, Level, read_level, score_of
from fencepost.journal.flusher import FlushStats, drain_all, flush_forever, log_unflushed
from fencepost.journal.protocol import Epochs, ShardEpoch, ShardId, open_now

if TYPE_CHECKING:
    from fencepost.cache.aio import AsyncCache
    from fencepost.cache.engine.base import CacheBase
    from fencepost.cache.sync import Cache

T = TypeVar("T")
_JOIN: Final = 10.0
"""Seconds that a writer waits for its own flush, where too much waits for the source."""
_OPEN: Final = 3600.0
"""Seconds that a caller waits for an opening: as long as the source takes."""


@dataclass(frozen=True, slots=True)
class SetAside(Generic[T]):
    """A value that the source refuses.

    Args:
        key: Its key.
        value: The value; None is a deletion, or can't be read any more.
        version: As in ``Unsaved``.
        reason: What was said when it was tried last.
    """

    key: str
    value: T | None
    version: int
    reason: str


@dataclass(frozen=True, slots=True)
class Waiting:
    """What the source does not have yet: how many values, and for how many seconds the oldest waits."""

    values: int
    oldest: float


class BehindBase(ABC, Generic[T]):
    """What both faces share: where a key's journal is, and what is known of its shard."""

    def __init__(
        self,
        cache: CacheBase[T],
        save_many: Callable[[Batch[T]], Any],
        gate: Epochs | None,
        options: BehindOptions,
    ) -> None:
        region = cache._region  # noqa: SLF001  # one part, two files
        shards = region.options.shards
        if not shards:
            raise Refused(
                f"values of {cache.name!r} can't be written behind: entries and journal must share "
                "slots; make the cache with shards=16, in every process"
            )
        # Namespace and name: nobody else's versions are compared with ours.
        scope = region.prefix[1:-1]
        self.options = options
        self._cache = cache
        self._io: Port = cache._io  # noqa: SLF001
        self._shards = [
            Writes(
                region,
                keys.cache_shard(region.prefix, number),
                ShardId(scope, number, shards),
                gate or NoGate(),
                save_many,
                options,
                region.told.hook,
                together=partial(self._opened, number),
            )
            for number in range(shards)
        ]
        self._known: list[ShardEpoch | None] = [None] * shards
        self._flushing = FlushStats(SaveReport())
        self._pressure = Backpressure(options, shards, "the source")
        self._work = partial(
            flush_forever, self._io, self._shards, self._flush, self._flushing, self._pressure
        )
        self._writes = 0

    def stats(self) -> dict[str, Any]:
        """Counters of this process since it began: writes, flush passes, values saved, failures."""
        flat = asdict(self._flushing)
        return {
            "writes": self._writes,
            **flat.pop("done"),
            **flat,
            "dirty": self._pressure.dirty,
            "oldest": self._pressure.oldest,
            "pressure": self._pressure.level.name.lower(),
        }

    async def _set(
        self, key: str, value: Any, tags: Iterable[str], ttl: float | None, retried: str = ""
    ) -> int:
        ask = self._cache._asked(key, tags, ttl)  # noqa: SLF001
        io, shard = self._io, keys.shard_number(key, len(self._shards))
        if self._pressure.level is Level.REFUSE:
            await self._look()
            if self._pressure.level is Level.REFUSE:
                raise self._pressure.refusal()
        await self._cache._agree()  # noqa: SLF001
        known = self._known[shard]
        try:
            version, self._known[shard] = await behind.put(
                io, self._shards[shard], known, key, value, ask, retried
            )
            # The server lost its data: this with it.
            if known is not None and known is not self._known[shard]:
                self._cache._agreed = -math.inf  # noqa: SLF001
        finally:
            self._cache._forget_here(key)  # noqa: SLF001  # a flight may have read before
        self._writes += 1
        if self._pressure.level >= Level.JOIN and io.now() >= self._pressure.no_join_before:
            try:  # which slows this writer to what the source can take
                await self._joined(shard, key)
            except Exception:
                self._pressure.no_join_before = io.now() + 1.0  # the flusher tells of it
        if io.now() >= self._pressure.next_look:
            await self._look()
        return version

    @abstractmethod
    async def _joined(self, number: int, key: str) -> None:
        """Wait for a flush that holds the key; all who wait share it."""

    @abstractmethod
    async def _opened(self, number: int) -> ShardEpoch | None:
        """Open a shard; all who wait for that share it."""

    async def _open_group(self, number: int, callers: Sequence[None]) -> list[ShardEpoch | None]:
        known = await open_now(self._io, self._shards[number], behind.second(self._io))
        return [known] * len(callers)

    async def _flush_group(self, number: int, names: Sequence[str]) -> list[None]:
        await self._flush(number, list(dict.fromkeys(names)))
        return [None] * len(names)

    async def _begin(self) -> None:
        """Before a flusher: with another number of shards it would never see some of them."""
        with contextlib.suppress(Unavailable, OutcomeUnknown, Overloaded):
            await self._cache._agree()  # noqa: SLF001

    async def _look(self) -> None:
        with contextlib.suppress(FencepostError):  # what this is beside will tell
            await read_level(self._io, self._shards, self._pressure)

    async def _flush(self, number: int, names: Sequence[str]) -> SaveReport:
        report, self._known[number] = await flush.flush_keys(
            self._io, self._shards[number], self._known[number], names
        )
        self._flushing.done += report
        return report

    async def _drain(self, within: float) -> int:
        # Whatever a save raises, it is tried again until the deadline.
        return await drain_all(
            self._io, self._shards, self._flush, self._flushing, within, (Exception,)
        )

    async def _waiting(self) -> Waiting:
        io = self._io
        sizes = await io.all([commands.read("ZCARD", one.keys.due) for one in self._shards])
        firsts = await io.all(
            [commands.read("ZRANGE", one.keys.since, 0, 0, "WITHSCORES") for one in self._shards]
        )
        seconds, micros = await io.run(commands.read("TIME"))
        now = int(seconds) + int(micros) / 1e6
        since = [float(score_of(first)) / 1000 for first in firsts if first]
        return Waiting(sum(sizes), max(0.0, now - min(since)) if since else 0.0)

    async def _aside(self, limit: int) -> list[SetAside[T]]:
        found: list[SetAside[T]] = []
        for shard in self._shards:
            cursor = b"0"
            while len(found) < limit:
                cursor, flat = await self._io.run(
                    commands.read("HSCAN", shard.keys.aside, cursor, "COUNT", 100)
                )
                found += [
                    self._read_aside(key.decode(), packed)
                    for key, packed in zip(flat[::2], flat[1::2], strict=True)
                ]
                if int(cursor) == 0:
                    break
        return found[:limit]

    def _read_aside(self, key: str, packed: bytes) -> SetAside[T]:
        version, reason, _ = packed.split(b"\n", 2)
        try:
            value = self._value_aside(key, packed)
        except Refused:
            value = None
        at = behind.number(version.decode())
        return SetAside(key, value, at, reason.decode(errors="replace"))

    def _value_aside(self, key: str, packed: bytes) -> T | None:
        try:
            return decode(packed.split(b"\n", 2)[2], key, self._cache._region.codec).value  # noqa: SLF001
        except Unreadable:
            raise Refused(
                f"{key!r} was set aside as another type than this cache's: retry it with a cache of its type"
            ) from None

    async def _retry(self, names: Sequence[str]) -> int:
        again = 0
        for key in names:
            shard = self._shards[keys.shard_number(key, len(self._shards))]
            packed = await self._io.run(commands.read("HGET", shard.keys.aside, key))
            if packed is not None:
                version = packed.split(b"\n", 1)[0].decode()
                again += await self._set(key, self._value_aside(key, packed), (), None, version) > 0
        return again


class AsyncBehind(BehindBase[T]):
    """Writes a cache's values behind. Made by ``AsyncCache.behind``.

    A ``set`` is in the cache for every reader when it returns; a flusher brings it to the source.
    Where these promises end is written in ``docs/guarantees.md``.
    """

    def __init__(
        self,
        cache: AsyncCache[T],
        save_many: Callable[[Batch[T]], Any],
        gate: Epochs | None,
        options: BehindOptions,
    ) -> None:
        super().__init__(cache, save_many, gate, options)
        numbers = range(len(self._shards))
        self._groups = [
            AsyncGroupCommit(partial(self._flush_group, number), options.batch_items)
            for number in numbers
        ]
        self._openings = [
            AsyncGroupCommit(partial(self._open_group, number), sys.maxsize) for number in numbers
        ]

    async def _joined(self, number: int, key: str) -> None:
        await self._groups[number].join(key, _JOIN)

    async def _opened(self, number: int) -> ShardEpoch | None:
        return await self._openings[number].join(None, _OPEN)

    async def set(
        self, key: str, value: Any, *, tags: Iterable[str] = (), ttl: float | None = None
    ) -> int:
        """Write a value: every read from now on gives it or a newer one, and it is saved soon.

        Args:
            key: Its key.
            value: The value; None deletes: readers see that there is none.
            tags: What the entry depends on, once it is saved.
            ttl: Seconds that it is fresh, from its saving on.

        Returns:
            Its version, as ``save_many`` will see it unless a newer value comes before.

        Raises:
            Unavailable: Nothing was written.
            OutcomeUnknown: The reply was lost: read it, or write it again.
            Overloaded: More waits for the source than ``max_dirty`` and ``max_age_dirty`` allow.
        """
        return await self._set(key, value, tags, ttl)

    async def waiting(self) -> Waiting:
        """How many values the source does not have yet, and for how long the oldest waits."""
        return await self._waiting()

    async def aside(self, limit: int = 100) -> list[SetAside[T]]:
        """Values that the source refuses, with its words. Readers see what the source has."""
        return await self._aside(limit)

    async def retry(self, *names: str) -> int:
        """Write values that were set aside once more, as if they came now; how many there were.

        Raises:
            Refused: One can't be read as this cache's type, so it stays set aside.
        """
        return await self._retry(names)

    async def drain(self, within: float = 10.0) -> int:
        """Save everything now; how many values are left after ``within`` seconds."""
        return await self._drain(within)

    @contextlib.asynccontextmanager
    async def flusher(self, *, drain: float = 5.0) -> AsyncIterator[FlushStats[SaveReport]]:
        """Save in the background while the block runs; any number of processes may.

        Args:
            drain: Seconds that the end of the block may take to save what is left; what is left
                then is logged, safe in the journal, and taken by the next flusher.
        """
        await self._begin()
        try:
            async with in_a_task(self._cache.name, self._work):
                yield self._flushing
        finally:
            await log_unflushed(self._shards[0], self._drain(drain))


class Behind(BehindBase[T]):
    """Writes a cache's values behind, for threads; see ``AsyncBehind``. Made by ``Cache.behind``."""

    def __init__(
        self,
        cache: Cache[T],
        save_many: Callable[[Batch[T]], Any],
        gate: Epochs | None,
        options: BehindOptions,
    ) -> None:
        super().__init__(cache, save_many, gate, options)
        numbers = range(len(self._shards))
        self._groups = [
            GroupCommit(partial(self._flush_now, number), options.batch_items) for number in numbers
        ]
        self._openings = [
            GroupCommit(partial(self._open_now, number), sys.maxsize) for number in numbers
        ]

    def _flush_now(self, number: int, names: Sequence[str]) -> list[None]:
        return run_sync(self._flush_group(number, names))

    async def _joined(self, number: int, key: str) -> None:
        self._groups[number].join(key, _JOIN)

    def _open_now(self, number: int, callers: Sequence[None]) -> list[ShardEpoch | None]:
        return run_sync(self._open_group(number, callers))

    async def _opened(self, number: int) -> ShardEpoch | None:
        return self._openings[number].join(None, _OPEN)

    def set(
        self, key: str, value: Any, *, tags: Iterable[str] = (), ttl: float | None = None
    ) -> int:
        return run_sync(self._set(key, value, tags, ttl))

    def waiting(self) -> Waiting:
        return run_sync(self._waiting())

    def aside(self, limit: int = 100) -> list[SetAside[T]]:
        return run_sync(self._aside(limit))

    def retry(self, *names: str) -> int:
        return run_sync(self._retry(names))

    def drain(self, within: float = 10.0) -> int:
        return run_sync(self._drain(within))

    @contextlib.contextmanager
    def flusher(self, *, drain: float = 5.0) -> Iterator[FlushStats[SaveReport]]:
        """See ``AsyncBehind.flusher``; here it is a thread."""
        run_sync(self._begin())
        try:
            with in_a_thread(self._cache.name, self._work):
                yield self._flushing
        finally:
            run_sync(log_unflushed(self._shards[0], self._drain(drain)))
