"""Mirrors the dead letters from SQL as *marks* in the epoch records of their shards.

A dead-lettered like is undone in the cache, so a later unlike finds nothing to change. That unlike
must still cancel the dead letter. ``set.lua`` therefore journals even a ``"committed"`` one if the user
has a mark. A surplus mark is harmless. Marks also let the dashboard list dead letters without SQL.
"""

import contextlib
import hashlib
from collections.abc import Sequence
from itertools import chain, compress
from typing import Final, NamedTuple

from fencepost._core import commands
from fencepost._core.iterables import batches, grouped
from fencepost._core.keys import LikeShard, field_of, shard_number, user_of
from fencepost._core.port import Port
from fencepost.errors import FencepostError
from fencepost.journal.protocol import ShardEpoch, ensure_open
from fencepost.likes.pending import StateChange, read_change, write_change
from fencepost.likes.protocol.layout import drop
from fencepost.likes.protocol.shard import Shard
from fencepost.likes.records import change_in
from fencepost.likes.scripts import MARK
from fencepost.likes.store import MAX_DEAD_LETTERS, DeadLetter, LikeStore

_PREFIX: Final = "x:"
_SYNCED_EPOCH: Final = "m"  # The field that holds the last epoch whose marks were read from SQL.
_PER_CALL: Final = 500


class Mark(NamedTuple):
    """A dead letter as Redis stores it. ``item`` and ``user`` are escaped."""

    item: str
    user: str
    change: StateChange
    at: int
    reason: str
    id: str


def letter_id(*parts: object) -> str:
    """Return a short name for one version of a dead letter, with which an operator selects it."""
    return hashlib.blake2b(repr(parts).encode(), digest_size=8).hexdigest()


async def all_dead_letters(io: Port, shard: Shard) -> Sequence[DeadLetter]:
    """Read the dead letters of all shards from the store."""
    # Concurrent flushes can exceed the limit by a batch each.
    return list(await io.call(shard.store.poison, shard.shard_id, 10 * MAX_DEAD_LETTERS))


async def add_marks(io: Port, shard: Shard, letters: Sequence[DeadLetter]) -> None:
    """Mark new dead letters. Call this before their changes are undone in the cache."""
    if shard.adapter.has_replay:  # Other stores need no marks.
        marks = _encode(shard.store, letters)
        await _write(io, shard, [(field, "*", value) for field, value in marks.items()])


async def read_marks(io: Port, keys: LikeShard) -> list[Mark]:
    """Return the marks of one shard."""
    marks = []
    for field, value in _marks_in(await io.run(commands.hgetall(keys.epoch_record))).items():
        _, item, user = field.split(":")
        change, version, at, reason = value.split(" ", 3)
        id = letter_id(item, user_of(user), *map(int, version.split(".")))
        marks.append(Mark(item, user_of(user), read_change(change), int(at), reason, id))
    return marks


async def restore_marks(
    io: Port, shard: Shard, known: ShardEpoch, others: Sequence[tuple[Shard, ShardEpoch]]
) -> Sequence[tuple[Shard, ShardEpoch]]:
    """Read a shard's marks from SQL once per epoch, because the server may have lost them.

    Returns:
        Those of ``others`` that have their marks now. They share the shard's round trips.
    """
    if not shard.adapter.has_replay:
        return others
    opened = [(shard, known), *others]
    calls = [commands.hmget(each.keys.epoch_record, _SYNCED_EPOCH) for each, _ in opened]
    replies = await io.all(calls)
    synced = [reply == [epoch.epoch] for (_, epoch), reply in zip(opened, replies, strict=True)]
    if synced[0]:
        return [*compress(others, synced[1:])]
    due = [pair for pair, is_synced in zip(opened, synced, strict=True) if not is_synced]
    await sync_marks(io, [each for each, _ in due])
    await io.all(
        [MARK((each.keys.epoch_record,), (_SYNCED_EPOCH, "*", epoch.epoch)) for each, epoch in due]
    )
    return others


async def remove_obsolete(io: Port, shards: Sequence[Shard]) -> None:
    """Remove the marks of dead letters that no longer exist. Without marks, SQL is not read."""
    with contextlib.suppress(FencepostError):  # A flusher repeats this.
        records = await io.all([commands.hgetall(shard.keys.epoch_record) for shard in shards])
        if any(field.startswith(_PREFIX) for record in records for field in record):
            await ensure_open(io, shards[0])  # This rejects a wrong database.
            await sync_marks(io, shards)


async def sync_marks(io: Port, shards: Sequence[Shard]) -> None:
    """Make the shards' marks match the dead letters in SQL."""
    any_shard = shards[0]  # These may be only some of the cache's shards.
    store, count = any_shard.store, any_shard.shard_id.shards
    if not any_shard.adapter.has_replay:
        return
    # Read the marks first. A mark is written after its row, so a missing row was really deleted.
    records = await io.all([commands.hgetall(shard.keys.epoch_record) for shard in shards])
    stored = [*map(_marks_in, records)]
    dead = await all_dead_letters(io, any_shard)
    letters = grouped((shard_number(store.item_key(each.item), count), each) for each in dead)
    for shard, old in zip(shards, stored, strict=True):
        new = _encode(store, letters.get(shard.shard_id.shard, ()))
        # A replay may have saved these changes, so their cached items can be out of date.
        for item in sorted({field.split(":")[1] for field in old.keys() - new.keys()}):
            await drop(io, [(shard, item)])
        updates = [(field, old.get(field, ""), new.get(field, "")) for field in old | new]
        await _write(io, shard, [update for update in updates if update[1] != update[2]])


def _encode(store: LikeStore, letters: Sequence[DeadLetter]) -> dict[str, str]:
    marks = {}
    for letter in letters:
        field = f"{_PREFIX}{store.item_key(letter.item)}:{field_of(store.user_key(letter.user))}"
        epoch, seq = letter.version
        marks[field] = (
            f"{write_change(change_in(letter))} {epoch}.{seq} {int(letter.at)} {letter.reason}"
        )
    return marks


def _marks_in(record: dict[str, str]) -> dict[str, str]:
    return {field: value for field, value in record.items() if field.startswith(_PREFIX)}


async def _write(io: Port, shard: Shard, updates: Sequence[tuple[str, str, str]]) -> None:
    for batch in batches(updates, _PER_CALL):
        await io.run(MARK((shard.keys.epoch_record,), [*chain.from_iterable(batch)]))
