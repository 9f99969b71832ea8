"""Like and unlike an item, and parse what is cached about it.

Each item has two Redis hashes. The *header* caches the count and the known user states. The
*journal* holds each user's latest change until it is in SQL. The protocol is safe because:

* One script updates the user's state, the count and the journal atomically.
* An item without likes has a header with a count of 0, so it is never mistaken for a miss.
* A user who is absent from the header is looked up in SQL, unless the header is marked as complete.
  Background loads make headers complete, and ``misses.py`` answers reads until then.
* A header with pending changes has no TTL. If it is lost anyway, the journal is flushed before the
  item is loaded, so a load cannot bring back a like that was removed.
* A load never overwrites a cached state, and a flush revokes the tokens of loads in progress.
* An entry leaves the journal only after COMMIT, and only if its version is unchanged.
* SQL rejects a flush with an older fencing token or epoch. See ``fencepost.journal.protocol``.

A change is lost if the server loses it before it is flushed. Rows written directly in SQL become
visible when the item is next loaded.

Each function takes ``known``, the caller's last known epoch of the shard or None, and returns the
updated value. Keeping all state in local variables lets the explorer run this code.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import chain

from msgspec.json import encode

from fencepost._core import commands
from fencepost._core.keys import field_of
from fencepost._core.port import Port
from fencepost._core.script import Call, OtherServer
from fencepost.journal.protocol import ShardEpoch, dirty_items, open_shard, retries_exhausted
from fencepost.journal.scripts import Closed
from fencepost.likes import scripts as s
from fencepost.likes.options import milliseconds
from fencepost.likes.protocol.flush import FlushReport, flush_batch, flush_due, flush_items
from fencepost.likes.protocol.load import load
from fencepost.likes.protocol.shard import LoadRequest, Shard

__all__ = [
    "FlushReport",
    "LikeResult",
    "LikeStatus",
    "Shard",
    "ShardEpoch",
    "dirty_items",
    "flush_batch",
    "flush_due",
    "flush_items",
    "open_shard",
    "set_like",
]

SendChange = Callable[[Port, Shard, ShardEpoch, str, str, str], Awaitable[s.SetReply]]
"""``send_change``, or a replacement that batches concurrent changes."""


@dataclass(slots=True, unsafe_hash=True)  # Created per like. A frozen class is three times slower.
class LikeResult:
    """The state of an item just after a like or an unlike.

    Attributes:
        liked: Whether the user now likes the item.
        count: The item's like count, including this change.
        changed: False if the user was already in this state.
        version: The user's journal entry. It is empty if nothing is pending for the user.
    """

    liked: bool
    count: int
    changed: bool
    version: str = field(default="", compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class LikeStatus:
    """An item's like count and whether a user likes it. ``liked`` is False without a user."""

    liked: bool
    count: int


Cached = LikeStatus | int | str | None
"""What a header holds: a status, only the count, the kind of a tombstone, or None on a miss."""


def wanted_state(liked: bool, *, reads_row: bool = False) -> str:
    """Return the ``want`` argument of set.lua.

    A caller that ``reads_row`` afterwards needs no journal entry for a call that changes nothing.
    """
    return ("1" if liked else "0") + "?" * reads_row


def set_call(
    shard: Shard, known: ShardEpoch, item: str, user_field: str, want: str
) -> Call[s.SetReply]:
    """Return the call that sets a user's state to ``want``."""
    keys, delay_ms = shard.keys, milliseconds(shard.options.flush_delay)
    return shard.scripts.set(
        (keys.epoch_record, keys.header(item), keys.journal(item), keys.due, keys.since),
        (known.epoch, item, user_field, want, delay_ms),
        known.server,
    )


