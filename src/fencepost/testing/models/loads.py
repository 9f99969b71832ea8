"""Runs the background load of an item inside one actor, so that a schedule can order its steps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost.journal.protocol import retries_exhausted
from fencepost.journal.scripts import Closed
from fencepost.likes.protocol.layout import LikeStatus, interpret, parse_head, viewer_of
from fencepost.likes.protocol.load import load
from fencepost.likes.protocol.load_buckets import SIZES, Sizes, load_likers
from fencepost.likes.protocol.shard import LoadRequest, Shard, unknown_item
from fencepost.likes.scripts import Dirty, Moved, Watching


async def _unlimited(sizes: Mapping[str, int]) -> Sequence[str]:
    return ()


async def load_with_likers(io: Port, request: LoadRequest, sizes: Sizes = SIZES) -> None:
    """Try once to load an item with its likers."""
    (loaded,) = await load_likers(io, [request], _unlimited, take_over=True, sizes=sizes)
    match loaded.reply:
        case Exception():
            raise loaded.reply
        case Closed():
            request.shard.forget(request.known)
        case Dirty():
            await load(io, request)  # This flushes the item.
        case Watching() if loaded.count is None:
            raise unknown_item(request.item)


async def read_through(
    io: Port,
    shard: Shard,
    item: str,
    user: str | None,
    sizes: Sizes = SIZES,
) -> LikeStatus:
    """Load an item until the cache has the user's status, and return that."""
    viewer, mask = None if user is None else viewer_of(user), 0
    for _ in range(shard.options.rounds):
        if (known := await shard.try_open(io)) is None:
            continue
        keys = shard.keys.head(item), shard.keys.bucket(item, viewer.hash & mask if viewer else 0)
        try:
            head, bucket = await io.run(commands.mget(keys, known.server))
        except OtherServer:
            shard.forget(known)
            continue
        cached = interpret(parse_head(head or b""), bucket, known.epoch, mask, viewer)
        if isinstance(cached, LikeStatus):
            return cached
        if isinstance(cached, Moved):
            mask = cached.mask
        else:
            await load_with_likers(io, LoadRequest(shard, known, item, None), sizes)
    raise retries_exhausted(shard, "a status read")
