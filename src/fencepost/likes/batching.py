"""Merges concurrent likes of one item, and concurrent pages, once per event-loop iteration.

The scripts process them in order, so each caller gets the reply that it would have got alone.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from itertools import islice
from typing import Any

from fencepost._core.port import Port
from fencepost._core.script import Script
from fencepost._core.tick_batch import TickBatcher
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes.protocol.bulk import ItemRead, send_reads
from fencepost.likes.protocol.shard import Shard
from fencepost.likes.protocol.state import send_change, send_changes
from fencepost.likes.scripts import SetReply

_Key = tuple[str, str, str]
_Page = tuple[Port, Script[list[bytes]], Sequence[ItemRead]]
_Arguments = tuple[Port, Shard, ShardEpoch, str, str, str]


class LikeBatcher(TickBatcher[_Key, _Arguments, SetReply]):
    """Batches the changes that have the same item, epoch and server."""

    def put(
        self, io: Port, shard: Shard, known: ShardEpoch, item: str, user_field: str, want: str
    ) -> Awaitable[SetReply]:
        """Send a change as ``send_change`` does, but in a batch if possible."""
        key = (item, known.epoch, known.server)
        return self.submit(key, (io, shard, known, item, user_field, want))

    def send_one(self, key: _Key, request: _Arguments) -> Awaitable[SetReply]:
        return send_change(*request)

    def send_batch(self, key: _Key, batch: Sequence[_Arguments]) -> Awaitable[Sequence[SetReply]]:
        io, shard, known, item, _, _ = batch[0]
        changes = [(user_field, want) for *_, user_field, want in batch]
        return send_changes(io, shard, known, item, changes)


class PageBatcher(TickBatcher[None, _Page, list[Any]]):
    """Lets concurrent pages share their request to each shard of a cluster."""

    async def put(
        self, io: Port, read: Script[list[bytes]], reads: Sequence[ItemRead]
    ) -> list[Any]:
        """Read items as ``send_reads`` does, but in a batch if possible."""
        return await self.submit(None, (io, read, reads))

    def send_one(self, key: None, request: _Page) -> Awaitable[list[Any]]:
        return send_reads(*request)

    async def send_batch(self, key: None, batch: Sequence[_Page]) -> list[list[Any]]:
        io, read, _ = batch[0]
        words = iter(await send_reads(io, read, [item for *_, page in batch for item in page]))
        return [[*islice(words, len(page))] for *_, page in batch]
