"""Merges concurrent likes of one item, and concurrent pages, once per event-loop iteration.

The scripts process them in order, so each caller gets the reply that it would have got alone.
"""

from collections.abc import Awaitable, Iterable, Sequence
from itertools import islice
from typing import Final

from fencepost._context import ClientContext
from fencepost._core import keys
from fencepost._core.port import Port
from fencepost._core.sampling import Sampler
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes.engine.tick_batch import TickBatcher
from fencepost.likes.protocol.cached import Item, PageKeys, Route, Values, read_merged, read_split
from fencepost.likes.protocol.shard import Shard, Shards
from fencepost.likes.protocol.state import WantedStates, send_changes
from fencepost.likes.scripts import SetReply

_Key = tuple[str, str, str]
_MAX_MERGED_PAGE: Final = 100  # Bounds the duration of a merged call.
_Arguments = tuple[Port, Shard, ShardEpoch, str, WantedStates]
_Replies = Sequence[SetReply]


class LikeBatcher(TickBatcher[_Key, _Arguments, _Replies]):
    """Batches the changes that have the same item, epoch and server."""

    def put(
        self, io: Port, shard: Shard, known: ShardEpoch, item: str, changes: WantedStates
    ) -> Awaitable[_Replies]:
        """Do what ``send_changes`` does, but in a batch if possible."""
        return self.submit((item, known.epoch, known.server), (io, shard, known, item, changes))

    def send_one(self, key: _Key, request: _Arguments) -> Awaitable[_Replies]:
        return send_changes(*request)

    async def send_batch(self, key: _Key, batch: Sequence[_Arguments]) -> list[_Replies]:
        merged = [change for request in batch for change in request[-1]]
        replies = iter(await send_changes(*batch[0][:-1], merged))
        return [[*islice(replies, len(request[-1]))] for request in batch]


class PageBatcher(TickBatcher[Route, tuple[Port, PageKeys], Values]):
    """Lets concurrent pages share their requests, where each needs one per shard."""

    def __init__(self, shards: Shards) -> None:
        super().__init__(max_batch=32)  # The server reads one batch while the next is prepared.
        self._shards = shards

    def put(self, io: Port, route: Route, page: PageKeys) -> Awaitable[Values]:
        """Read a page as ``read_split`` does, but in a batch if possible."""
        if len(page.items) > _MAX_MERGED_PAGE:
            return read_split(self._shards, io, route, page)
        return self.submit(route, (io, page))

    def send_one(self, key: Route, request: tuple[Port, PageKeys]) -> Awaitable[Values]:
        return read_split(self._shards, request[0], key, request[1])

    def send_batch(
        self, key: Route, batch: Sequence[tuple[Port, PageKeys]]
    ) -> Awaitable[Sequence[Values]]:
        return read_merged(self._shards, batch[0][0], key, [page for _, page in batch])


# -- Reporting reads and writes to the client's hot-key detection.


class Accesses:
    """The ``Sampled`` side of a like cache. ``merges`` is whether concurrent likes are merged."""

    def __init__(self, client: ClientContext, name: str, *, merges: bool) -> None:
        self._merges = merges
        self._sampler: Sampler | None = client._samplers.add(self, f"likes:{keys.escape(name)}")

    def count_reads(self, items: Iterable[Item]) -> None:
        """Count a page, if sampling is on."""
        if (sampler := self._sampler) is not None:
            for key in {item.key for item in items}:
                sampler.count(key)

    def count_write(self, key: str) -> None:
        """Count a like or an unlike, if sampling is on."""
        if (sampler := self._sampler) is not None:
            sampler.count(key, True)

    def _set_hot_keys(self, calls: dict[str, tuple[int, int]]) -> dict[str, str]:
        """Name the mitigation for each hot item. Merging is always on, so nothing changes."""
        return {item: "merged" for item, (_, writes) in calls.items() if writes and self._merges}
