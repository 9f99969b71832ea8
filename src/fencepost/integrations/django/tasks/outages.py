"""Tell a task that failed by itself from one that lost its database or its Redis server."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Any, Final

from django import db

from fencepost.errors import ClientClosed, Denied, OutcomeUnknown, Unavailable
from fencepost.integrations.django.tasks.records import Attempt

_MIN_DELAY: Final = 1.0
_MAX_DELAY: Final = 30.0


def is_outage(error: BaseException) -> bool:
    """Return whether a lost connection caused an error. Call this in the task's thread."""
    for cause in _causes(error):
        if isinstance(cause, Unavailable | OutcomeUnknown):
            return not isinstance(cause, Denied | ClientClosed)
        # A deadlock or a statement timeout has the same class, but leaves the connection usable.
        if isinstance(cause, db.OperationalError | db.InterfaceError):
            return any(map(_is_lost, db.connections.all(initialized_only=True)))
    return False


def delay(earlier: Sequence[Attempt], now: float, limit: float) -> float | None:
    """Return the seconds until the next attempt, or None if the outage has lasted for ``limit``."""
    postponed = takewhile(lambda attempt: attempt.postponed, reversed(earlier))
    waited = max((now - attempt.started_at for attempt in postponed), default=0.0)
    return min(max(waited / 4, _MIN_DELAY), _MAX_DELAY) if waited < limit else None


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__


def _is_lost(connection: Any) -> bool:
    return bool(connection.errors_occurred) and (
        connection.connection is None or not connection.is_usable()
    )
