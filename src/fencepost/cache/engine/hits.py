"""Read the hits of a cached function's ``many()`` in one round trip.

Unlike the keys of ``get_many``, each call has its own tags and its own second slot. Nothing is loaded
here. A call that is no fresh hit is left to ``get()``, which also reports any failure of the server.
"""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fencepost.cache.arguments import DEFAULT_READ, ReadOptions
from fencepost.cache.engine.reads import Reads
from fencepost.cache.engine.waiting import pending
from fencepost.cache.protocol.context import SERVER_FAILURES, raise_errors
from fencepost.cache.protocol.lease import current_load
from fencepost.cache.protocol.lookup import FRESH, CachedHeader, Lookup, evaluate

Read = tuple[str, ReadOptions]
"""The key and the options of one call."""


@dataclass(slots=True)
class _Batch:
    """What one ``many()`` has requested since the local time ``sent``, by key or by tag."""

    sent: float
    headers: dict[str, CachedHeader] = field(default_factory=dict)
    reservations: dict[str, object] = field(default_factory=dict)
    replies: dict[str, Any] = field(default_factory=dict)
    versions: dict[str, Any] = field(default_factory=dict)


class Hits[T](Reads[T]):
    """Reads of many calls. The steps add values to ``hits``, by the position of their call."""

    async def _read_hits(self, reads: Sequence[Read]) -> dict[int, Any]:
        """Return the value of each read that is a fresh hit. It is None for a negative entry."""
        hits: dict[int, Any] = {}
        wanted = self._take_near_hits(reads, hits)
        batch = _Batch(self._io.now())
        with contextlib.suppress(*SERVER_FAILURES), self._with_fallback():
            while wanted:  # The second pass is for second slots, which usually came with the first.
                await self._request(wanted, batch)
                wanted = await self._take_hits(wanted, batch, hits)
        return hits

    def _take_near_hits(self, reads: Sequence[Read], hits: dict[int, Any]) -> dict[int, Read]:
        """Return the reads that the server may answer."""
        wanted = {}
        for position, (key, read) in enumerate(reads):
            if read.bypass or (pending and self._after_own_changes((key,), read).outdated):
                continue
            entry = self._near_entry(key, read)
            if entry is not None and (value := entry.value(self._codec)) is not None:
                hits[position] = value
            else:
                wanted[position] = key, read
        return wanted

    async def _request(self, wanted: Mapping[int, Read], batch: _Batch) -> None:
        """Read the entries, the likely second slots and the tags that the batch does not have yet."""
        local = self._local
        headers: dict[str, CachedHeader] = {}
        tags: set[str] = set()
        for key, read in wanted.values():
            if key not in batch.headers:
                header = headers.setdefault(key, local.header(key))
                if header.snapshot.inputs != read.inputs and self._expects_slot(header, read):
                    headers[read.slot_key(key)] = local.header(read.slot_key(key))
                tags.update(read.tags, header.snapshot.tag_versions or ())
        if self._health.failing:
            headers = {key: headers[key] for key in headers if not self._blocked(key)}
        if not headers:
            return
        if current_load() is not None:
            await self._before_nested_read(headers, DEFAULT_READ)
        if local.near is not None and not tags:
            batch.reservations |= {key: local.near.reserve(key) for key in headers}
        tags -= batch.versions.keys()
        calls = [*[header.call for header in headers.values()], *local.tag_calls(tags)]
        replies = await self._io.all(calls, True)
        batch.versions.update(zip(tags, raise_errors(replies[len(headers) :]), strict=True))
        batch.replies.update(zip(headers, replies, strict=False))
        batch.headers |= headers

    async def _take_hits(
        self, wanted: Mapping[int, Read], batch: _Batch, hits: dict[int, Any]
    ) -> dict[int, Read]:
        """Decode a value for each hit, and return the reads that continue in their second slots."""
        now_ms, sent = self._io.server_ms(), batch.sent
        seconds = {}
        for position, (key, read) in wanted.items():
            if type(raw := batch.replies.get(key)) is not bytes:
                continue
            header, reservation = batch.headers[key], batch.reservations.get(key)
            versions = {tag: batch.versions[tag] for tag in read.tags} if read.tags else None
            value = self._fast_hit(header, key, raw, now_ms, reservation, sent, versions, read)
            if value is not None:
                hits[position] = value
            elif second := self._fast_second_slot(header, key, raw, now_ms, versions, read):
                seconds[position] = second
            else:
                found = await self._classify(key, read, batch)
                if found.state is FRESH and (result := found.result()):
                    self._remember(found, reservation)
                    if not (pending and self._is_outdated(key, result)):
                        self._count_served(found, result)
                        hits[position] = result.value
                elif token := _slots_token(found):
                    seconds[position] = read.second_slot(key, token)
        return seconds

    async def _classify(self, key: str, read: ReadOptions, batch: _Batch) -> Lookup:
        """Classify an entry that the fast path cannot, such as one with tags from its loader."""
        tags = (*read.tags, *(batch.headers[key].snapshot.tag_versions or ()))
        versions = {tag: batch.versions[tag] for tag in tags if tag in batch.versions}
        replies = {key: batch.replies[key]}
        return (await evaluate(self._io, self._context, replies, read, batch.sent, versions))[key]


def _slots_token(found: Lookup) -> str:
    """Return the token of another call's entry, unless a second slot needs more checks than that."""
    if found.stored is None or not found.is_taken or found.is_blocked:
        return ""
    return found.stored.token if found.stored.revision is None else ""
