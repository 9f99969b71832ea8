"""Loads all likers of a popular item in pieces, and packs them into its header.

A hash field per liker costs about 60 bytes, and a hash with millions of fields blocks the server when
it expires. A packed header spreads its likers over *buckets* instead. A bucket is one field that holds
about 32 ids between spaces. A like still writes the user's own field, which takes precedence over the
bucket. Eviction later moves that state into the bucket.

The rows are read in many transactions while likes and flushes go on. That is safe because:

* A row changes only through the journal, and a user with a pending change has a field.
* Any user whose row changes during the load therefore has a field, until it is evicted.
* The load's token is stored in the header. An eviction removes it, and so does losing the header.
* Each piece must follow the previous one, and the buckets are used only after the last piece.

A packed header has these fields:

* ``#e`` is the epoch followed by ``p``. Releases before 0.3 take that for an old epoch and reload the
  item, so they never change a header whose buckets they would not maintain.
* ``#full`` is the token and the number of stored buckets, and finally ``packed`` and that number.
* ``#0``, ``#1`` and so on are the buckets, and ``#buckets`` is their number.
* ``#room`` is the number of bytes by which the buckets may grow.
* ``#extra`` is the number of fields that do not count towards ``pairs_max``.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.keys import field_of
from fencepost._core.port import Port
from fencepost.errors import Refused
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes import scripts as s
from fencepost.likes.protocol.shard import Shard
from fencepost.likes.store import Id, LikeStore, batch_method

Reserve = Callable[[int], Awaitable[bool]]
"""Reserves a number of bytes for the item. Returns False if the load must stop."""


class Sizes:
    """The sizes of a load's steps. The explorer uses smaller ones."""

    page = 10_000  # Rows per query, at least.
    bucket = 32  # Likers per bucket, on average.
    piece = 128 * 1024  # Bytes per script call.


_MAX_PAGES: Final = 100  # Without an index on (item, user), each query sorts all the item's rows.
_MAX_BUCKETS_PER_PIECE: Final = 500
_SLICE: Final = 2_000  # Ids that are processed before the process's other work gets a turn.
_PAUSE: Final = 0.0001


def scanner(store: LikeStore) -> Callable[..., Any] | None:
    """Return the store's ``scan_likers``, or None if it has none that agrees with its snapshots."""
    return batch_method(store, "snapshot", "scan_likers")


def is_complete(full: str | None) -> bool:
    """Return whether the ``#full`` field of a packed header says that all buckets are loaded."""
    return full is not None and full.startswith("packed ")


def memory_for(id_bytes: int) -> int:
    """Return the memory that covers ids of this size, their growth by half, and the overhead."""
    return 2 * id_bytes + 256


