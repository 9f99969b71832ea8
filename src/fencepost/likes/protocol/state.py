"""The like cache's algorithms.

What is guaranteed: a like that was answered is in the set, in the count and in the journal, or in
none of them; SQL gets each user's newest state once, in order, and ``like_count`` moves by the rows
that really changed; a load never overwrites what is known and never brings back what is not yet in
SQL; "no likes" is a fact that is stored, not a key that is missing.

Why, in five lines. A script changes set, count and journal together, since all keys of a shard
share a slot. Nothing leaves the journal before its COMMIT, and then only the exact version that was
committed. A load holds a token that every flush of the same users withdraws, so what it read before
the flush can't be written after it. A header that is lost while its journal is not empty is flushed
first, then loaded. Fences are drawn where the journal is read, and SQL refuses an older one.

And when the server loses data: a shard is open only while its opening record stands, which is born
from an epoch that SQL raised first. So what is lost is lost together, is noticed, and no flusher of
the time before can write any more.

What is not: with an asynchronous flush, a change that the server forgets before it is in SQL is
lost (at most the last ``flush_delay`` and what the server had not made durable). Writers that go
past fencepost are seen when the item is loaded anew.

Every function takes what the caller knows of the shard (``ShardEpoch``, or None) and gives back what is
known then: nothing here remembers anything but its locals.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Protocol

from fencepost._core import commands
from fencepost._core.keys import field_of
from fencepost._core.port import OtherServer, Port
from fencepost._core.script import Call
from fencepost.errors import Overloaded, UnknownItem
from fencepost.journal.protocol import (
    ShardEpoch,
    dirty_items,
    gave_up,
    open_shard,
    opened,
    read_due,
)
from fencepost.journal.scripts import Closed
from fencepost.likes import scripts as s
from fencepost.likes.options import milliseconds
from fencepost.likes.protocol.flush import (
    Flush,
    FlushReport,
    evict_excess,
    flush_batch,
    flush_due,
    flush_items,
)
from fencepost.likes.protocol.shard import Shard
from fencepost.likes.store import Id, LikeStore, Snapshot
from fencepost.observe import ColdLoad, DirtyDrain


@dataclass(slots=True, unsafe_hash=True)  # one a like: frozen takes three times as long to make
class LikeResult:
    """The state after a change: ``changed`` is False if it was so before.

    ``version`` is what the journal holds of the user, '' where nothing waits.
    """

    liked: bool
    count: int
    changed: bool
    version: str = field(default="", compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class LikeStatus:
    """One user's state of one item, and how many like it. ``liked`` is False without a user."""

    liked: bool
    count: int


def unknown_item(item: str) -> UnknownItem:
    return UnknownItem(f"there is no item {item!r}; nothing was written")


# -- like, unlike


class SendChange(Protocol):
    """Asks the server for one change: the user's field, and '1' or '0'."""

    def __call__(
        self, io: Port, shard: Shard, known: ShardEpoch, item: str, who: str, want: str, /
    ) -> Awaitable[s.SetReply]: ...


def set_call(shard: Shard, known: ShardEpoch, item: str, who: str, want: str) -> Call[s.SetReply]:
    """The call that makes one change."""
    keys, delay_ms = shard.keys, milliseconds(shard.options.flush_delay)
    return shard.scripts.set(
        (keys.opening, keys.header(item), keys.journal(item), keys.due, keys.since),
        (known.epoch, item, who, want, delay_ms),
        known.server,
    )


def set_many_call(
    shard: Shard, known: ShardEpoch, item: str, changes: Sequence[tuple[str, str]]
) -> Call[list[s.SetReply]]:
    """The call that makes several changes of one item, in order; one answer may be for all."""
    keys, delay_ms = shard.keys, milliseconds(shard.options.flush_delay)
    return shard.scripts.set_many(
        (keys.opening, keys.header(item), keys.journal(item), keys.due, keys.since),
        (known.epoch, item, delay_ms, *chain.from_iterable(changes)),
        known.server,
    )


