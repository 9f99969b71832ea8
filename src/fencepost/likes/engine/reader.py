"""Answers reads of statuses: from the cache, from SQL for misses, or through the fallback."""

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from time import monotonic
from typing import Any, Final, Protocol
from uuid import UUID

from fencepost import errors
from fencepost._core import sql_limits
from fencepost._core.iterables import batches, grouped
from fencepost._core.outage import with_fallback
from fencepost._core.port import Port
from fencepost._core.text import printable
from fencepost.journal.protocol import TRANSIENT_ERRORS
from fencepost.likes import pending
from fencepost.likes.engine.batching import Accesses
from fencepost.likes.engine.flushing import Flushing
from fencepost.likes.engine.shards import ShardSet
from fencepost.likes.engine.source import SqlReads
from fencepost.likes.engine.waits import WouldBlock
from fencepost.likes.protocol.cached import CacheReader, Item
from fencepost.likes.protocol.layout import LikeStatus, status_of
from fencepost.likes.protocol.load import MAX_LOAD_BATCH, ItemLocked, ItemUnsaved
from fencepost.likes.protocol.pages import PageReader
from fencepost.likes.protocol.rows import RowQuery
from fencepost.observe import LogLimit
from fencepost.wire.retry import from_server

PageStatuses = Sequence[LikeStatus | None]
"""A status per item, or None for an item that does not exist."""
Read = Callable[[list[Item]], Awaitable[tuple[PageStatuses, bool]]]

_MAX_PENDING: Final = 2_000  # Every reader repeats the query, so it must stay cheap.
_LOCK_WAIT = 5.0  # With more pending changes, a reader waits for a lock as long as a flush would.
_FLUSHER_WAIT = 2.0  # After that, a read that has no other way to answer flushes its items.
_LOCK_POLL: Final = 0.1
REFUSAL_PAUSE = 5.0  # The checks that refuse a server take several statements, and can wait.
FAILURES: Final = (*TRANSIENT_ERRORS, errors.ServerError, errors.Refused)
"""The errors of a read whose arguments are valid. ``Refused`` then concerns the setup."""


class StatusReader(Protocol):
    """A ``Reader``, or an object that wraps one."""

    async def status_many[ItemT: (int, str, UUID)](
        self, items: Iterable[ItemT], user: Any, *, charge: bool = True
    ) -> dict[ItemT, LikeStatus]:
        """Return the statuses of the items that exist. With ``charge``, misses can cause loads."""


@dataclass(eq=False, repr=False)
class Reader:
    """Validates the ids of a page, and reads it."""

    _shards: ShardSet
    _cache: CacheReader
    _pages: PageReader
    _fallback: ReadFallback
    _flushing: Flushing
    _accesses: Accesses
    _io: Port
    _served: int = 0
    _hits: int = 0

    def stats(self) -> dict[str, float]:
        """Return the counters of reads."""
        ratio = self._hits / self._served if self._served else 0.0
        return {"pages": self._served, "page_hits": self._hits, "page_hit_ratio": ratio}

    async def status_many[ItemT: (int, str, UUID)](
        self, items: Iterable[ItemT], user: Any, *, charge: bool = True
    ) -> dict[ItemT, LikeStatus]:
        """Return the statuses of the items that exist. With ``charge``, misses can cause loads."""
        io = self._io
        user_key = None if user is None else self._shards.store.user_key(user)
        ids: list[Any] = [*items]
        try:
            located = self._cache.locate(ids)
        except errors.UnknownItem:
            ids = [*filter(self._shards.is_possible, ids)]
            located = self._cache.locate(ids)
        self._accesses.count_reads(located)
        if lapsed := self._flushing.note_call(write=False):
            await lapsed
        started = monotonic()
        statuses: PageStatuses = ()
        is_hit = False
        error: Exception | None = self._fallback.recent_refusal(io)
        if error is None:
            try:
                statuses, is_hit = await self._pages.read(io, located, user_key, charge)
            except FAILURES as failure:
                error = failure
            if error is None or isinstance(error, ItemUnsaved):
                self._flushing.flushers.ensure()  # A killed process may have left changes.
        if error is not None:
            # An unresponsive database does not get a second load_timeout.
            with sql_limits.within(started + self._shards.options.load_timeout - monotonic()):
                statuses = await self._fall_back(located, user_key, charge, error)
        if located:
            self._served += 1
            self._hits += is_hit
        pairs: Iterable[tuple[Any, Any]] = zip(ids, statuses, strict=True)
        return dict(compress(pairs, statuses))

    async def _fall_back(
        self, items: list[Item], user: str | None, charge: bool, error: Exception
    ) -> PageStatuses:
        """Answer after a failed read. An unsaved item does not keep the cache from serving others."""
        io = self._io
        answers: list[Any] = [None] * len(items)
        missed = [*range(len(items))]
        if isinstance(error, ItemUnsaved):
            with contextlib.suppress(*FAILURES):
                answers, missed = await self._cache.read(io, items, user)
            if not missed:
                return answers
        read = partial(self._pages.read, io, user=user, charge=charge)
        found = await self._fallback.statuses(io, [items[n] for n in missed], user, read, error)
        for n, status in zip(missed, found, strict=True):
            answers[n] = status
        return answers


