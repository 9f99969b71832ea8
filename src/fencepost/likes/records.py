"""Extends the public records of likes with the kinds of a reaction.

``liked`` is a boolean in every record. For a reaction, it says whether the user has or adds any kind,
and the record is a subclass that holds the kinds. Code that serves both reads a record with ``state_in``
or ``change_in``. A like cache creates only the public classes.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from fencepost.likes.pending import State, StateChange, adds
from fencepost.likes.store import Change, DeadLetter, Id, Snapshot

OVERTAKEN: Final = (
    "Another Redis server has saved this item since. If Redis was restored from a backup, the user "
    "may have undone this change, so discard it. Otherwise replay it."
)
"""The reason of a dead letter that the database has not rejected, so its caller may repeat it."""


class HasState(Protocol):
    """A snapshot, a status or a result."""

    @property
    def liked(self) -> bool:
        """Whether the user has a like, or any reaction."""


class HasKinds:
    """The base of such a record, if its user has reactions."""

    __slots__ = ()
    kinds: frozenset[str]


@dataclass(frozen=True, slots=True)
class KindSnapshot(Snapshot, HasKinds):
    """A snapshot whose user has reactions."""

    kinds: frozenset[str]


class KindChange(Change):
    """A change that names kinds. They are its second element, so they count in comparisons."""

    __slots__ = ()

    @property
    def liked(self) -> bool:
        """Whether the change adds a kind."""
        return adds(change_in(self))


@dataclass(frozen=True, slots=True, kw_only=True)
class KindDeadLetter(DeadLetter):
    """A rejected change that names kinds."""

    change: str


def state_in(record: HasState) -> State:
    """Return the state of a record's user."""
    return record.kinds if isinstance(record, HasKinds) else record.liked


def change_in(record: Change | DeadLetter) -> StateChange:
    """Return what a record does to its user's state."""
    if isinstance(record, KindDeadLetter):
        return record.change
    return record[1] if isinstance(record, KindChange) else record.liked


def new_snapshot(
    epoch: int, count: int | None, likers: Collection[Id] | None, state: State
) -> Snapshot:
    """Return the snapshot for a user in this state."""
    if isinstance(state, frozenset):
        return KindSnapshot(epoch, count, likers, bool(state), state)
    return Snapshot(epoch, count, likers, state)


def new_change(user: Id, change: StateChange, version: tuple[int, int]) -> Change:
    """Return a user's change in the form that a store takes."""
    if isinstance(change, str):
        return KindChange._make((user, change, version))
    return Change(user, change, version)


def new_dead_letter(
    item: Id, change: Change, reason: str, kept: bool = True, at: float = 0.0
) -> DeadLetter:
    """Return the dead letter of a change."""
    fields = item, change.user, change.liked, change.version, reason, kept, at
    if isinstance(rejected := change_in(change), str):
        return KindDeadLetter(*fields, change=rejected)
    return DeadLetter(*fields)


class CountedRequests(list[Any]):
    """The requests of ``likers_many``, whose items probably have ``rows`` rows in total.

    A store may use that to choose its query. Its answer must not depend on it.
    """

    def __init__(self, requests: Iterable[Any], rows: int) -> None:
        super().__init__(requests)
        self.rows = rows
