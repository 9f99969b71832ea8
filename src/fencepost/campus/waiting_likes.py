"""Keeps likes readable while the database rejects their changes.

The like cache loads an activity only after it has saved that activity's pending changes, and a restart
empties the cache. One waiting like would then hide the likes of a whole page until the repair. This
module applies the journal to a snapshot of SQL instead, and caches nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from sqlalchemy.exc import SQLAlchemyError

from fencepost._core import commands
from fencepost._core.keys import like_shard, shard_number, user_of
from fencepost.campus.connections import open_store
from fencepost.errors import FencepostError
from fencepost.journal.protocol import ShardId
from fencepost.journal.stalls import Stall, read_stalls
from fencepost.likes import LikeStatus
from fencepost.likes.scripts import read_version
from fencepost.likes.store import SnapshotRequest

if TYPE_CHECKING:
    from sqlalchemy import Engine

    from fencepost._core.port import Port
    from fencepost.likes import AsyncLikes

_TIMEOUT = 2.0
_MAX_ROWS: Final = 2000  # Every request repeats the read, so it must stay cheap.
_ANY_SHARD: Final = ShardId("", 0, 1)  # It only selects the epoch, which is not needed here.


async def read_stall(io: Port, likes: AsyncLikes) -> Stall | None:
    """Return the most serious reason why likes are not reaching SQL."""
    shards = [like_shard(likes.namespace, likes.name, n) for n in range(likes.options.shards)]
    stalls = filter(None, await read_stalls(io, shards))
    return min(stalls, key=lambda stall: stall.rejected, default=None)


async def read_statuses(
    io: Port, likes: AsyncLikes, engine: Engine, ids: Sequence[int], user: str | None
) -> dict[int, LikeStatus] | None:
    """Return the status of each existing activity, or None unless likes wait for a readable database."""
    with contextlib.suppress(FencepostError, SQLAlchemyError, TimeoutError):
        async with asyncio.timeout(_TIMEOUT):
            if await read_stall(io, likes) is not None:
                return await _read(io, likes, engine, ids, user)
    return None


async def _read(
    io: Port, likes: AsyncLikes, engine: Engine, ids: Sequence[int], user: str | None
) -> dict[int, LikeStatus] | None:
    store = open_store(engine)

    def journal_of(key: str) -> str:
        number = shard_number(key, likes.options.shards)
        return like_shard(likes.namespace, likes.name, number).journal(key)

    # Read the journal first. A change that leaves it before the snapshot is then in the snapshot.
    calls = [commands.hgetall(journal_of(store.item_key(item))) for item in ids]
    pending = {
        (item, store.user_id(user_of(field))): read_version(entry)[0]
        for item, journal in zip(ids, await io.all(calls), strict=True)
        for field, entry in journal.items()
    }
    pairs = [*((item, user) for item in ids), *pending]
    if len(pairs) > _MAX_ROWS:
        return None
    requests = [SnapshotRequest(_ANY_SHARD, item, member, 0) for item, member in pairs]
    saved = dict(zip(pairs, await asyncio.to_thread(store.snapshot_many, requests), strict=True))
    counts = {item: count for item in ids if (count := saved[item, user].count) is not None}
    for (item, member), liked in pending.items():
        if item in counts:
            counts[item] += liked - saved[item, member].liked
    own = {item: liked for (item, member), liked in pending.items() if member == user}
    return {
        item: LikeStatus(own.get(item, saved[item, user].liked), max(count, 0))
        for item, count in counts.items()
    }
