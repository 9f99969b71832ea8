"""Timeouts and limits of a client's connections."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, get_args

from fencepost._core import validate
from fencepost.wire.eviction import EvictionCheck

MAX_SECONDS: Final = 3600
_REPLICA_TIMEOUT: Final = 0.25


@dataclass(frozen=True, slots=True, kw_only=True)
class WireOptions:
    """Validated timeouts and limits. ``fencepost.wire.config.WireKwargs`` describes each field.

    ``budget`` is the call timeout and ``health`` is the health-check interval, both in seconds.

    Raises:
        Refused: A value is invalid.
    """

    budget: float = 2.0
    health: float = 15.0
    max_requests: int = 32_768
    max_bytes: int = 64 * 1024 * 1024
    max_connections: int = 64
    eviction_check: EvictionCheck = "warn"

    def __post_init__(self) -> None:
        for name in ("budget", "health"):
            object.__setattr__(
                self, name, validate.seconds(name, getattr(self, name), 0.001, MAX_SECONDS)
            )
        for name in ("max_requests", "max_bytes", "max_connections"):
            validate.integer(name, getattr(self, name), 1)
        validate.choice("eviction_check", self.eviction_check, get_args(EvictionCheck))

    @property
    def for_replica(self) -> WireOptions:
        """These options with a short timeout, because the primary can serve the read instead."""
        return replace(self, budget=min(self.budget, _REPLICA_TIMEOUT))
