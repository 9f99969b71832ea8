"""A pending change: its format, what it does to a state and a count, and the reads of the journal.

An item's *journal* is a hash with an *entry* per user, ``change:epoch.seq``. The change is ``1`` for a
like and ``0`` for an unlike. The rest is its *version*, which orders the changes of a shard.

A like is a reaction with one kind. With several kinds, a state is a set of them and a count is a
``Tally``. In a change, a leading ``0`` removes all kinds, ``~k`` adds one and ``#k`` removes it, so
``0~-1`` is a switch to a downvote. Each click is merged into the user's entry. Kinds are escaped, as in
``kinds.py``. No reaction is written like no like: the state and the change are False, and the count is 0.

Applying a change twice is harmless. Read the journal before the rows, therefore: a change that is
flushed in between is then in both, whereas the opposite order would miss it.

The Lua scripts apply the same rules on the server, so a cache hit needs nothing from this module.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Self, TypeAlias

from fencepost._core import commands
from fencepost._core.iterables import batches, grouped
from fencepost._core.keys import field_of, user_of
from fencepost._core.outage import ScanCursor
from fencepost._core.port import Port
from fencepost._core.script import Call

State: TypeAlias = bool | frozenset[str]
"""Whether a user likes an item, or the user's kinds. As an argument, None stands for no row."""
StateChange: TypeAlias = bool | str
"""A like, an unlike, or a change of kinds. A removal can be truthy, so test it with ``adds``."""
Entry: TypeAlias = tuple[StateChange, tuple[int, int]]
"""A change and its version."""
Journals: TypeAlias = dict[str, dict[str, Entry]]
"""Entries by the keys of their item and their user."""
KeyOf: TypeAlias = Callable[[str], str]
"""Returns the key of an item's journal."""

ENTRIES_PER_CALL = 2_000  # This keeps a read of a journal within a few milliseconds.
_PIPELINE_SIZE: Final = 2_500
_STEP: Final = re.compile("([~#])([^~#]+)")


class Tally(int):
    """An item's number of reactions. Code that only needs the item's size treats it as that number.

    Attributes:
        kinds: The count of each kind that has rows.
        decoded: The same as the application sees it, once ``Kinds.counts`` has been asked.
    """

    kinds: dict[str, int]
    decoded: dict[Any, int] | None = None

    def __new__(cls, kinds: Mapping[str, int]) -> Self:
        positive = {kind: number for kind, number in kinds.items() if number > 0}
        tally = super().__new__(cls, sum(positive.values()))
        tally.kinds = positive
        return tally

    def __reduce__(self) -> tuple[Any, ...]:
        return Tally, (self.kinds,)

    def __eq__(self, other: object) -> bool:
        return self.kinds == other.kinds if isinstance(other, Tally) else int(self) == other

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return int(self)

    def __repr__(self) -> str:
        return repr(dict(sorted(self.kinds.items())))


class KindsBy[K](dict[K, frozenset[str]]):
    """The kinds of each user or pair. A reaction store returns it where a like store lists those."""

    def of(self, owners: Iterable[K]) -> KindsBy[K]:
        """Return the entries of some owners."""
        return KindsBy({owner: self[owner] for owner in owners})


def write_count(count: int) -> str:
    """Return a count as a head holds it, such as ``9`` or ``~1:7~-1:2``."""
    if isinstance(count, Tally):
        return "".join(f"~{kind}:{number}" for kind, number in sorted(count.kinds.items())) or "0"
    return str(int(count))


def read_count(text: str) -> int:
    """Parse the result of ``write_count``."""
    if not text.startswith("~"):
        return int(text)
    words = text[1:].replace("~", ":").split(":")
    return Tally(dict(zip(words[::2], map(int, words[1::2]), strict=True)))


def write_change(change: StateChange | State) -> str:
    """Return a change as the scripts take it. A state is written as the change that sets it."""
    if isinstance(change, int):
        return "1" if change else "0"
    return change if isinstance(change, str) else "~".join(["0", *sorted(change)])


def read_change(text: str) -> StateChange:
    """Parse the result of ``write_change``."""
    return text if len(text) > 1 else text == "1"


def read_state(text: str) -> State:
    """Parse a state that was written as a change."""
    return frozenset(text[2:].split("~")) if len(text) > 1 else text == "1"


def read_entry(text: str) -> Entry:
    """Parse an entry of a journal."""
    change, _, version = text.partition(":")
    epoch, _, seq = version.partition(".")
    return read_change(change), (int(epoch), int(seq))


def expects_effect(entry: str) -> bool | None:
    """Return whether the cache expects an entry to change its rows, or None if it cannot know.

    set.lua notes that with zeros before the sequence number.
    """
    seq = entry.rpartition(".")[2]
    return None if seq.startswith("00") else not seq.startswith("0")


def by_user[T](flat: list[bytes], parse: Callable[[str], T]) -> dict[str, T]:
    """Parse a reply in which users' fields alternate with their values."""
    pairs = zip(flat[::2], flat[1::2], strict=True)
    return {user_of(field.decode()): parse(value.decode()) for field, value in pairs}


def changes_of[K](
    journal: Mapping[str, Entry], convert: Callable[[str], K]
) -> dict[K, StateChange]:
    """Return a journal's changes, newest first. ``convert`` receives the key of each user."""
    newest = sorted(journal, key=lambda user: journal[user][1], reverse=True)
    return {convert(user): journal[user][0] for user in newest}


