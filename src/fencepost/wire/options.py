"""Timeouts and limits of a client's connections."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, get_args

from fencepost._core import validate
from fencepost._core.validate import Duration
from fencepost.wire.eviction import EvictionCheck

MAX_SECONDS: Final = 3600
_REPLICA_TIMEOUT: Final = 0.25
_set: Final = object.__setattr__  # The dataclass is frozen.


@dataclass(frozen=True, slots=True, kw_only=True, init=False)
class WireOptions:
    """Validated timeouts and limits. ``fencepost.wire.config.WireKwargs`` describes each field.

    ``timeout`` is the call timeout and ``health`` is the health-check interval, both in seconds.

    Raises:
        Refused: A value is invalid.
    """

    timeout: float
    reconnect_timeout: float
    health: float
    max_requests: int
    max_bytes: int
    max_connections: int
    eviction_check: EvictionCheck

    def __init__(
        self,
        *,
        timeout: Duration = 2.0,
        reconnect_timeout: Duration = MAX_SECONDS,
        health: Duration = 15.0,
        max_requests: int = 32_768,
        max_bytes: int = 64 * 1024 * 1024,
        max_connections: int = 64,
        eviction_check: EvictionCheck = "warn",
        budget: Duration | None = None,
    ) -> None:
        # The old name takes precedence, because replace(options, budget=1) passes both names.
        name, timeout = ("timeout", timeout) if budget is None else ("budget", budget)
        _set(self, "timeout", validate.seconds(name, timeout, 0.001, MAX_SECONDS))
        reconnect = validate.seconds("reconnect_timeout", reconnect_timeout, 0.001, MAX_SECONDS)
        _set(self, "reconnect_timeout", reconnect)
        _set(self, "health", validate.seconds("health", health, 0.001, MAX_SECONDS))
        _set(self, "max_requests", validate.integer("max_requests", max_requests, 1))
        _set(self, "max_bytes", validate.integer("max_bytes", max_bytes, 1))
        _set(self, "max_connections", validate.integer("max_connections", max_connections, 1))
        validate.choice("eviction_check", eviction_check, get_args(EvictionCheck))
        _set(self, "eviction_check", eviction_check)

    @property
    def budget(self) -> float:
        """The name of ``timeout`` in earlier releases."""
        return self.timeout

    @property
    def for_replica(self) -> WireOptions:
        """These options with a short timeout, because the primary can serve the read instead."""
        return replace(self, timeout=min(self.timeout, _REPLICA_TIMEOUT))
