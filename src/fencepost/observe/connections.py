"""Events of connections."""

from dataclasses import dataclass

from fencepost.observe.base import Event

__all__ = ["Connected", "Disconnected"]


@dataclass(frozen=True, slots=True)
class Connected(Event):
    """A connection completed its handshake. ``reconnect`` is false for the first connection."""

    server: str
    identity: str
    protocol: int
    reconnect: bool


@dataclass(frozen=True, slots=True)
class Disconnected(Event):
    """A connection ended while ``unanswered`` requests were waiting for a reply."""

    server: str
    reason: str
    unanswered: int
