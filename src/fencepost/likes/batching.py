"""Merges concurrent likes of one item, and concurrent pages, once per event-loop iteration.

The scripts process them in order, so each caller gets the reply that it would have got alone.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Final

from fencepost._core.port import Port
from fencepost._core.tick_batch import TickBatcher
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes.protocol.pages import Page, PageReader, Route, Values
from fencepost.likes.protocol.shard import Shard
from fencepost.likes.protocol.state import send_change, send_changes
from fencepost.likes.scripts import SetReply

_Key = tuple[str, str, str]
_MAX_MERGED_PAGE: Final = 100  # Bounds the duration of a merged call.
_Arguments = tuple[Port, Shard, ShardEpoch, str, str, str]


class LikeBatcher(TickBatcher[_Key, _Arguments, SetReply]):
    """Batches the changes that have the same item, epoch and server."""

    def put(
        self, io: Port, shard: Shard, known: ShardEpoch, item: str, user: str, want: str
    ) -> Awaitable[SetReply]:
        """Send a change as ``send_change`` does, but in a batch if possible."""
        key = (item, known.epoch, known.server)
        return self.submit(key, (io, shard, known, item, user, want))

    def send_one(self, key: _Key, request: _Arguments) -> Awaitable[SetReply]:
        return send_change(*request)

    def send_batch(self, key: _Key, batch: Sequence[_Arguments]) -> Awaitable[Sequence[SetReply]]:
        io, shard, known, item, _, _ = batch[0]
        changes = [(user, want) for *_, user, want in batch]
        return send_changes(io, shard, known, item, changes)


class PageBatcher(TickBatcher[Route, tuple[Port, Page], Values]):
    """Lets concurrent pages share their requests, where each needs one per shard."""

    def __init__(self, reader: PageReader) -> None:
        super().__init__(max_batch=32)  # The server reads one batch while the next is prepared.
        self._reader = reader

    def put(self, io: Port, route: Route, page: Page) -> Awaitable[Values]:
        """Read a page as ``PageReader.read_split`` does, but in a batch if possible."""
        if len(page.items) > _MAX_MERGED_PAGE:
            return self._reader.read_split(io, route, page)
        return self.submit(route, (io, page))

    def send_one(self, key: Route, request: tuple[Port, Page]) -> Awaitable[Values]:
        return self._reader.read_split(request[0], key, request[1])

    def send_batch(
        self, key: Route, batch: Sequence[tuple[Port, Page]]
    ) -> Awaitable[Sequence[Values]]:
        return self._reader.read_merged(batch[0][0], key, [page for _, page in batch])
