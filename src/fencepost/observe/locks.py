"""Events of locks and elections."""

from dataclasses import dataclass

from fencepost.observe.base import Event

__all__ = ["LeaseEnded", "RenewalLate", "TermEnded", "TermStarted"]


@dataclass(frozen=True, slots=True)
class LeaseEnded(Event):
    """A lease was lost before its holder released it. Each lease emits this at most once."""

    lock: str
    owner: str
    fence: int
    reason: str


@dataclass(frozen=True, slots=True)
class RenewalLate(Event):
    """A renewal started ``late`` seconds after it was due, with ``left`` seconds of lease left.

    The process or its machine is overloaded. Leases will be lost if the delay grows.
    """

    lock: str
    owner: str
    fence: int
    late: float
    left: float


@dataclass(frozen=True, slots=True)
class TermStarted(Event):
    """A candidate of this client became the leader of ``election``."""

    election: str
    identity: str
    fence: int


@dataclass(frozen=True, slots=True)
class TermEnded(Event):
    """A candidate of this client stopped leading after ``seconds``.

    If ``lost`` is true, ``reason`` explains the loss. Otherwise the candidate released the term.
    """

    election: str
    identity: str
    fence: int
    seconds: float
    lost: bool
    reason: str
