"""Events of like caches and reaction caches. The field ``likes`` holds the name of either."""

from dataclasses import dataclass
from uuid import UUID

from fencepost.observe.base import Event

__all__ = [
    "ColdLoad",
    "DirtyDrain",
    "FlushRefused",
    "Flushed",
    "LikesLost",
    "SetAside",
    "ShardOpened",
]


@dataclass(frozen=True, slots=True)
class ShardOpened(Event):
    """A shard started a new epoch. ``seen`` is the epoch record that the server held before."""

    likes: str
    shard: int
    epoch: int
    seen: str


@dataclass(frozen=True, slots=True)
class ColdLoad(Event):
    """An item was loaded from SQL. ``verdict`` is the server's reply to the attempt to cache it."""

    likes: str
    item: str
    verdict: str


@dataclass(frozen=True, slots=True)
class DirtyDrain(Event):
    """A caller flushed the pending changes of an uncached item before loading it."""

    likes: str
    item: str


@dataclass(frozen=True, slots=True)
class Flushed(Event):
    """A batch of journal entries was committed to SQL.

    ``changed`` counts the rows that changed. ``orphans`` counts entries of deleted items.
    """

    likes: str
    shard: int
    items: int
    entries: int
    changed: int
    orphans: int
    seconds: float


@dataclass(frozen=True, slots=True)
class LikesLost(Event):
    """The server lost at least ``count`` changes that this process had acknowledged.

    ``items`` lists up to 100 of the affected items.
    """

    likes: str
    shard: int
    count: int
    items: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class FlushRefused(Event):
    """The database rejected a batch because it has seen a newer fencing token or epoch."""

    likes: str
    shard: int
    reason: str


@dataclass(frozen=True, slots=True)
class SetAside(Event):
    """The database rejected one user's change to an item.

    If ``kept`` is true, the change is in the dead-letter table. Otherwise it is still in the journal.
    """

    likes: str
    item: int | str | UUID
    user: int | str | UUID
    reason: str
    kept: bool