def send_change(
    io: Port, shard: Shard, known: ShardEpoch, item: str, who: str, want: str
) -> Awaitable[s.SetReply]:
    """One change, one call."""
    return io.run(set_call(shard, known, item, who, want))


async def send_changes(
    io: Port, shard: Shard, known: ShardEpoch, item: str, changes: Sequence[tuple[str, str]]
) -> list[s.SetReply]:
    """Several changes of one item, in order, in one call; the answers are those that each would get alone."""
    answers = await io.run(set_many_call(shard, known, item, changes))
    return answers if len(answers) == len(changes) else answers * len(changes)


async def set_like(
    io: Port,
    shard: Shard,
    known: ShardEpoch | None,
    item: str,
    user: str,
    liked: bool,
    put: SendChange = send_change,
) -> tuple[LikeResult, ShardEpoch]:
    """Like or unlike; absolute, so that a repeated call changes nothing more.

    Raises:
        UnknownItem: There is no such item.
        OutcomeUnknown: The reply was lost; repeat it, or read the status.
        Overloaded: The shard kept changing under the call.
    """
    who, want = field_of(user), "1" if liked else "0"
    for _ in range(shard.options.rounds):
        if known is None:
            known = await open_shard(io, shard)
            continue
        try:
            answer = await put(io, shard, known, item, who, want)
        except OtherServer:
            known = None
            continue
        match answer:
            case s.Done(count, version):
                return LikeResult(liked, count, True, version), known
            case s.Same(count, version):
                return LikeResult(liked, count, False, version), known
            case Closed():
                known = None
            case s.Cold():
                known = await load(io, shard, known, item, user)
    raise gave_up(shard, "a like")


# -- status: unknown is never "no"


async def status(
    io: Port, shard: Shard, known: ShardEpoch | None, item: str, user: str | None
) -> tuple[LikeStatus, ShardEpoch]:
    """One user's state and the count, loaded from SQL where they are not known.

    Raises:
        UnknownItem: There is no such item.
        Overloaded: The shard kept changing under the call.
    """
    for _ in range(shard.options.rounds):
        if known is None:
            known = await open_shard(io, shard)
            continue
        try:
            fields = await io.run(peek(shard, known, item, user))
        except OtherServer:
            known = None
            continue
        found = read_header(fields, known, item)
        if found is not None:
            return found, known
        known = await load(io, shard, known, item, user)
    raise gave_up(shard, "a status")


def peek(shard: Shard, known: ShardEpoch, item: str, user: str | None) -> Call[list[str | None]]:
    """The call that reads one item's header for one user; no script."""
    who = () if user is None else (field_of(user),)
    return commands.hmget(
        shard.keys.header(item), "#e", "#n", "#gone", "#full", *who, only=known.server
    )


def read_header(fields: list[str | None], known: ShardEpoch, item: str) -> LikeStatus | None:
    """What a header says; None where it does not say.

    Raises:
        UnknownItem: It says that there is no such item.
    """
    epoch, count, gone, full, *state = fields
    if epoch != known.epoch:
        return None
    if gone is not None:
        raise unknown_item(item)
    if count is None:
        return None
    if not state:
        return LikeStatus(False, int(count))
    if state[0] is None and full is None:
        return None
    return LikeStatus(state[0] == "1", int(count))


# -- load: from one SQL snapshot, under a token


