"""Runs the background load of an item inside one actor, so that a schedule can order its steps."""

from __future__ import annotations

from fencepost._core.keys import field_of
from fencepost._core.port import Port
from fencepost._core.script import OtherServer
from fencepost.journal.protocol import ShardEpoch, open_shard, retries_exhausted
from fencepost.likes.protocol import state
from fencepost.likes.protocol.load import load_many
from fencepost.likes.protocol.rows import read_rows_and_likers
from fencepost.likes.protocol.shard import LoadRequest, LoadResult, Shard, unknown_item
from fencepost.likes.scripts import DELETED, PACKED_SUFFIX


async def load_with_likers(io: Port, request: LoadRequest) -> LoadResult:
    """Try once to load an item with its likers. This can serve as ``Shard.shared_load``."""
    return (await load_many(io, [request], read_rows_and_likers))[0]


async def read_through(
    io: Port, shard: Shard, known: ShardEpoch | None, item: str, user: str | None
) -> tuple[state.LikeStatus, ShardEpoch]:
    """Load an item until the cache has the user's status. Return that and the shard's epoch."""
    for _ in range(shard.options.rounds):
        if known is None:
            known = await open_shard(io, shard)
            continue
        try:
            fields = await io.run(state.peek(shard, known, item, user))
            cached = state.read_header(fields, known)
            if (
                user is not None
                and type(cached) is int
                and fields[0] == known.epoch + PACKED_SUFFIX
            ):
                header, readers = [shard.keys.header(item)], [[field_of(user)]]
                call = state.read_call(shard, header, [known.epoch], readers, known.server)
                cached = state.read_answer((await io.run(call))[0])
        except OtherServer:
            known = None
            continue
        if isinstance(cached, state.LikeStatus):
            return cached, known
        if cached == DELETED:
            raise unknown_item(item)
        result = await load_with_likers(io, LoadRequest(shard, known, item, user))
        if isinstance(result, Exception):
            raise result
        known = result
    raise retries_exhausted(shard, "a status read")
