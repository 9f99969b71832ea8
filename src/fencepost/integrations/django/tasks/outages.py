"""Tell a task that failed by itself from one that lost its database or its Redis server."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Final

from django import db
from django.core.exceptions import ImproperlyConfigured

from fencepost.errors import ClientClosed, Denied, OutcomeUnknown, Unavailable
from fencepost.integrations.django.clients import get_client
from fencepost.integrations.django.tasks.records import Attempt

_MIN_DELAY: Final = 1.0
_MAX_DELAY: Final = 30.0


def is_outage(error: BaseException) -> bool:
    """Return whether an error comes from a server that is down. Call this in the task's thread.

    A task can break its own connection, for example by leaving it idle or by a slow request. A lost
    connection is therefore an outage only if a new one fails too.
    """
    causes = list(_causes(error))
    if any(isinstance(cause, db.OperationalError | db.InterfaceError) for cause in causes):
        used = db.connections.all(initialized_only=True)
        aliases = [connection.alias for connection in used if connection.errors_occurred]
        return not all(map(_database_is_up, aliases or db.connections))
    for cause in causes:
        if isinstance(cause, OutcomeUnknown):
            return not _server_is_up()
        if isinstance(cause, Unavailable):
            return not isinstance(cause, Denied | ClientClosed)
    return False


def close_broken_connections() -> None:
    """Close the persistent connections that a restart of the database has broken."""
    for connection in db.connections.all(initialized_only=True):
        if connection.connection is not None and not connection.is_usable():
            connection.close()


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


def _database_is_up(alias: str) -> bool:
    connection = db.connections.create_connection(alias)
    try:
        with connection.cursor() as cursor:  # A pooler accepts connections without a database.
            cursor.execute("SELECT 1" + connection.features.bare_select_suffix)
    except db.Error:
        return False
    except ImproperlyConfigured:  # A project may leave an alias empty.
        pass
    finally:
        connection.close()
    return True


def _server_is_up() -> bool:
    try:
        get_client().command("PING")
    except (Unavailable, OutcomeUnknown):
        return False
    return True