async def load(
    io: Port, shard: Shard, known: ShardEpoch, item: str, user: str | None
) -> ShardEpoch | None:
    """Bring an item, or one user's state of it, from SQL; what is known by then (None: open again).

    Whether it filled is for the caller to see: it asks again, and its rounds are bounded.

    Raises:
        UnknownItem: There is no such item.
        Overloaded: Too many items are looked up, and this one's turn did not come in time.
    """
    keys, options = shard.keys, shard.options
    alone = shard.unknown.take(io.now())
    # Before the token: that would be a key for each made-up id.
    if not alone and not await found(shard, item):
        raise unknown_item(item)
    who = "#" if user is None else field_of(user)
    try:
        begun = await io.run(
            shard.scripts.begin(
                (keys.opening, keys.header(item), keys.journal(item), keys.due, keys.tokens(item)),
                (
                    known.epoch,
                    known.server,
                    item,
                    who,
                    io.token(),
                    milliseconds(options.flush_delay),
                    milliseconds(2 * options.load_limit),
                ),
                known.server,
            )
        )
    except OtherServer:
        return None
    match begun:
        case Closed():
            return None
        case s.Gone():
            raise unknown_item(item)
        case s.Dirty():
            return await drain_dirty(io, shard, known, item)
    snapshot: Snapshot = await io.call(
        shard.store.snapshot,
        shard.place,
        shard.store.item_id(item),
        None if user is None else shard.store.user_id(user),
        options.full_max if begun.field == s.HEADER_FIELD else 0,
    )
    if alone and snapshot.count is not None:
        shard.unknown.give_back()
    count, full, states = fill_arguments(shard.store, snapshot, begun.field, user)
    try:
        filled = await io.run(
            shard.scripts.fill(
                (keys.opening, keys.header(item), keys.journal(item), keys.tokens(item)),
                (
                    # Of the snapshot, not of the caller: an older reading fills nothing.
                    str(snapshot.epoch),
                    begun.token,
                    begun.field,
                    count,
                    full,
                    milliseconds(options.ttl),
                    milliseconds(options.missing_ttl),
                    *states,
                ),
                known.server,
            )
        )
    except OtherServer:
        return None
    if shard.hook.listener is not None:
        shard.hook.listener(ColdLoad(shard.name, item, type(filled).__name__.lower()))
    match filled:
        case Closed():
            return None
        case s.Gone():
            raise unknown_item(item)
        case s.Dirty():
            return await drain_dirty(io, shard, known, item)
        case s.Filled(fields):
            await evict_excess(io, shard, item, fields)
    return known


async def found(shard: Shard, item: str) -> bool:
    """Whether there is an item, looked up together with others."""
    try:
        return await shard.is_there(item)
    except TimeoutError as late:
        raise Overloaded(
            f"many items are looked up, {item!r} was {late}. Nothing was applied, try again"
        ) from None


async def drain_dirty(io: Port, shard: Shard, known: ShardEpoch, item: str) -> ShardEpoch | None:
    """Bring to SQL what waits of an item whose header is lost, so that it can be loaded.

    Raises:
        Overloaded: SQL refuses some of it, and there is no room to set that aside.
    """
    if shard.hook.listener is not None:
        shard.hook.listener(DirtyDrain(shard.name, item))
    flush, after = await flush_batch(io, shard, known, (item,))
    for one in flush.done.poison:
        if not one.kept:
            raise Overloaded(
                f"item {item!r} can't be loaded: the database refuses a change of it ({one.reason}), and too many "
                "were set aside already. Nothing was applied; mend the cause, or make room: see poison()"
            )
    return after


def fill_arguments(
    store: LikeStore, snapshot: Snapshot, token_field: str, user: str | None
) -> tuple[str, str, list[str]]:
    """Count, full and the known states, as the script takes them."""
    if snapshot.count is None:
        return "", "0", []
    if token_field == s.HEADER_FIELD and snapshot.likers is not None:
        likers = [field_of(store.user_key(liker)) for liker in snapshot.likers]
        # The set is the truth of the count: both come from the same snapshot.
        return str(len(likers)), "1", [word for liker in likers for word in (liker, "1")]
    pair = [] if user is None else [field_of(user), "1" if snapshot.liked else "0"]
    return str(snapshot.count), "0", pair


__all__ = [
    "Flush",
    "FlushReport",
    "Id",
    "LikeResult",
    "LikeStatus",
    "Shard",
    "ShardEpoch",
    "dirty_items",
    "flush_batch",
    "flush_due",
    "flush_items",
    "gave_up",
    "load",
    "open_shard",
    "opened",
    "read_due",
    "set_like",
    "status",
]


put_alone = send_change
