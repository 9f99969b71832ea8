"""Likes of one item that come together go together: one script call for all that a tick of the loop brings.

Each gets the answer that it would have got alone, in the order in which they came: see
``TickBatcher`` for who waits for
whom, and ``set_many.lua`` for the order.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Final, NamedTuple

from fencepost._core.port import Port
from fencepost._core.tick_batch import TickBatcher
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes.protocol.state import Shard, put_alone, put_together
from fencepost.likes.scripts import SetAnswer

MOST: Final = 256
"""Likes a call: the server does nothing else meanwhile."""


class _Like(NamedTuple):
    """What one caller wants, as ``protocol.put_alone`` takes it."""

    io: Port
    shard: Shard
    known: ShardEpoch
    item: str
    who: str
    want: str


class Together(TickBatcher[tuple[str, str, str], _Like, SetAnswer]):
    """What the callers of one like cache want, by item, and by the shard's epoch and server as they know them."""

    def put(
        self, io: Port, shard: Shard, known: ShardEpoch, item: str, who: str, want: str
    ) -> Awaitable[SetAnswer]:
        """See ``protocol.Put``."""
        place = (item, known.epoch, known.server)
        return self.ask(place, _Like(io, shard, known, item, who, want))

    def alone(self, of: tuple[str, str, str], one: _Like) -> Awaitable[SetAnswer]:
        return put_alone(*one)

    def together(
        self, of: tuple[str, str, str], batch: Sequence[_Like]
    ) -> Awaitable[Sequence[SetAnswer]]:
        io, shard, known, item, *_ = batch[0]
        return put_together(io, shard, known, item, [(one.who, one.want) for one in batch])
