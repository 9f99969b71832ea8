"""The sync and async write-behind APIs."""

from __future__ import annotations

import contextlib
import math
import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, Final, Generic, TypeVar

from fencepost._core import commands, keys, validate
from fencepost._core.group_commit import AsyncGroupCommit, GroupCommit
from fencepost._core.port import Port, run_sync
from fencepost._core.validate import Duration, Key
from fencepost.cache.arguments import MAX_KEY_CHARS, cache_key, read_options
from fencepost.cache.engine.base import CacheBase
from fencepost.cache.format import Unreadable, decode
from fencepost.cache.options import BehindOptions
from fencepost.cache.protocol import behind, flush
from fencepost.cache.protocol.behind import Batch, JournalShard, NoGate
from fencepost.cache.protocol.flush import SaveReport
from fencepost.errors import FencepostError, OutcomeUnknown, Overloaded, Refused, Unavailable
from fencepost.journal.background import in_a_task, in_a_thread
from fencepost.journal.backpressure import Backpressure, Level, read_level
from fencepost.journal.flusher import FlushStats, drain_all, flush_forever, log_unflushed
from fencepost.journal.loss import LossLog
from fencepost.journal.protocol import Epochs, ShardEpoch, ShardId, open_now
from fencepost.journal.stalls import score_of
from fencepost.sql.owner import owner_of

T = TypeVar("T")
_FLUSH_TIMEOUT: Final = 10.0
"""Seconds that a writer waits for its own flush under backpressure."""
_OPEN_TIMEOUT: Final = 3600.0
"""Seconds that a caller waits for a shard to open. In practice the source's timeouts apply first."""


@dataclass(frozen=True, slots=True)
class DeadLetter(Generic[T]):
    """A write-behind value that the source rejected.

    Args:
        key: The cache key.
        value: The value. None is a deletion, or a value that this cache cannot decode.
        version: The version that ``set()`` returned.
        reason: The exception from the last attempt to save it.
    """

    key: str
    value: T | None
    version: int
    reason: str


@dataclass(frozen=True, slots=True)
class WriteBacklog:
    """The number of unsaved ``values``, and the age of the ``oldest`` one in seconds."""

    values: int
    oldest: float


