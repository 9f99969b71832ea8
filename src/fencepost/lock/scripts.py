"""The lock scripts and their typed replies."""

from dataclasses import dataclass, fields
from typing import Any, Final

from msgspec import Struct

from fencepost._core.script import Script, load_script


class Acquired(Struct, frozen=True):
    """The attempt holds the lock, with the fencing token ``fence``."""

    fence: int


class Busy(Struct, frozen=True):
    """The lock is held by another attempt, or is reserved for an earlier waiter.

    Args:
        left_ms: Milliseconds until the lease or the reservation expires.
        owner: The holder's name. Empty for a reservation.
        fence: The holder's fencing token.
        ahead: Number of earlier waiters.
    """

    left_ms: int
    owner: str
    fence: int
    ahead: int


class Ended(Struct, frozen=True):
    """The attempt was already abandoned."""


class Renewed(Struct, frozen=True):
    """The lease was extended. ``settled`` is false if a request may still be in flight."""

    settled: bool = True


class Released(Struct, frozen=True):
    """The lease was released."""


class Lost(Struct, frozen=True):
    """The attempt does not hold the lock."""

    reason: str = "it no longer exists on the server"


class Undone(Struct, frozen=True):
    """The attempt holds nothing and can no longer acquire."""


@dataclass(frozen=True, slots=True)
class Holder:
    """A holder of a lock, semaphore or read/write lock, as reported by the server.

    Attributes:
        owner: Display name of the holder.
        fence: Fencing token of the lease.
        since: Unix time of the acquisition, by the server's clock.
        remaining: Seconds until the lease expires unless it is renewed.
        waiters: Number of waiting callers.
        weight: Number of semaphore permits held.
        mode: ``"read"`` or ``"write"`` for a read/write lock, otherwise empty.
    """

    owner: str
    fence: int
    since: float
    remaining: float
    waiters: int
    weight: int = 1
    mode: str = ""


class Free(Struct, frozen=True):
    """The lock has no holder."""

    waiters: int


class Holders(Struct, frozen=True):
    """The holders of a semaphore or read/write lock, ordered by expiry."""

    holders: tuple[Holder, ...]
    waiters: int


_PLAIN_REPLIES: Final[dict[bytes, Any]] = {
    b"ENDED": Ended(),
    b"RENEWED": Renewed(),
    b"RELEASED": Released(),
    b"LOST": Lost(),
    b"UNDONE": Undone(),
}


def decode(value: Any) -> str:
    """Return a reply element as a string."""
    return value.decode() if isinstance(value, bytes) else str(value)


def _parse(reply: list[Any]) -> Any:
    match reply:
        case [code]:
            return _PLAIN_REPLIES[code]
        case [b"TAKEN", fence]:
            return Acquired(int(fence))
        case [b"HELD", left_ms, owner, fence, ahead]:
            return Busy(int(left_ms), decode(owner), int(fence), int(ahead))
        case [b"HOLDER", *row, waiters]:
            return _holder(waiters, *row)
        case [b"NOBODY", waiters]:
            return Free(int(waiters))
        case [b"SHARES", waiters, rows]:
            return Holders(tuple([_holder(waiters, *row) for *row, _attempt in rows]), int(waiters))
    raise ValueError(f"unexpected reply from a lock script: {reply!r}")


def _holder(
    waiters: int, owner: bytes, fence: bytes, since_ms: bytes, left_ms: int, weight: bytes = b"1"
) -> Holder:
    since, remaining = int(since_ms) / 1000, max(int(left_ms), 0) / 1000
    return Holder(decode(owner), int(fence), since, remaining, int(waiters), int(weight))


@dataclass(frozen=True, slots=True)
class Scripts:
    """The scripts of one kind of lock. Tests substitute mutants as negative controls."""

    acquire: Script[Acquired | Busy | Ended]
    renew: Script[Renewed | Lost]
    release: Script[Released | Lost]
    undo: Script[Undone]
    force_release: Script[Any]
    inspect: Script[Any]


def _load(suffix: str) -> Scripts:
    names = [field.name for field in fields(Scripts)]
    return Scripts(*[load_script(__package__, name + suffix, _parse) for name in names])


SCRIPTS: Final = _load("")
SHARED_SCRIPTS: Final = _load("_share")
"""The scripts of semaphores and read/write locks."""
SWEEP: Final = load_script(__package__, "sweep", int)
SWEEP_SHARE: Final = load_script(__package__, "sweep_share", int)
