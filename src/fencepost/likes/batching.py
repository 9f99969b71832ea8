"""Likes of one item that come together go together: one script call for all that a tick of the loop brings.

Each gets the answer that it would have got alone, in the order in which they came: see
``TickBatcher`` for who waits for
whom, and ``set_many.lua`` for the order.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import NamedTuple

from fencepost._core.port import Port
from fencepost._core.tick_batch import TickBatcher
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes.protocol.state import Shard, send_change, send_changes
from fencepost.likes.scripts import SetReply


class _Like(NamedTuple):
    """What one caller wants, as ``protocol.send_change`` takes it."""

    io: Port
    shard: Shard
    known: ShardEpoch
    item: str
    who: str
    want: str


class LikeBatcher(TickBatcher[tuple[str, str, str], _Like, SetReply]):
    """What the callers of one like cache want, by item, and by the shard's epoch and server as they know them."""

    def put(
        self, io: Port, shard: Shard, known: ShardEpoch, item: str, who: str, want: str
    ) -> Awaitable[SetReply]:
        """See ``protocol.SendChange``."""
        place = (item, known.epoch, known.server)
        return self.ask(place, _Like(io, shard, known, item, who, want))

    def alone(self, of: tuple[str, str, str], one: _Like) -> Awaitable[SetReply]:
        return send_change(*one)

    def together(
        self, of: tuple[str, str, str], batch: Sequence[_Like]
    ) -> Awaitable[Sequence[SetReply]]:
        io, shard, known, item, *_ = batch[0]
        return send_changes(io, shard, known, item, [(one.who, one.want) for one in batch])