def states_of[K](found: Iterable[K]) -> Mapping[K, State]:
    """Return the states in a store's answer. A like store lists only who has a row."""
    return found if isinstance(found, KindsBy) else dict.fromkeys(found, True)


def kinds_in(state: State | None) -> frozenset[str]:
    """Return the kinds of a state."""
    return state if isinstance(state, frozenset) else frozenset()


def steps(change: StateChange) -> dict[str, bool]:
    """Return the kinds that a change names, and whether it adds each."""
    found = _STEP.findall(change) if isinstance(change, str) else ()
    return {kind: sign == "~" for sign, kind in found}


def adds(change: StateChange) -> bool:
    """Return whether a change may need a new row."""
    return "~" in change if isinstance(change, str) else change


def only_adds(change: StateChange) -> bool:
    """Return whether a change cannot remove or replace anything."""
    return not is_total(change) and "#" not in change if isinstance(change, str) else change


def is_total(change: StateChange) -> bool:
    """Return whether a change determines the state, whatever that was before."""
    return not isinstance(change, str) or change.startswith("0")


def overrides(newer: StateChange, older: StateChange) -> bool:
    """Return whether a change decides everything that an older one does."""
    return is_total(newer) or (not is_total(older) and steps(older).keys() <= steps(newer).keys())


def merged(older: StateChange | None, newer: StateChange) -> StateChange:
    """Return one change that has the effect of both."""
    if older is None or is_total(newer):
        return newer
    if is_total(older):
        return read_change(write_change(after(newer, after(older, None))))
    both = steps(older) | steps(newer)
    return "".join(("~" if is_added else "#") + kind for kind, is_added in both.items())


def after(change: StateChange | None, state: State | None) -> State:
    """Return a user's state after a change, if there is one."""
    if not isinstance(change, str):
        return (state or False) if change is None else change
    kept = {} if is_total(change) else dict.fromkeys(kinds_in(state), True)
    wanted = kept | steps(change)
    return frozenset(filter(wanted.get, wanted)) or False


def holds(change: StateChange, state: State | None) -> bool:
    """Return whether a state already includes a change."""
    return after(change, state) == after(None, state)


def has(state: State | None, kind: str | None) -> bool:
    """Return whether a state includes a kind. None stands for the only kind of a like cache."""
    return bool(state) if kind is None else kind in kinds_in(state)


def for_kind[K](changes: Mapping[K, StateChange], kind: str | None) -> dict[K, StateChange]:
    """Return the changes that decide one kind, as likes and unlikes. None leaves them as they are."""
    if kind is None:
        return dict(changes)
    return {
        owner: has(after(change, None), kind)
        for owner, change in changes.items()
        if is_total(change) or kind in steps(change)
    }


def counted(count: int, change: StateChange, state: State | None) -> int:
    """Return an item's count after a change by a user who had ``state``.

    A count column that has drifted can make it negative. ``status_of`` bounds what a reader sees.
    """
    result = after(change, state)
    if not isinstance(result, frozenset) and not isinstance(state, frozenset):
        step = result - bool(state)
        return count + step if step else count
    numbers = by_kind(count)
    numbers.update(kinds_in(result))
    numbers.subtract(kinds_in(state))
    return Tally(numbers)


def count_after[K](count: int, changes: Mapping[K, StateChange], states: Mapping[K, State]) -> int:
    """Return an item's count after its users' changes. ``count`` includes their ``states``."""
    for user, change in changes.items():
        count = counted(count, change, states.get(user))
    return count


def distance(first: int, second: int) -> int:
    """Return the fewest users whose changes can explain the difference between two counts."""
    if not isinstance(first, Tally) and not isinstance(second, Tally):
        return abs(first - second)
    numbers = by_kind(first)
    numbers.subtract(by_kind(second))
    return max(map(abs, numbers.values()), default=0)


def by_kind(count: int) -> Counter[str]:
    """Return the count of each kind."""
    return Counter(count.kinds if isinstance(count, Tally) else ())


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
    cursors = {item: ScanCursor() for item in journals}
    while cursors:
        calls = {
            item: cursor.trail.follow(
                commands.read("HSCAN", key_of(item), cursor.position, "COUNT", ENTRIES_PER_CALL)
            )
            for item, cursor in cursors.items()
        }
        for item, reply in (await _run(io, calls)).items():
            journals[item] |= by_user(cursors[item].advance(reply), read_entry)
        cursors = {item: cursor for item, cursor in cursors.items() if cursor.has_more}
    return journals


async def read_changes(
    io: Port, key_of: KeyOf, pairs: Iterable[tuple[str, str]]
) -> dict[tuple[str, str], StateChange]:
    """Return the pending change of each (item, user) that has one."""
    users = grouped(pairs)
    calls = {item: commands.hmget(key_of(item), *map(field_of, users[item])) for item in users}
    return {
        (item, user): read_entry(entry)[0]
        for item, entries in (await _run(io, calls)).items()
        for user, entry in zip(users[item], entries, strict=True)
        if entry
    }


async def _run[T](io: Port, calls: Mapping[str, Call[T]]) -> dict[str, T]:
    replies = []
    for batch in batches(calls.values(), _PIPELINE_SIZE):
        replies += await io.all(batch)
    return dict(zip(calls, replies, strict=True))
