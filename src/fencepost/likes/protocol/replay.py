"""Replays and discards dead letters.

A replay writes the rows and deletes their dead letters in one transaction, under a fencing token. It
never overrides a newer change by the same user:

* If that change has been flushed, its transaction deleted the dead letter.
* If it is still in the journal, it is flushed after the replay.
* If it would change nothing in the cache, it is journalled anyway. See ``marks``.
"""

from collections.abc import Container, Sequence

from fencepost._core.iterables import grouped
from fencepost._core.port import Port
from fencepost.errors import Refused
from fencepost.journal.protocol import claim, claim_call, ensure_open, retries_exhausted
from fencepost.likes.pending import read_changes
from fencepost.likes.protocol import marks
from fencepost.likes.protocol.flush import shard_batches
from fencepost.likes.protocol.layout import drop
from fencepost.likes.protocol.shard import Shard, Shards
from fencepost.likes.records import change_in, new_change
from fencepost.likes.store import Committed, DeadLetter, Id, ItemBatch, LikeStore

Listed = Container[str] | None
"""The ``letter_id()`` of each dead letter that an operator has seen, or None to select any."""


async def replay(
    io: Port, shards: Shards, item: Id | None, user: Id | None, listed: Listed = None
) -> int:
    """Save the dead letters of an item, a user or both. Return how many were saved."""
    store, letters = shards.store, await _select(io, shards.home, item, user, listed)
    # If this process dies after a commit, a mark without a row makes a flusher invalidate the item.
    await marks.sync_marks(io, shards)
    saved = 0
    for shard, batch in shard_batches(shards, letters, lambda letter: store.item_key(letter.item)):
        saved += await _replay_batch(io, shard, batch)
    await marks.sync_marks(io, shards)
    return saved


async def discard(
    io: Port, shards: Shards, item: Id | None, user: Id | None, listed: Listed = None
) -> int:
    """Delete the dead letters of an item, a user or both. Return how many there were."""
    store = shards.adapter.store
    letters = await _select(io, shards.home, item, user, listed)
    await io.call(store.discard_dead_letters, shards.home.shard_id, letters)
    await marks.sync_marks(io, shards)
    return len(letters)


async def current_ids(io: Port, shards: Shards) -> set[str]:
    """Return the ``letter_id()`` of every dead letter."""
    return {_id(shards.store, each) for each in await _select(io, shards.home, None, None, None)}


def _id(store: LikeStore, letter: DeadLetter) -> str:
    return marks.letter_id(
        store.item_key(letter.item), store.user_key(letter.user), *letter.version
    )


async def _select(
    io: Port, shard: Shard, item: Id | None, user: Id | None, listed: Listed
) -> list[DeadLetter]:
    store = shard.store
    if not shard.adapter.has_replay:
        raise Refused(
            f"{type(store).__name__} does not implement replay_dead_letters and "
            "discard_dead_letters; see LikeStoreExtensions"
        )
    item_key = None if item is None else store.item_key(item)
    user_key = None if user is None else store.user_key(user)
    await ensure_open(io, shard)  # This rejects a wrong database before any mark is changed.
    return [
        letter
        for letter in reversed(await marks.all_dead_letters(io, shard))
        if item_key in (None, store.item_key(letter.item))
        and user_key in (None, store.user_key(letter.user))
        and (listed is None or _id(store, letter) in listed)
    ]


async def _replay_batch(io: Port, shard: Shard, letters: Sequence[DeadLetter]) -> int:
    store = shard.adapter.store
    pairs = [(store.item_key(each.item), store.user_key(each.user)) for each in letters]
    pending = await read_changes(io, shard.keys.journal, pairs)
    due = [letter for letter, pair in zip(letters, pairs, strict=True) if pair not in pending]
    changes = grouped(
        (each.item, new_change(each.user, change_in(each), each.version)) for each in due
    )
    if not changes:
        return 0
    batches = [ItemBatch(item, False, tuple(batch)) for item, batch in changes.items()]
    for _ in range(shard.options.rounds):
        known = await ensure_open(io, shard)
        claimed = await claim(io, claim_call(shard, known, shard.scripts.claim, (), (), 0, 0))
        if claimed is None:
            continue
        done: Committed = await io.call(
            store.replay_dead_letters, shard.shard_id, int(known.epoch), claimed.fence, batches
        )
        if not done.refused:
            if done.changed:
                await drop(io, [(shard, store.item_key(item)) for item in changes])
            tried = sum(len(batch) for item, batch in changes.items() if item not in done.orphans)
            return tried - done.skipped - len(done.poison)
    raise retries_exhausted(shard, "a replay")