class WriteBehindBase(ABC, Generic[T]):
    """The write-behind logic that the sync and async APIs share."""

    def __init__(
        self,
        cache: CacheBase[T],
        save_many: Callable[[Batch[T]], Any],
        gate: Epochs | None,
        options: BehindOptions,
    ) -> None:
        ctx = self._context = cache._context  # noqa: SLF001
        shards = ctx.options.shards
        if not shards:
            raise Refused(
                f"write-behind requires shards; create the cache {cache.name!r} with shards=16 "
                "and on_down='raise' in every process"
            )
        # The scope contains the namespace and the name, so caches can share a database.
        scope = ctx.prefix[1:-1]
        self.options = options
        self._cache = cache
        self._io: Port = cache._io  # noqa: SLF001
        self._shards = [
            JournalShard(
                ctx,
                keys.cache_shard(ctx.prefix, number),
                ShardId(scope, number, shards),
                gate or NoGate(),
                save_many,
                options,
                ctx.recorder.hook,
                shared_open=partial(self._open_shard, number),
            )
            for number in range(shards)
        ]
        self._owner = owner_of(self._shards, cache._local._client)  # noqa: SLF001
        self._epochs: list[ShardEpoch | None] = [None] * shards
        self._flush_stats = FlushStats(SaveReport())
        self._backpressure = Backpressure(options, shards, "the source")
        self._flush_forever = partial(
            flush_forever,
            self._io,
            self._shards,
            self._flush,
            self._flush_stats,
            self._backpressure,
        )
        self._loss_log = LossLog()
        self._writes = 0
        self.name = cache.name
        cache._components.add(self)  # noqa: SLF001

    def stats(self) -> dict[str, Any]:
        """Return this process's counts of writes, flushes and failures, and its view of the
        backlog.
        """
        flat = asdict(self._flush_stats)
        return {
            "writes": self._writes,
            **flat.pop("done"),
            **flat,
            "dirty": self._backpressure.dirty,
            "oldest": self._backpressure.oldest,
            "pressure": self._backpressure.level.name.lower(),
        }

    async def _set(
        self, key: Key, value: Any, tags: Iterable[str], ttl: Duration | None, retried: str = ""
    ) -> int:
        key, read = cache_key(key), read_options(tags, ttl)
        if len(key) > MAX_KEY_CHARS:  # save_many needs the original key, not its hash.
            raise Refused(f"a write-behind key must have at most {MAX_KEY_CHARS} characters")
        io, shard = self._io, keys.shard_number(key, len(self._shards))
        if self._backpressure.level is Level.REFUSE:
            await self._update_backpressure()
            if self._backpressure.level is Level.REFUSE:
                raise self._backpressure.refusal()
        await self._cache._check_shards()  # noqa: SLF001
        opened = self._epochs[shard]
        try:
            version, self._epochs[shard] = await behind.put(
                io, self._shards[shard], opened, key, value, read, retried
            )
            # After a new epoch, the server may also have lost the stored shard count.
            if opened is not None and opened is not self._epochs[shard]:
                self._cache._shards_checked_at = -math.inf  # noqa: SLF001
        finally:
            self._cache._drop_local(key)  # noqa: SLF001
        self._writes += 1
        if self._backpressure.level >= Level.JOIN and io.now() >= self._backpressure.no_join_before:
            try:  # Slow this writer down to the pace of the source.
                await self._wait_for_flush(shard, key)
            except Exception:
                self._backpressure.no_join_before = io.now() + 1.0  # The flusher logs the failure.
        if io.now() >= self._backpressure.next_poll:
            await self._update_backpressure()
        return version

    @abstractmethod
    async def _wait_for_flush(self, number: int, key: str) -> None:
        """Wait for a flush that includes the key. Concurrent writers share it."""

    @abstractmethod
    async def _open_shard(self, number: int) -> ShardEpoch | None:
        """Open a shard. Concurrent callers share the attempt."""

    async def _open_group(self, number: int, callers: Sequence[None]) -> list[ShardEpoch | None]:
        opened = await open_now(
            self._io,
            self._shards[number],
            behind.minimum_epoch(self._io),
            self._loss_log,
            self._owner.bind,
        )
        return [opened] * len(callers)

    async def _flush_group(self, number: int, names: Sequence[str]) -> list[None]:
        await self._flush(number, list(dict.fromkeys(names)))
        return [None] * len(names)

    async def _check_before_flushing(self) -> None:
        """Check the shard count, since a flusher with a wrong count would miss some shards."""
        with contextlib.suppress(Unavailable, OutcomeUnknown, Overloaded):
            await self._cache._check_shards()  # noqa: SLF001

    async def _update_backpressure(self) -> None:
        with contextlib.suppress(FencepostError):  # The write itself reports server failures.
            await read_level(self._io, self._shards, self._backpressure)

    async def _flush(self, number: int, names: Sequence[str]) -> SaveReport:
        report, self._epochs[number] = await flush.flush_keys(
            self._io, self._shards[number], self._epochs[number], names
        )
        self._flush_stats.done += report
        await self._owner.refresh(self._io)
        return report

    async def _drain(self, within: Duration) -> int:
        within = validate.seconds("within", within, -math.inf)
        # Every exception from save_many is retried until the deadline.
        return await drain_all(
            self._io, self._shards, self._flush, self._flush_stats, within, (Exception,)
        )

    async def _backlog(self) -> WriteBacklog:
        io = self._io
        sizes = await io.all([commands.read("ZCARD", shard.keys.due) for shard in self._shards])
        firsts = await io.all(
            [
                commands.read("ZRANGE", shard.keys.since, 0, 0, "WITHSCORES")
                for shard in self._shards
            ]
        )
        seconds, micros = await io.run(commands.read("TIME"))
        now = int(seconds) + int(micros) / 1e6
        since = [float(score_of(first)) / 1000 for first in firsts if first]
        return WriteBacklog(sum(sizes), max(0.0, now - min(since)) if since else 0.0)

    async def _dead_letters(self, limit: int) -> list[DeadLetter[T]]:
        found: list[DeadLetter[T]] = []
        for shard in self._shards:
            cursor = b"0"
            while len(found) < limit:
                cursor, flat = await self._io.run(
                    commands.read("HSCAN", shard.keys.dead_letters, cursor, "COUNT", 100)
                )
                found += [
                    self._parse_dead_letter(key.decode(), packed)
                    for key, packed in zip(flat[::2], flat[1::2], strict=True)
                ]
                if int(cursor) == 0:
                    break
        return found[:limit]

    def _parse_dead_letter(self, key: str, packed: bytes) -> DeadLetter[T]:
        version, reason, _ = packed.split(b"\n", 2)
        try:
            value = self._dead_letter_value(key, packed)
        except Refused:
            value = None
        return DeadLetter(
            key, value, behind.parse_version(version.decode()), reason.decode(errors="replace")
        )

    def _dead_letter_value(self, key: str, packed: bytes) -> T | None:
        try:
            value: T | None = decode(packed.split(b"\n", 2)[2], key, self._context.codec).value
        except Unreadable:
            raise Refused(
                f"the dead letter {key!r} has another type; retry it from a cache of that type"
            ) from None
        return value

    async def _retry(self, names: Sequence[Key]) -> int:
        retried = 0
        for key in map(cache_key, names):
            shard = self._shards[keys.shard_number(key, len(self._shards))]
            packed = await self._io.run(commands.read("HGET", shard.keys.dead_letters, key))
            if packed is not None:
                version = packed.split(b"\n", 1)[0].decode()
                retried += (
                    await self._set(key, self._dead_letter_value(key, packed), (), None, version)
                    > 0
                )
        return retried