def set_many_call(
    shard: Shard, known: ShardEpoch, item: str, changes: Sequence[tuple[str, str]]
) -> Call[list[s.SetReply]]:
    """Return the call that applies changes to one item in order. One reply may cover them all."""
    keys, delay_ms = shard.keys, milliseconds(shard.options.flush_delay)
    return shard.scripts.set_many(
        (keys.epoch_record, keys.header(item), keys.journal(item), keys.due, keys.since),
        (known.epoch, item, delay_ms, *chain.from_iterable(changes)),
        known.server,
    )


def send_change(
    io: Port, shard: Shard, known: ShardEpoch, item: str, user_field: str, want: str
) -> Awaitable[s.SetReply]:
    """Send one change in a request of its own."""
    return io.run(set_call(shard, known, item, user_field, want))


async def send_changes(
    io: Port, shard: Shard, known: ShardEpoch, item: str, changes: Sequence[tuple[str, str]]
) -> list[s.SetReply]:
    """Send several changes to one item in one request. Return a reply per change."""
    replies = await io.run(set_many_call(shard, known, item, changes))
    return replies if len(replies) == len(changes) else replies * len(changes)


async def set_like(
    io: Port,
    shard: Shard,
    known: ShardEpoch | None,
    item: str,
    user: str,
    liked: bool,
    send: SendChange = send_change,
    *,
    reads_row: bool = False,
) -> tuple[LikeResult, ShardEpoch]:
    """Like or unlike an item, loading it first if necessary. The call is idempotent.

    Raises:
        UnknownItem: The item does not exist.
        OutcomeUnknown: The reply was lost. It is safe to call again.
        Overloaded: Every attempt conflicted with a flush or a new epoch.
    """
    user_field, want = field_of(user), wanted_state(liked, reads_row=reads_row)
    for _ in range(shard.options.rounds):
        if known is None:
            known = await open_shard(io, shard)
            continue
        try:
            reply = await send(io, shard, known, item, user_field, want)
        except OtherServer:
            known = None
            continue
        if isinstance(reply, s.Done):
            return LikeResult(liked, reply.count, True, reply.version), known
        if isinstance(reply, s.Same):
            return LikeResult(liked, reply.count, False, reply.version), known
        request = LoadRequest(shard, known, item, user)
        known = None if isinstance(reply, Closed) else await load(io, request)
    raise retries_exhausted(shard, "a like")


def read_call(
    shard: Shard, headers: Sequence[str], epochs: list[str], users: list[list[str]], server: str
) -> Call[list[bytes]]:
    """Return a call of read.lua. The headers may belong to other shards on the same server."""
    return shard.scripts.read(headers, (encode(epochs).decode(), encode(users).decode()), server)


def peek(shard: Shard, known: ShardEpoch, item: str, user: str | None) -> Call[list[str | None]]:
    """Return the HMGET whose reply ``read_header`` parses.

    No script is needed to detect a failover: a connection to another server rejects the call.
    """
    header, fields = shard.keys.header(item), () if user is None else (field_of(user),)
    return commands.hmget(header, s.EPOCH, s.COUNT, s.GONE, s.FULL, *fields, only=known.server)


def read_header(fields: list[str | None], known: ShardEpoch) -> Cached:
    """Parse the reply to a ``peek``. It ignores a packed header's buckets."""
    epoch, count, gone, full, *state = fields
    if epoch != known.epoch:
        if epoch != known.epoch + s.PACKED_SUFFIX:
            return None
        full = None
    if gone is not None or count is None:
        return gone
    if not state:
        return LikeStatus(False, int(count))
    if state[0] is None and full is None:
        return int(count)
    return LikeStatus(state[0] == "1", int(count))


@lru_cache(maxsize=4096)  # Most items have one of a few small counts.
def read_answer(word: bytes) -> Cached:
    """Parse one answer of read.lua. A word with several answers gives None."""
    if word == b"miss" or b"," in word:
        return None
    if word.startswith(b"gone"):
        return word[4:].decode()
    if word.startswith(b"?"):
        return int(word[1:])
    return LikeStatus(word.startswith(b"+"), int(word.removeprefix(b"+")))
