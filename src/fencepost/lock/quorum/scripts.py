"""The scripts that run on each server of a quorum, and their typed replies.

The ``server`` field of a reply is the identity of the server process.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from fencepost._core.script import Script, load_script
from fencepost.lock.scripts import Busy, Ended, Lost, decode


@dataclass(frozen=True, slots=True)
class Vote:
    """The server granted the lock. ``fence`` exceeds every token that it had seen."""

    fence: int
    server: str


@dataclass(frozen=True, slots=True)
class Denial:
    """The server has granted the lock to another attempt."""

    held: Busy
    server: str


@dataclass(frozen=True, slots=True)
class Quarantined:
    """The server is new or has restarted. It may have lost a vote, so it does not vote yet.

    Args:
        left_ms: Milliseconds of quarantine left.
        high: The highest fencing token that it still has.
        since: Start of the quarantine, in milliseconds by the server's clock.
        server: Identity of the server.
    """

    left_ms: int
    high: int
    since: int
    server: str


@dataclass(frozen=True, slots=True)
class Voting:
    """The server may vote. ``high`` is the highest fencing token that it has seen."""

    high: int
    server: str


@dataclass(frozen=True, slots=True)
class Mismatch:
    """The server was set up with a different ``max_ttl``."""

    max_ttl_ms: int


@dataclass(frozen=True, slots=True)
class InfoDenied:
    """The server denies INFO, which is needed to detect its restarts."""


@dataclass(frozen=True, slots=True)
class Agreed:
    """The server stored the lease's final fencing token."""


@dataclass(frozen=True, slots=True)
class Kept:
    """The server still had the vote and extended it."""

    server: str


@dataclass(frozen=True, slots=True)
class Joined:
    """The server restored a missing vote."""


_PLAIN_REPLIES: Final[dict[bytes, Any]] = {
    b"ENDED": Ended(),
    b"LOST": Lost(),
    b"NAMELESS": InfoDenied(),
    b"AGREED": Agreed(),
    b"JOINED": Joined(),
}


def _parse(reply: list[Any]) -> Any:
    match reply:
        case [b"TAKEN", fence, server]:
            return Vote(int(fence), decode(server))
        case [b"HELD", left_ms, owner, fence, ahead, server]:
            return Denial(Busy(int(left_ms), decode(owner), int(fence), int(ahead)), decode(server))
        case [b"NEWBORN", left_ms, high, since, server]:
            return Quarantined(int(left_ms), int(high), int(since), decode(server))
        case [b"OPEN", high, server]:
            return Voting(int(high), decode(server))
        case [b"KEPT", server]:
            return Kept(decode(server))
        case [b"MISMATCH", max_ttl_ms]:
            return Mismatch(int(max_ttl_ms))
        case [code]:
            return _PLAIN_REPLIES[code]
    raise ValueError(f"unexpected reply from a quorum script: {reply!r}")


@dataclass(frozen=True, slots=True)
class VoteScripts:
    """The scripts of a quorum server. Tests substitute mutants as negative controls."""

    vote: Script[Vote | Denial | Ended | Quarantined | Mismatch | InfoDenied]
    agree: Script[Agreed | Lost | Quarantined | Mismatch | InfoDenied]
    renew_vote: Script[Kept | Joined | Lost | Quarantined | Mismatch | InfoDenied]
    status: Script[Voting | Quarantined | Mismatch | InfoDenied]
    admit: Script[Voting | Quarantined | Mismatch | InfoDenied]
    init: Script[Voting | Mismatch | InfoDenied]


_NAMES: Final = ("vote", "agree", "renew_vote", "status", "admit", "init")
VOTE_SCRIPTS: Final = VoteScripts(
    **{name: load_script(__package__, name, _parse, "fencepost.lock") for name in _NAMES}
)