class AsyncWriteBehind(WriteBehindBase[T]):
    """Caches values immediately and saves them in batches. Create it with ``AsyncCache.behind()``."""

    def __init__(
        self,
        cache: CacheBase[T],
        save_many: Callable[[Batch[T]], Any],
        gate: Epochs | None,
        options: BehindOptions,
    ) -> None:
        super().__init__(cache, save_many, gate, options)
        numbers = range(len(self._shards))
        self._flush_groups = [
            AsyncGroupCommit(partial(self._flush_group, number), options.batch_items)
            for number in numbers
        ]
        self._open_groups = [
            AsyncGroupCommit(partial(self._open_group, number), sys.maxsize) for number in numbers
        ]

    async def _wait_for_flush(self, number: int, key: str) -> None:
        await self._flush_groups[number].join(key, _FLUSH_TIMEOUT)

    async def _open_shard(self, number: int) -> ShardEpoch | None:
        return await self._open_groups[number].join(None, _OPEN_TIMEOUT)

    async def set(
        self, key: Key, value: Any, *, tags: Iterable[str] = (), ttl: Duration | None = None
    ) -> int:
        """Cache a value and queue it for saving. Every later read returns it or a newer value.

        Args:
            key: A string of up to 4,096 characters, an integer or a UUID.
            value: The value, or None to delete the key.
            tags: Tags of the entry. They take effect once the value is saved.
            ttl: Overrides the cache's TTL, which starts when the value is saved.

        Returns:
            The version of this write.

        Raises:
            Unavailable: The server or the gate could not be reached. Nothing was written.
            OutcomeUnknown: The reply was lost. Read the key, or write it again.
            Overloaded: The backlog exceeds ``max_dirty`` or ``max_age_dirty``.
        """
        return await self._set(key, value, tags, ttl)

    async def waiting(self) -> WriteBacklog:
        """Return the number of unsaved values and the age of the oldest, across all processes."""
        return await self._backlog()

    async def aside(self, limit: int = 100) -> list[DeadLetter[T]]:
        """Return up to ``limit`` dead letters. Reads of their keys return the source's value."""
        return await self._dead_letters(limit)

    async def retry(self, *names: Key) -> int:
        """Write the dead letters of these keys again, and return how many were written.

        Raises:
            Refused: A value cannot be decoded by this cache. It remains a dead letter.
        """
        return await self._retry(names)

    async def adopt_database(self) -> None:
        """Move the journal and its pending changes to this object's database.

        Processes of the former database get ``ConfigMismatch`` from then on. If the call is
        interrupted, repeat it.
        """
        await self._owner.adopt(self._io)

    async def drain(self, within: Duration = 10.0) -> int:
        """Flush until no value is unsaved or ``within`` has passed, and return how many remain."""
        return await self._drain(within)

    @contextlib.asynccontextmanager
    async def flusher(self, *, drain: Duration = 5.0) -> AsyncIterator[FlushStats[SaveReport]]:
        """Flush in the background for the duration of the block. Any number of processes may do so.

        Args:
            drain: Time allowed for a final flush on exit. Remaining values are logged and stay in
                the journal for the next flusher.
        """
        drain = validate.seconds("drain", drain, -math.inf)
        await self._check_before_flushing()
        try:
            with self._owner.presence.flushing():
                async with in_a_task(self._cache.name, self._flush_forever):
                    yield self._flush_stats
        finally:
            await log_unflushed(self._shards[0], self._drain(drain))


