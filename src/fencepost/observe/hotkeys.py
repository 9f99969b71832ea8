"""Events of hot-key detection."""

from dataclasses import dataclass

from fencepost.observe.base import Event

__all__ = ["KeyCooled", "KeyHot"]


@dataclass(frozen=True, slots=True)
class KeyHot(Event):
    """A key became hot. ``reads`` and ``writes`` are estimates per second over all processes."""

    name: str
    reads: int
    writes: int
    error: int
    since: float


@dataclass(frozen=True, slots=True)
class KeyCooled(Event):
    """A key is no longer hot. It was hot for ``seconds``."""

    name: str
    seconds: float
