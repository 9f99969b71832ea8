"""Events of locks and elections."""

from __future__ import annotations

from dataclasses import dataclass

from fencepost.observe.base import Event

__all__ = ["LeaseEnded", "RenewalLate"]


@dataclass(frozen=True, slots=True)
class LeaseEnded(Event):
    """A lease was lost before its holder released it."""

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