class WriteBehind(WriteBehindBase[T]):
    """Caches values immediately and saves them in batches. Create it with ``Cache.behind()``."""

    def __init__(
        self,
        cache: CacheBase[T],
        save_many: Callable[[Batch[T]], Any],
        gate: Epochs | None,
        options: BehindOptions,
    ) -> None:
        super().__init__(cache, save_many, gate, options)
        numbers = range(len(self._shards))
        self._flush_groups = [
            GroupCommit(partial(self._flush_group_sync, number), options.batch_items)
            for number in numbers
        ]
        self._open_groups = [
            GroupCommit(partial(self._open_group_sync, number), sys.maxsize) for number in numbers
        ]

    def _flush_group_sync(self, number: int, names: Sequence[str]) -> list[None]:
        return run_sync(self._flush_group(number, names))

    async def _wait_for_flush(self, number: int, key: str) -> None:
        self._flush_groups[number].join(key, _FLUSH_TIMEOUT)

    def _open_group_sync(self, number: int, callers: Sequence[None]) -> list[ShardEpoch | None]:
        return run_sync(self._open_group(number, callers))

    async def _open_shard(self, number: int) -> ShardEpoch | None:
        return self._open_groups[number].join(None, _OPEN_TIMEOUT)

    def set(
        self, key: Key, value: Any, *, tags: Iterable[str] = (), ttl: Duration | None = None
    ) -> int:
        """Cache a value and queue it for saving. Every later read returns it or a newer value.

        Args:
            key: A string of up to 4,096 characters, an integer or a UUID.
            value: The value, or None to delete the key.
            tags: Tags of the entry. They take effect once the value is saved.
            ttl: Overrides the cache's TTL, which starts when the value is saved.

        Returns:
            The version of this write.

        Raises:
            Unavailable: The server or the gate could not be reached. Nothing was written.
            OutcomeUnknown: The reply was lost. Read the key, or write it again.
            Overloaded: The backlog exceeds ``max_dirty`` or ``max_age_dirty``.
        """
        return run_sync(self._set(key, value, tags, ttl))

    def waiting(self) -> WriteBacklog:
        """Return the number of unsaved values and the age of the oldest, across all processes."""
        return run_sync(self._backlog())

    def aside(self, limit: int = 100) -> list[DeadLetter[T]]:
        """Return up to ``limit`` dead letters. Reads of their keys return the source's value."""
        return run_sync(self._dead_letters(limit))

    def retry(self, *names: Key) -> int:
        """Write the dead letters of these keys again, and return how many were written.

        Raises:
            Refused: A value cannot be decoded by this cache. It remains a dead letter.
        """
        return run_sync(self._retry(names))

    def adopt_database(self) -> None:
        """Move the journal and its pending changes to this object's database.

        Processes of the former database get ``ConfigMismatch`` from then on. If the call is
        interrupted, repeat it.
        """
        run_sync(self._owner.adopt(self._io))

    def drain(self, within: Duration = 10.0) -> int:
        """Flush until no value is unsaved or ``within`` has passed, and return how many remain."""
        return run_sync(self._drain(within))

    @contextlib.contextmanager
    def flusher(self, *, drain: Duration = 5.0) -> Iterator[FlushStats[SaveReport]]:
        """Flush in the background for the duration of the block. Any number of processes may do so.

        Args:
            drain: Time allowed for a final flush on exit. Remaining values are logged and stay in
                the journal for the next flusher.
        """
        drain = validate.seconds("drain", drain, -math.inf)
        run_sync(self._check_before_flushing())
        try:
            with (
                self._owner.presence.flushing(),
                in_a_thread(self._cache.name, self._flush_forever),
            ):
                yield self._flush_stats
        finally:
            run_sync(log_unflushed(self._shards[0], self._drain(drain)))


# The names in earlier releases.
AsyncBehind = AsyncWriteBehind
Behind = WriteBehind
SetAside = DeadLetter
Waiting = WriteBacklog