async def pack(
    io: Port,
    shard: Shard,
    known: ShardEpoch,
    item: str,
    count: int,
    reserve: Reserve,
    sizes: type[Sizes] = Sizes,
) -> bool:
    """Try once to make the header of an item with about ``count`` likers complete."""
    header, token = shard.keys.header(item), io.token()
    allowance = shard.options.pairs_max + count // 10
    reply = await io.run(
        shard.scripts.pack_begin((header,), (known.epoch, token, allowance), known.server)
    )
    if not isinstance(reply, s.Packing):
        return isinstance(reply, s.Complete)

    async def may_continue(id_bytes: int) -> bool:
        marker = await io.run(commands.read("HGET", header, s.FULL))
        return bool(marker == f"{token} 0".encode()) and await reserve(memory_for(id_bytes))

    slices = await read_likers(io, shard.store, item, count, may_continue, sizes)
    if slices is None:
        return False
    id_bytes = sum(map(len, slices))
    if not await reserve(memory_for(id_bytes)):
        return False
    likers = sum(ids.count(b" ") for ids in slices)
    buckets = await _spread(io, slices, max(reply.buckets, -(-likers // sizes.bucket), 1))
    step = max(1, min(_MAX_BUCKETS_PER_PIECE, sizes.piece * len(buckets) // (id_bytes + 1)))
    for first in range(0, len(buckets), step):
        piece = [bucket.decode() for bucket in buckets[first : first + step]]
        arguments = (token, first, len(buckets), allowance, id_bytes // 2)
        reply = await io.run(shard.scripts.pack((header,), (*arguments, *piece), known.server))
        if not isinstance(reply, s.Packing):
            break
    return isinstance(reply, s.Complete)


async def read_likers(
    io: Port,
    store: LikeStore,
    item: str,
    count: int,
    may_continue: Reserve | None = None,
    sizes: type[Sizes] = Sizes,
) -> list[bytes] | None:
    """Read an item's likers as slices of ids, in which a space follows each id.

    ``may_continue`` receives the expected size of all ids between queries. The result is None if it
    returns False, or if the store cannot scan.
    """
    scan, item_id = scanner(store), store.item_id(item)
    limit = max(sizes.page, count // _MAX_PAGES)
    slices: list[bytes] = []
    after, rows = None, 0
    while scan is not None:
        page = await io.call(scan, item_id, limit, after)
        for start in range(0, len(page), _SLICE):
            if start:
                await io.sleep(_PAUSE)
            slices.append(_join(store, page[start : start + _SLICE]))
        if len(page) < limit:
            return slices
        after, rows = page[-1], rows + limit
        expected = sum(map(len, slices)) * max(rows, count) // rows
        if may_continue is not None and not await may_continue(expected):
            break
    return None


def _join(store: LikeStore, users: Sequence[Id]) -> bytes:
    try:
        keys = [*map(store.user_key, users)]
    except Refused:  # No caller can ask about an invalid id, so its row can be left out.
        keys = []
        for user in users:
            with contextlib.suppress(Refused):
                keys.append(store.user_key(user))
    joined = " ".join([*keys, ""]).encode()
    if len(joined.split()) != len(keys) or joined.count(b" ") != len(keys):
        raise Refused("user_key() must escape white space, as fencepost._core.keys.bounded does")
    return joined


async def _spread(io: Port, slices: Sequence[bytes], count: int) -> list[bytearray]:
    """Put each id into the bucket that ``bucket_of`` in _packed.lua selects."""
    buckets = [bytearray(b" ") for _ in range(count)]
    prefix, sha1, from_bytes = field_of("").encode(), hashlib.sha1, int.from_bytes
    for ids in slices:
        users = ids.split()
        for user in users:
            digest = sha1(prefix + user, usedforsecurity=False).digest()
            buckets[(from_bytes(digest[:4]) >> 4) % count] += user + b" "
        if len(users) > _SLICE // 2:
            await io.sleep(_PAUSE)
    return buckets


async def suspects(io: Port, shard: Shard, item: str, count: int) -> list[str]:
    """Return the fields of the users for whom a packed header and the rows seem to disagree.

    The two are read in pieces, so the result includes users who changed meanwhile.
    """
    header, cursor, complete = shard.keys.header(item), b"0", False
    packed: set[bytes] = set()
    states: dict[bytes, bool] = {}
    while True:
        cursor, flat = await io.run(commands.read("HSCAN", header, cursor, "COUNT", 200))
        for name, value in zip(flat[::2], flat[1::2], strict=True):
            if not name.startswith(b"#"):
                states[name[1:]] = value == b"1"
            elif name[1:].isdigit():
                packed.update(value.split())
            elif name == s.FULL.encode():
                complete = is_complete(value.decode())
        if int(cursor) == 0:
            break
    differing = packed - states.keys() if complete else set()
    differing.update(user for user, liked in states.items() if liked)
    slices = await read_likers(io, shard.store, item, count)
    if slices is None:
        differing.update(states)
    for ids in slices or ():
        users = ids.split()
        differing.symmetric_difference_update(users if complete else states.keys() & users)
        if len(users) > _SLICE // 2:
            await io.sleep(_PAUSE)
    return sorted(field_of(user.decode()) for user in differing)