# -- Answers from SQL when the cache has none. They are never cached.
#
# An uncached item is read from SQL only after its pending changes are flushed. That flush can fail, or wait for a lock
# that the reader's own transaction holds. The reader then applies the journal to a snapshot of SQL, so
# its answer still includes every acknowledged change. A process that has only read does so instead of
# the flush.
#
# With ``on_down="load"``, a reader that cannot use Redis, for any reason, uses the snapshot alone.
# So does one that needs a flush, but lacks a hook or a count column of the changes' writer.


class ReadFallback:
    """The fallback of one like cache."""

    def __init__(self, shards: ShardSet, source: SqlReads) -> None:
        self._shards = shards
        self._source = source
        self._loads = shards.options.on_down == "load"
        self._log = LogLimit(interval=60.0)
        self._refusal: errors.Refused | None = None
        self._refused_until = 0.0

    def recent_refusal(self, io: Port) -> errors.Refused | None:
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
        if self._loads and isinstance(error, errors.Refused) and error is not self._refusal:
            self._refusal = error
            self._refused_until = io.now() + REFUSAL_PAUSE
        if (found := await self._recover(io, items, user, read, error)) is not None:
            return found
        if isinstance(error, errors.ConfigMismatch):  # It concerns all nodes.
            return await self._from_sql([item.key for item in items], user, {})
        # Each node of a cluster is read separately, so that its failure affects only its own items.
        groups = grouped((self._shards.server_of(item.shard), item) for item in items)
        statuses: dict[str, LikeStatus | None] = {}
        for group in groups.values():
            keys = [item.key for item in group]
            try:
                found = None if len(groups) == 1 else (await read(group))[0]
            except FAILURES as failure:
                found = await self._recover(io, group, user, read, failure)
            statuses.update(zip(keys, found or await self._from_sql(keys, user, {}), strict=True))
        return [statuses[item.key] for item in items]

    def on_own_connection[T](
        self, io: Port, items: Sequence[Any], read_rows: Callable[[], T], error: Exception
    ) -> T:
        """Answer a page that must not fail, whatever ``on_down`` is, without the pending changes.

        ``read_rows`` uses the caller's connection, because ``error`` may concern those of the store.
        """
        for item in items:  # An invalid id raises, because it is the caller's error.
            self._shards.is_possible(item)
        if self._log.due(io.now(), type(error)):
            message = "attach() is reading SQL without the pending changes: %s"
            self._shards.warn(message, printable(error))
        return read_rows()

    async def journal[T](self, io: Port, read: Callable[[], Awaitable[T]]) -> T | None:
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
            if isinstance(error, errors.ClientClosed | WouldBlock):
                raise error
            if isinstance(error, errors.Refused | errors.ServerError) and not self._loads:
                raise error
            # The first error names the cause.
            with contextlib.suppress(*TRANSIENT_ERRORS):
                # A change that leaves the journal after this read is in the snapshot.
                journals = await self.journal(
                    io, partial(self.read_journals, io, keys, _MAX_PENDING)
                )
                if journals is None:
                    return None
                if self._can_help(keys, journals, error):
                    if _is_rejection(error):
                        self._warn(io, "and the journal", error)
                    return await self._from_sql(keys, user, journals)
            if self._loads and _is_rejection(error):
                break
            if not isinstance(error, ItemLocked | ItemUnsaved):
                raise error
            # One slow statement can outlast both times, and the read must still try its own flush.
            if io.now() >= deadline and (has_flushed or isinstance(error, ItemLocked)):
                raise error
            await io.sleep(_LOCK_POLL)
            try:
                if isinstance(error, ItemUnsaved):
                    is_due = io.now() >= flush_at
                    missing = await self._source.missing_effects(items)
                    if missing and (is_due or not await self._has_writers()):
                        error = _declined(missing)
                        break
                    if is_due:
                        has_flushed = True
                        await self._source.flush_uncached(items)
                return (await read(items))[0]
            except FAILURES as failure:
                error = failure
        if not self._loads:
            raise error
        self._warn(io, "without the pending changes", error)
        return None

    async def _has_writers(self) -> bool:
        writers = self._shards.role.writers
        return writers is not None and await writers.exist()

    async def _unless_down[T](self, io: Port, read: Callable[[], Awaitable[T]]) -> T | None:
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
            cause = "" if isinstance(error, ItemUnsaved) else "the server cannot be used: "
            self._shards.warn("reading SQL %s; %s%s", how, cause, printable(error))

    def _can_help(self, items: Sequence[str], journals: pending.Journals, error: Exception) -> bool:
        """Return whether a snapshot and the journal can do better than the load that failed."""
        if journals and not self._shards.adapter.has_snapshot_many:
            return False  # A flush between separate transactions would be counted twice.
        if isinstance(error, ItemUnsaved) and self._may_be_superseded(journals):
            return False
        # Opening a shard writes to SQL too. Without any write, the snapshot itself has failed.
        closed = any(
            self._shards.of(item).shard_id.shard in self._shards.unopened for item in items
        )
        is_overloaded = isinstance(error, errors.Overloaded)
        return bool(journals) or closed or is_overloaded or _is_rejection(error)

    def _may_be_superseded(self, journals: pending.Journals) -> bool:
        """Return whether a change dates from an earlier epoch, as after a restart from a snapshot.

        SQL may then have a later one. Only a flush compares their versions.
        """
        epochs = {(item, epoch) for item in journals for _, (epoch, _) in journals[item].values()}
        known = ((self._shards.of(item).known, epoch) for item, epoch in epochs)
        return any(current is None or epoch < int(current.epoch) for current, epoch in known)

    async def read_journals(self, io: Port, items: Sequence[str], limit: float) -> pending.Journals:
        """Return the journals that exist, or raise ``Overloaded`` if they exceed ``limit`` changes."""
        await self._shards.check_format(io, items)
        sizes = await pending.sizes(io, self._shards.journal, items)
        if sum(sizes.values()) > limit:
            raise errors.Overloaded(
                "too many changes are pending to read these items without the cache"
            )
        journals = await pending.read_journals(io, self._shards.journal, filter(sizes.get, sizes))
        return {item: journal for item, journal in journals.items() if journal}

    async def _from_sql(
        self, items: Sequence[str], user: str | None, journals: pending.Journals
    ) -> PageStatuses:
        found: dict[str, LikeStatus] = {}
        viewers = [] if user is None else [user]
        for batch in batches(dict.fromkeys(items), MAX_LOAD_BATCH):
            shards = {item: self._shards.of(item) for item in batch}
            pairs = {(item, each) for item in batch for each in (*viewers, *journals.get(item, ()))}
            rows = await self._source.rows(RowQuery(shards, set(batch), pairs))
            for item in batch:
                if (count := rows.counts[item]) is not None:
                    changes = {(item, u): entry[0] for u, entry in journals.get(item, {}).items()}
                    own: Any = item, user
                    state = pending.after(changes.get(own), rows.states.get(own))
                    found[item] = status_of(state, pending.count_after(count, changes, rows.states))
        return [*map(found.get, items)]


def _declined(missing: str) -> ItemUnsaved:
    return ItemUnsaved(
        "these items cannot be read exactly until their pending changes are saved, and this store "
        f"lacks what their writer had: {missing}; call drain() with the site's own store"
    )


def _hides_journal(error: Exception) -> bool:
    """Return whether the journal is out of reach, or may belong to another database."""
    if isinstance(error, errors.ClientClosed):
        return False
    if isinstance(error, errors.Unavailable | errors.OutcomeUnknown):
        return from_server(error)
    return isinstance(error, errors.ConfigMismatch)


def _is_rejection(error: Exception) -> bool:
    """Return whether the server answers, but with an error or with unsafe settings."""
    if isinstance(error, errors.Overloaded):
        return from_server(error)
    return isinstance(error, errors.Refused | errors.ServerError)
