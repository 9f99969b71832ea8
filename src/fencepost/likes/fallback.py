"""Answers reads from SQL when the cache cannot. The answers are never cached.

An item is loaded only after its pending changes are flushed. That flush can fail, or wait for a lock
that the reader's own transaction holds. The reader then applies the journal to a snapshot of SQL, so
its answer still includes every acknowledged change.

With ``on_down="load"``, a reader that cannot reach Redis uses the snapshot alone.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final, TypeVar

from fencepost._core import commands
from fencepost._core.breaker import Breaker
from fencepost._core.keys import shard_number, user_of
from fencepost._core.port import Port
from fencepost._core.text import printable
from fencepost.errors import ClientClosed, OutcomeUnknown, Overloaded, Unavailable
from fencepost.likes.protocol.load import MAX_LOAD_BATCH
from fencepost.likes.protocol.shard import Shard
from fencepost.likes.protocol.state import LikeStatus
from fencepost.likes.scripts import read_version
from fencepost.likes.store import Snapshot, SnapshotRequest, batch_method
from fencepost.observe import OnceAMinute
from fencepost.wire.retry import from_server, with_fallback

T = TypeVar("T")
Statuses = Sequence[LikeStatus | None]
"""A status per item, or None for an item that does not exist."""
Pending = Mapping[tuple[str, str], bool]
"""The unflushed state of each (item, user)."""

log = logging.getLogger("fencepost.likes")
_MAX_PENDING: Final = 2_000  # Every reader repeats the query, so it must stay cheap.
_FAILURES: Final = (Unavailable, OutcomeUnknown, Overloaded)


class ReadFallback:
    """The fallback of one like cache.

    Attributes:
        breaker: Keeps readers from waiting for a server that has failed. Only ``"load"`` opens it.
        unopened: The numbers of the shards whose last attempt to open has not succeeded.
    """

    def __init__(self, shards: Sequence[Shard]) -> None:
        self._shards, self._store = shards, shards[0].store
        self.unopened: set[int] = set()
        self._loads = shards[0].options.on_down == "load"
        self._log = OnceAMinute()
        self.breaker = Breaker()

    async def statuses(
        self,
        io: Port,
        items: Sequence[str],
        user: str | None,
        read: Callable[[], Awaitable[Statuses]],
    ) -> Statuses:
        """Return the result of ``read``, which uses the cache, or else the same result from SQL."""
        try:
            cached = await (self._unless_down(io, read, from_server) if self._loads else read())
        except _FAILURES as error:
            if isinstance(error, ClientClosed) or (from_server(error) and _is_outage(error)):
                raise
            with contextlib.suppress(*_FAILURES):  # The first error names the cause.
                if (found := await self._despite(io, items, user, error)) is not None:
                    return found
            raise
        return await self._from_sql(io, items, user, {}) if cached is None else cached

    async def journal(self, io: Port, read: Callable[[], Awaitable[T]]) -> T | None:
        """Return the result of ``read``, which uses only Redis, or None to go on without it."""
        return await (self._unless_down(io, read, lambda _: True) if self._loads else read())

    async def _unless_down(
        self, io: Port, read: Callable[[], Awaitable[T]], blames_redis: Callable[[Exception], bool]
    ) -> T | None:
        if not self.breaker.admits(io.now()):
            return None
        try:
            with with_fallback():
                result = await read()
        except _FAILURES as error:
            if not (_is_outage(error) and blames_redis(error)):
                raise
            self.breaker.failed(io.now(), io.chance())
            if self._log.due(io.now()):
                message = "likes %r: reading SQL without the pending changes; the server failed: %s"
                log.warning(message, self._shards[0].name, printable(error))
            return None
        if self.breaker.failures:
            self.breaker.succeeded()
        return result

    async def _despite(
        self, io: Port, items: Sequence[str], user: str | None, error: Exception
    ) -> Statuses | None:
        """Read the journals and then SQL, or return None if that cannot do better than the cache."""
        # A change that leaves the journal after this read is in the snapshot.
        pending = await self.journal(io, partial(self._read_journals, io, items))
        if pending is None:
            return await self._from_sql(io, items, user, {})
        if pending and batch_method(self._store, "snapshot") is None:
            return None  # A flush between separate transactions would be counted twice.
        # Opening a shard writes to SQL too. Without any write, the snapshot itself has failed.
        closed = any(self._shard(item).shard_id.shard in self.unopened for item in items)
        if pending or closed or isinstance(error, Overloaded):
            return await self._from_sql(io, items, user, pending)
        return None

    async def _read_journals(self, io: Port, items: Sequence[str]) -> Pending:
        journals = {item: self._shard(item).keys.journal(item) for item in items}
        sizes = await io.all([commands.read("HLEN", key) for key in journals.values()])
        if sum(sizes) > _MAX_PENDING:
            raise Overloaded("too many changes are pending to read these items without the cache")
        dirty = [item for item, size in zip(journals, sizes, strict=True) if size]
        replies = await io.all([commands.hgetall(journals[item]) for item in dirty])
        return {
            (item, user_of(field)): read_version(entry)[0]
            for item, entries in zip(dirty, replies, strict=True)
            for field, entry in entries.items()
        }

    async def _from_sql(
        self, io: Port, items: Sequence[str], user: str | None, pending: Pending
    ) -> Statuses:
        unique, found = [*dict.fromkeys(items)], dict[str, LikeStatus]()
        for start in range(0, len(unique), MAX_LOAD_BATCH):
            batch = dict.fromkeys(unique[start : start + MAX_LOAD_BATCH], user)
            changes = {pair: liked for pair, liked in pending.items() if pair[0] in batch}
            saved = await self._snapshots(io, [*{*batch.items(), *changes}])
            counts = {item: n for item in batch if (n := saved[item, user].count) is not None}
            for (item, member), liked in changes.items():
                if item in counts:
                    counts[item] += liked - saved[item, member].liked
            own = {item: liked for (item, member), liked in changes.items() if member == user}
            for item, count in counts.items():
                found[item] = LikeStatus(own.get(item, saved[item, user].liked), max(count, 0))
        return [*map(found.get, items)]

    async def _snapshots(
        self, io: Port, pairs: Sequence[tuple[str, str | None]]
    ) -> dict[tuple[str, str | None], Snapshot]:
        store = self._store
        requests = [
            SnapshotRequest(
                self._shard(item).shard_id,
                store.item_id(item),
                None if user is None else store.user_id(user),
                0,
            )
            for item, user in pairs
        ]
        if read_all := batch_method(store, "snapshot"):
            return dict(zip(pairs, await io.call(read_all, requests), strict=True))
        snapshots = [await io.call(store.snapshot, *request) for request in requests]
        return dict(zip(pairs, snapshots, strict=True))

    def _shard(self, item: str) -> Shard:
        return self._shards[shard_number(item, len(self._shards))]


def _is_outage(error: Exception) -> bool:
    return not isinstance(error, Overloaded | ClientClosed)
