"""Events of caches."""

from dataclasses import dataclass

from fencepost.observe.base import Event

__all__ = [
    "CacheBypassed",
    "EntryDiscarded",
    "HotHeld",
    "HotRead",
    "Refresh",
    "WriteSetAside",
    "WritesSaved",
]


@dataclass(frozen=True, slots=True)
class Refresh(Event):
    """A cache tried to refresh an entry.

    Attributes:
        read_began: When the loader started, in seconds on the server's clock.
        read_ended: When the loader finished, on the same clock.
        verdict: ``published``, ``rejected``, ``failed``, ``unpublished`` (the load had no lease)
            or ``unreachable`` (the outcome of the publication is unknown).
        reason: For ``rejected``, one of the reasons of ``RefreshRejected``. For ``failed``, the
            name of the loader's exception, or ``Refused`` if the value could not be stored.
        owner: The token of the lease.
    """

    cache: str
    key: str
    read_began: float
    read_ended: float
    verdict: str
    reason: str = ""
    revision: int | None = None
    owner: str = ""


@dataclass(frozen=True, slots=True)
class EntryDiscarded(Event):
    """A cache discarded an entry.

    ``reason`` is ``corrupt``, ``foreign``, ``oversized``, or ``outdated`` if the fields of the
    declared type have changed.
    """

    cache: str
    key: str
    reason: str


@dataclass(frozen=True, slots=True)
class CacheBypassed(Event):
    """A cache began (``open`` is true) or ceased to skip a server that is down."""

    cache: str
    open: bool
    reason: str


@dataclass(frozen=True, slots=True)
class WritesSaved(Event):
    """A write-behind batch was saved. ``aside`` counts the values that were dead-lettered."""

    cache: str
    shard: int
    entries: int
    saved: int
    deferred: int
    aside: int
    seconds: float


@dataclass(frozen=True, slots=True)
class WriteSetAside(Event):
    """The data source rejected a write-behind value.

    If ``kept`` is true, the value was dead-lettered. Otherwise the dead-letter store is full, and
    the value is still in the journal.
    """

    cache: str
    key: str
    reason: str
    kept: bool


@dataclass(frozen=True, slots=True)
class HotHeld(Event):
    """A hot key entered (``held`` is true) or left the near cache of this process."""

    cache: str
    key: str
    held: bool


@dataclass(frozen=True, slots=True)
class HotRead(Event):
    """This process changed how it reads a hot key.

    ``how`` is ``copied``, ``replica``, or empty for an ordinary read.
    """

    cache: str
    key: str
    how: str
