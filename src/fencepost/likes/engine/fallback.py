"""Answers reads from SQL when the cache cannot. The answers are never cached.

An uncached item is read from SQL only after its pending changes are flushed. That flush can fail, or wait for a lock
that the reader's own transaction holds. The reader then applies the journal to a snapshot of SQL, so
its answer still includes every acknowledged change. A process that has only read does so instead of
the flush.

With ``on_down="load"``, a reader that cannot use Redis, for any reason, uses the snapshot alone.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from fencepost._core import commands
from fencepost._core.iterables import batches
from fencepost._core.keys import user_of
from fencepost._core.port import Port
from fencepost._core.text import printable
from fencepost.errors import (
    ClientClosed,
    ConfigMismatch,
    OutcomeUnknown,
    Overloaded,
    Refused,
    ServerError,
    Unavailable,
)
from fencepost.likes.engine.shards import ShardSet
from fencepost.likes.engine.source import SqlReads
from fencepost.likes.engine.waits import WouldBlock
from fencepost.likes.protocol.cached import Item
from fencepost.likes.protocol.load import MAX_LOAD_BATCH, ItemLocked, ItemUnsaved
from fencepost.likes.protocol.rows import RowQuery
from fencepost.likes.protocol.state import LikeStatus
from fencepost.likes.scripts import read_version
from fencepost.observe import LogLimit
from fencepost.wire.endpoint import Endpoint, endpoint_for_key
from fencepost.wire.retry import from_server, with_fallback

T = TypeVar("T")
PageStatuses = Sequence[LikeStatus | None]
"""A status per item, or None for an item that does not exist."""
Read = Callable[[list[Item]], Awaitable[tuple[PageStatuses, bool]]]
Pending = Mapping[tuple[str, str], bool]
"""The unflushed state of each (item, user)."""
Entries = Mapping[tuple[str, str], tuple[bool, tuple[int, int]]]
"""The same, with each change's epoch and sequence number."""

log = logging.getLogger("fencepost.likes")
_MAX_PENDING: Final = 2_000  # Every reader repeats the query, so it must stay cheap.
_LOCK_WAIT = 5.0  # With more pending changes, a reader waits for a lock as long as a flush would.
_FLUSHER_WAIT = 2.0  # After that, a read that has no other way to answer flushes its items.
_LOCK_POLL: Final = 0.1
REFUSAL_PAUSE = 5.0  # The checks that refuse a server take several statements, and can wait.
FAILURES: Final = (Unavailable, OutcomeUnknown, Overloaded, ServerError, Refused)
"""The errors of a read whose arguments are valid. ``Refused`` then concerns the setup."""


