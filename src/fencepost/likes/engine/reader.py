"""Answers reads of statuses: from the cache, from SQL for misses, or through the fallback."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from functools import partial
from itertools import compress
from time import monotonic
from typing import Any, Protocol, TypeVar
from uuid import UUID

from fencepost._core import sql_limits
from fencepost.errors import UnknownItem
from fencepost.likes.engine.accesses import Accesses
from fencepost.likes.engine.fallback import FAILURES, PageStatuses, ReadFallback
from fencepost.likes.engine.flushing import Flushing
from fencepost.likes.engine.shards import ShardSet
from fencepost.likes.engine.source import SqlReads
from fencepost.likes.engine.waits import Waits
from fencepost.likes.protocol.cached import CacheReader, Item
from fencepost.likes.protocol.load import ItemUnsaved
from fencepost.likes.protocol.pages import PageReader
from fencepost.likes.protocol.state import LikeStatus

ItemT = TypeVar("ItemT", int, str, UUID)


class StatusReader(Protocol):
    """A ``Reader``, or an object that wraps one."""

    async def status_many(
        self, items: Iterable[ItemT], user: Any, *, charge: bool = True
    ) -> dict[ItemT, LikeStatus]:
        """Return the statuses of the items that exist. With ``charge``, misses can cause loads."""


class Reader:
    """Validates the ids of a page, and reads it."""

    def __init__(
        self,
        shards: ShardSet,
        cache: CacheReader,
        source: SqlReads,
        fallback: ReadFallback,
        flushing: Flushing,
        accesses: Accesses,
        waits: Waits,
    ) -> None:
        self._shards = shards
        self._cache = cache
        self._pages = PageReader(shards, cache, source)
        self._fallback = fallback
        self._flushing = flushing
        self._accesses = accesses
        self._io = waits.request_io
        self._served = 0
        self._hits = 0

    def stats(self) -> dict[str, float]:
        """Return the counters of reads."""
        ratio = self._hits / self._served if self._served else 0.0
        return {"pages": self._served, "page_hits": self._hits, "page_hit_ratio": ratio}

    async def status_many(
        self, items: Iterable[ItemT], user: Any, *, charge: bool = True
    ) -> dict[ItemT, LikeStatus]:
        """Return the statuses of the items that exist. With ``charge``, misses can cause loads."""
        io = self._io
        user_key = None if user is None else self._shards.store.user_key(user)
        ids: list[Any] = [*items]
        try:
            located = self._cache.locate(ids)
        except UnknownItem:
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
