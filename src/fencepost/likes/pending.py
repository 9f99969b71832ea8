"""A pending change: its format, what it does to a state and a count, and the reads of the journal.

An item's *journal* is a hash with an *entry* per user, ``change:epoch.seq``. The change is ``1`` for a
like and ``0`` for an unlike. The rest is its *version*, which orders the changes of a shard.

Applying a change twice is harmless. Read the journal before the rows, therefore: a change that is
flushed in between is then in both, whereas the opposite order would miss it.

The Lua scripts apply the same rules on the server, so a cache hit needs nothing from this module.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, TypeAlias, TypeVar

from fencepost._core import commands
from fencepost._core.iterables import batches, grouped
from fencepost._core.keys import field_of, user_of
from fencepost._core.port import Port
from fencepost._core.script import Call

K = TypeVar("K")
T = TypeVar("T")
State: TypeAlias = bool
"""Whether a user likes an item. As an argument, None stands for a user without a row."""
Change: TypeAlias = bool
"""A like or an unlike."""
Entry: TypeAlias = tuple[Change, tuple[int, int]]
"""A change and its version."""
Journals: TypeAlias = dict[str, dict[str, Entry]]
"""Entries by the keys of their item and their user."""
KeyOf: TypeAlias = Callable[[str], str]
"""Returns the key of an item's journal."""

ENTRIES_PER_CALL = 2_000  # This keeps a read of a journal within a few milliseconds.
_PIPELINE_SIZE: Final = 2_500


def write_change(change: Change) -> str:
    """Return a change as the scripts take it. A state is written as the change that sets it."""
    return "1" if change else "0"


def read_change(text: str) -> Change:
    """Parse the result of ``write_change``."""
    return text == "1"


def read_entry(text: str) -> Entry:
    """Parse an entry of a journal."""
    change, _, version = text.partition(":")
    epoch, _, seq = version.partition(".")
    return read_change(change), (int(epoch), int(seq))


def by_user(flat: list[bytes], parse: Callable[[str], T]) -> dict[str, T]:
    """Parse a reply in which users' fields alternate with their values."""
    pairs = zip(flat[::2], flat[1::2], strict=True)
    return {user_of(field.decode()): parse(value.decode()) for field, value in pairs}


def changes_of(journal: Mapping[str, Entry], convert: Callable[[str], K]) -> dict[K, Change]:
    """Return a journal's changes, newest first. ``convert`` receives the key of each user."""
    newest = sorted(journal, key=lambda user: journal[user][1], reverse=True)
    return {convert(user): journal[user][0] for user in newest}


def after(change: Change | None, state: State | None) -> State:
    """Return a user's state after a change, if there is one."""
    return bool(state) if change is None else change


def holds(change: Change, state: State | None) -> bool:
    """Return whether a state already includes a change."""
    return after(change, state) == after(None, state)


def counted(count: int, change: Change, state: State | None) -> int:
    """Return an item's count after a change by a user who had ``state``.

    A count column that has drifted can make it negative. ``status_of`` bounds what a reader sees.
    """
    return count + after(change, state) - bool(state)


def count_after(count: int, changes: Mapping[K, Change], states: Mapping[K, State]) -> int:
    """Return an item's count after its users' changes. ``count`` includes their ``states``."""
    for user, change in changes.items():
        count = counted(count, change, states.get(user))
    return count


async def dirty(io: Port, key_of: KeyOf, items: Iterable[str]) -> list[str]:
    """Return the items that have pending changes."""
    found = await _run(io, {item: commands.read("EXISTS", key_of(item)) for item in items})
    return [item for item, exists in found.items() if exists]


async def sizes(io: Port, key_of: KeyOf, items: Iterable[str]) -> dict[str, int]:
    """Return the number of each item's pending changes."""
    return await _run(io, {item: commands.read("HLEN", key_of(item)) for item in items})


async def read_journals(io: Port, key_of: KeyOf, items: Iterable[str]) -> Journals:
    """Return the items' whole journals.

    A long one is read in pieces, so an entry that is added or flushed meanwhile may be missing.
    """
    journals: Journals = {item: {} for item in items}
    cursors = dict.fromkeys(journals, b"0")
    while cursors:
        calls = {
            item: commands.read("HSCAN", key_of(item), cursor, "COUNT", ENTRIES_PER_CALL)
            for item, cursor in cursors.items()
        }
        replies = await _run(io, calls)
        for item, (_, flat) in replies.items():
            journals[item] |= by_user(flat, read_entry)
        cursors = {item: cursor for item, (cursor, _) in replies.items() if int(cursor)}
    return journals


async def read_changes(
    io: Port, key_of: KeyOf, pairs: Iterable[tuple[str, str]]
) -> dict[tuple[str, str], Change]:
    """Return the pending change of each (item, user) that has one."""
    users = grouped(pairs)
    calls = {item: commands.hmget(key_of(item), *map(field_of, users[item])) for item in users}
    return {
        (item, user): read_entry(entry)[0]
        for item, entries in (await _run(io, calls)).items()
        for user, entry in zip(users[item], entries, strict=True)
        if entry
    }


async def _run(io: Port, calls: Mapping[str, Call[T]]) -> dict[str, T]:
    replies = []
    for batch in batches(calls.values(), _PIPELINE_SIZE):
        replies += await io.all(batch)
    return dict(zip(calls, replies, strict=True))