class ReadFallback:
    """The fallback of one like cache. ``endpoint`` shows which server stores a shard."""

    def __init__(self, shards: ShardSet, source: SqlReads, endpoint: Endpoint) -> None:
        self._shards = shards
        self._source = source
        self._endpoint = endpoint
        self._loads = shards.options.on_down == "load"
        self._log = LogLimit(interval=60.0)
        self._refusal: Refused | None = None
        self._refused_until = 0.0

    def recent_refusal(self, io: Port) -> Refused | None:
        """Return the reason why no shard could be opened, until another attempt is due."""
        if self._refusal and (io.now() >= self._refused_until or any(self._shards.epochs)):
            self._refusal = None
        return self._refusal

    async def statuses(
        self, io: Port, items: list[Item], user: str | None, read: Read, error: Exception
    ) -> PageStatuses:
        """Return the statuses that ``read``, which uses the cache, could not return for ``error``."""
        if isinstance(error, WouldBlock):
            raise error
        if self._loads and isinstance(error, Refused) and error is not self._refusal:
            self._refusal = error
            self._refused_until = io.now() + REFUSAL_PAUSE
        if (found := await self._recover(io, items, user, read, error)) is not None:
            return found
        if isinstance(error, ConfigMismatch):  # It concerns all nodes.
            return await self._from_sql([item.key for item in items], user, {})
        # Each node of a cluster is read separately, so that its failure affects only its own items.
        groups: dict[object, list[Item]] = {}
        for item in items:
            server = endpoint_for_key(self._endpoint, self._shards[item.shard].keys.epoch_record)
            groups.setdefault(server, []).append(item)
        statuses: dict[str, LikeStatus | None] = {}
        for group in groups.values():
            keys = [item.key for item in group]
            try:
                found = None if len(groups) == 1 else (await read(group))[0]
            except FAILURES as failure:
                found = await self._recover(io, group, user, read, failure)
            statuses.update(zip(keys, found or await self._from_sql(keys, user, {}), strict=True))
        return [statuses[item.key] for item in items]

    def on_own_connection(
        self, io: Port, items: Sequence[Any], read_rows: Callable[[], T], error: Exception
    ) -> T:
        """Answer a page that must not fail, whatever ``on_down`` is, without the pending changes.

        ``read_rows`` uses the caller's connection, because ``error`` may concern those of the store.
        """
        for item in items:  # An invalid id raises, because it is the caller's error.
            self._shards.is_possible(item)
        if self._log.due(io.now(), type(error)):
            message = "likes %r: attach() is reading SQL without the pending changes: %s"
            log.warning(message, self._shards.name, printable(error))
        return read_rows()

    async def journal(self, io: Port, read: Callable[[], Awaitable[T]]) -> T | None:
        """Return the result of ``read``, which uses only Redis, or None to go on without it."""
        return await (self._unless_down(io, read) if self._loads else read())

    async def _recover(
        self, io: Port, items: list[Item], user: str | None, read: Read, error: Exception
    ) -> PageStatuses | None:
        """Return statuses that include the pending changes, or None if their server is down."""
        flush_at = io.now() + _FLUSHER_WAIT
        deadline = io.now() + _LOCK_WAIT
        keys = [item.key for item in items]
        has_flushed = False
        while not _hides_journal(error):
            if isinstance(error, ClientClosed | WouldBlock):
                raise error
            if isinstance(error, Refused | ServerError) and not self._loads:
                raise error
            # The first error names the cause.
            with contextlib.suppress(Unavailable, OutcomeUnknown, Overloaded):
                # A change that leaves the journal after this read is in the snapshot.
                entries = await self.journal(io, partial(self._entries, io, keys, _MAX_PENDING))
                if entries is None:
                    return None
                if self._can_help(keys, entries, error):
                    if _is_rejection(error):
                        self._warn(io, "and the journal", error)
                    return await self._from_sql(keys, user, _states(entries))
            if self._loads and _is_rejection(error):
                break
            if not isinstance(error, ItemLocked | ItemUnsaved):
                raise error
            # One slow statement can outlast both times, and the read must still try its own flush.
            if io.now() >= deadline and (has_flushed or isinstance(error, ItemLocked)):
                raise error
            await io.sleep(_LOCK_POLL)
            try:
                if isinstance(error, ItemUnsaved) and io.now() >= flush_at:
                    has_flushed = True
                    await self._source.flush_uncached(items)
                return (await read(items))[0]
            except FAILURES as failure:
                error = failure
        if not self._loads:
            raise error
        self._warn(io, "without the pending changes", error)
        return None

    async def _unless_down(self, io: Port, read: Callable[[], Awaitable[T]]) -> T | None:
        try:
            with with_fallback():
                return await read()
        except FAILURES as error:
            if not _hides_journal(error) and not _is_rejection(error):
                raise
            self._warn(io, "without the pending changes", error)
            return None

    def _warn(self, io: Port, how: str, error: Exception) -> None:
        if self._log.due(io.now(), (how, _is_rejection(error) and type(error))):
            message = "likes %r: reading SQL %s; the server cannot be used: %s"
            log.warning(message, self._shards.name, how, printable(error))

    def _can_help(self, items: Sequence[str], pending: Entries, error: Exception) -> bool:
        """Return whether a snapshot and the journal can do better than the load that failed."""
        if pending and not self._shards.supports("snapshot_many"):
            return False  # A flush between separate transactions would be counted twice.
        if isinstance(error, ItemUnsaved) and self._may_be_superseded(pending):
            return False
        # Opening a shard writes to SQL too. Without any write, the snapshot itself has failed.
        closed = any(
            self._shards.of(item).shard_id.shard in self._shards.unopened for item in items
        )
        return bool(pending) or closed or isinstance(error, Overloaded) or _is_rejection(error)

    def _may_be_superseded(self, entries: Entries) -> bool:
        """Return whether a change dates from an earlier epoch, as after a restart from a snapshot.

        SQL may then have a later one. Only a flush compares their versions.
        """
        epochs = {(item, epoch) for (item, _), (_, (epoch, _)) in entries.items()}
        known = ((self._shards.of(item).known, epoch) for item, epoch in epochs)
        return any(current is None or epoch < int(current.epoch) for current, epoch in known)

    async def pending(self, io: Port, items: Sequence[str]) -> Pending:
        """Return the items' unflushed states."""
        return _states(await self._entries(io, items, math.inf))

    async def _entries(self, io: Port, items: Sequence[str], limit: float) -> Entries:
        """Return the items' journals, or raise ``Overloaded`` if they exceed ``limit`` changes."""
        await self._shards.check_format(io, items)
        journals = {item: self._shards.of(item).keys.journal(item) for item in items}
        sizes = await io.all([commands.read("HLEN", key) for key in journals.values()])
        if sum(sizes) > limit:
            raise Overloaded("too many changes are pending to read these items without the cache")
        dirty = [item for item, size in zip(journals, sizes, strict=True) if size]
        replies = await io.all([commands.hgetall(journals[item]) for item in dirty])
        return {
            (item, user_of(field)): read_version(entry)
            for item, entries in zip(dirty, replies, strict=True)
            for field, entry in entries.items()
        }

    async def _from_sql(
        self, items: Sequence[str], user: str | None, pending: Pending
    ) -> PageStatuses:
        unique = [*dict.fromkeys(items)]
        found: dict[str, LikeStatus] = {}
        for batch in map(dict.fromkeys, batches(unique, MAX_LOAD_BATCH)):
            changes = {pair: liked for pair, liked in pending.items() if pair[0] in batch}
            shards = {item: self._shards.of(item) for item in batch}
            own = set() if user is None else {(item, user) for item in batch}
            rows = await self._source.rows(RowQuery(shards, set(batch), {*own, *changes}))
            counts = {item: n for item in batch if (n := rows.counts[item]) is not None}
            for pair, liked in changes.items():
                if pair[0] in counts:
                    counts[pair[0]] += liked - (pair in rows.liked)
            for item, count in counts.items():
                liked = user is not None and changes.get((item, user), (item, user) in rows.liked)
                found[item] = LikeStatus(liked, max(count, 0))
        return [*map(found.get, items)]


def _states(entries: Entries) -> Pending:
    return {pair: liked for pair, (liked, _) in entries.items()}


def _hides_journal(error: Exception) -> bool:
    """Return whether the journal is out of reach, or may belong to another database."""
    if isinstance(error, ClientClosed):
        return False
    if isinstance(error, Unavailable | OutcomeUnknown):
        return from_server(error)
    return isinstance(error, ConfigMismatch)


def _is_rejection(error: Exception) -> bool:
    """Return whether the server answers, but with an error or with unsafe settings."""
    if isinstance(error, Overloaded):
        return from_server(error)
    return isinstance(error, Refused | ServerError)
