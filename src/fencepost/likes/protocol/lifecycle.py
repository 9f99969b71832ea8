"""The life of items and users beside likes: written by others, deleted, forgotten.

``invalidate`` is for writers that go past fencepost: the cache is dropped, the journal is kept.
``forget_item`` is tombstone, delete, tombstone: the first stops new likes and drops what is owed, so
that nothing brings rows back; the second is needed since the first may have expired meanwhile and
a reader may have loaded the item just before it was deleted.
``forget_user`` takes back what is owed, then what SQL has: one like after the other, as the user would;
what SQL refused, and keeps beside, goes last.
"""

from __future__ import annotations

from collections.abc import Callable, MutableSequence, Sequence
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.keys import field_of, shard_number
from fencepost._core.port import OtherServer, Port
from fencepost.errors import OutcomeUnknown, Overloaded, Refused, Unavailable, UnknownItem
from fencepost.journal.protocol import all_dirty
from fencepost.likes import scripts as s
from fencepost.likes.options import milliseconds
from fencepost.likes.protocol.state import (
    Shard,
    ShardEpoch,
    flush_batch,
    gave_up,
    open_shard,
    set_like,
)
from fencepost.likes.scripts import read_version
from fencepost.likes.store import Cursor

_ROWS: Final = 100


async def invalidate(io: Port, shard: Shard, item: str) -> None:
    """Forget what is cached of an item; what is owed to SQL is kept."""
    await io.run(shard.scripts.invalidate((shard.keys.header(item), shard.keys.tokens(item))))


async def write_tombstone(
    io: Port, shard: Shard, known: ShardEpoch | None, item: str
) -> ShardEpoch:
    """Write an item's tombstone, and drop its journal."""
    keys = shard.keys
    for _ in range(shard.options.rounds):
        if known is None:
            known = await open_shard(io, shard)
            continue
        try:
            answer = await io.run(
                shard.scripts.forget(
                    (
                        keys.opening,
                        keys.header(item),
                        keys.journal(item),
                        keys.due,
                        keys.since,
                        keys.tokens(item),
                    ),
                    (known.epoch, item, milliseconds(shard.options.forget_ttl)),
                    known.server,
                )
            )
        except OtherServer:
            known = None
            continue
        if isinstance(answer, s.Gone):
            return known
        known = None
    raise gave_up(shard, "forgetting an item")


async def forget_item(
    io: Port, shard: Shard, known: ShardEpoch | None, item: str, remove: Callable[[], Any] | None
) -> ShardEpoch:
    """Delete an item: its rows in SQL, its cache and what was owed to SQL.

    Raises:
        Unavailable, Overloaded: Nothing was applied.
        OutcomeUnknown: It is begun.
    """
    known = await write_tombstone(io, shard, known, item)
    try:
        if remove is None:
            await io.call(shard.store.remove_item, shard.place, shard.store.item_id(item))
        else:
            await io.call(remove)
        return await write_tombstone(io, shard, known, item)
    except (Unavailable, Overloaded) as error:  # of its own step: the first one is done
        raise OutcomeUnknown(
            f"item {item!r} is half deleted: its likes that waited for SQL are dropped, its rows may still be there, "
            f"and then it comes back. Call it again, that is harmless: {error}"
        ) from error


async def forget_refused(io: Port, shard: Shard, item: str) -> None:
    """Delete what SQL refused of an item that is deleted: behind it, since until then there may be more.

    Raises:
        OutcomeUnknown: It may still be there.
    """
    try:
        await io.call(shard.store.forget_poison, shard.place, shard.store.item_id(item), None)
    except Unavailable as error:  # of this step: the item is gone
        raise OutcomeUnknown(
            f"item {item!r} is deleted, but who liked it may still stand among the changes that the database "
            f"refused. Call it again, that is harmless: {error}"
        ) from error


async def forget_pair(
    io: Port, shard: Shard, known: ShardEpoch | None, item: str, user: str
) -> tuple[bool, str, ShardEpoch | None]:
    """Unlike an item for a user who is leaving, in SQL too, and drop the state.

    Returns:
        Whether it was liked; why SQL refuses to delete the like, '' if it is gone; what is known.
    """
    header, journal = shard.keys.header(item), shard.keys.journal(item)
    try:
        result, known = await set_like(io, shard, known, item, user, False)
        if not result.changed and not result.version:
            # There was a row or a change: perhaps a row that somebody wrote past us.
            await invalidate(io, shard, item)
            result, known = await set_like(io, shard, known, item, user, False)
    except UnknownItem:
        return False, "", known
    while await io.run(commands.read("HEXISTS", journal, field_of(user))):
        # A flush takes a part of a long journal, which may not be this user's.
        flush, known = await flush_batch(io, shard, known, (item,))
        stay = [one for one in flush.done.poison if not one.kept]
        mine = [one for one in stay if shard.store.user_key(one.user) == user]
        if mine or (stay and len(stay) == flush.report.entries):  # the next one would read the same
            return False, (mine or stay)[0].reason, known
    await io.run(shard.scripts.evict((header, journal), (field_of(user),)))
    if result.version:
        # Gone from the journal is not gone from SQL: whoever flushed it may have set it aside.
        pair = shard.store.item_id(item), shard.store.user_id(user)
        for one in await io.call(shard.store.poison, shard.place, 1, pair):
            if not one.liked and one.version >= read_version(result.version)[1]:
                return False, one.reason, known
    return result.changed, "", known


async def forget_user(
    io: Port, shards: Sequence[Shard], known: MutableSequence[ShardEpoch | None], user: str
) -> int:
    """Take back all likes of a user, in the cache and in SQL; how many there were.

    Args:
        io: The port.
        shards: All of the like cache.
        known: What is known of each; it is kept up to date.
        user: Who leaves.

    Raises:
        Refused: SQL refuses to delete some; all others are gone.
    """
    store, removed = shards[0].store, 0
    stay: dict[str, str] = {}
    after: Cursor | None = None

    async def leave(number: int, item: str) -> None:
        nonlocal removed
        gone, why, known[number] = await forget_pair(io, shards[number], known[number], item, user)
        removed += gone
        if why:
            stay[item] = why

    for number, shard in enumerate(shards):
        # Before the rows are read: what is flushed between the two is then one of them.
        for item in await pending_items(io, shard, user):
            await leave(number, item)
    while True:
        rows = (await io.call(store.liked_by, store.user_id(user), _ROWS, after)).rows
        for row in rows:
            item = store.item_key(row.id)
            await leave(shard_number(item, len(shards)), item)
        if len(rows) < _ROWS:
            break
        after = rows[-1]
    if stay:
        item, why = next(iter(stay.items()))
        raise Refused(
            f"{removed} of the user's likes are gone, {len(stay)} stay, since the database refuses changes of their "
            f"items, of {item} for one: {why}. Mend the cause, then call it again"
        )
    await io.call(store.forget_poison, shards[0].place, None, store.user_id(user))
    return removed


async def pending_items(io: Port, shard: Shard, user: str) -> list[str]:
    """Items of a shard for which the user has a change that is not in SQL yet."""
    items, found = await all_dirty(io, shard), []
    for start in range(0, len(items), 1000):
        some = items[start : start + 1000]
        owed = await io.all(
            [commands.read("HEXISTS", shard.keys.journal(item), field_of(user)) for item in some]
        )
        found += [item for item, there in zip(some, owed, strict=True) if there]
    return found
