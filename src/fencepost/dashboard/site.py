"""What a site adds to the dashboard when it serves the pages from its own admin."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import tzinfo
from typing import NamedTuple, Protocol

from starlette.requests import Request

from fencepost.operations.outbox import Undelivered


class OutboxUnreadable(Exception):
    """The database has failed. The pages show that, and still show what the server holds."""


class OutboxRow(NamedTuple):
    """An undelivered job. ``id`` is escaped, and ``at_ms`` is the Unix time of its insert."""

    number: int
    id: str
    at_ms: int
    record: bytes


class Outbox(Protocol):
    """The site's outbox table. Both methods block, and can raise ``OutboxUnreadable``."""

    def count(self) -> list[Undelivered]:
        """Return the undelivered rows of all namespaces, in groups."""

    def read(
        self, namespace: str, queue: str, *, limit: int, after: int = 0, id: str | None = None
    ) -> list[OutboxRow]:
        """Return a queue's oldest undelivered rows beyond the number ``after``, or those of an id."""


class LoggedAction(NamedTuple):
    """An entry of the log. ``at`` is a Unix time, and ``details`` starts with the result."""

    at: float
    user: str
    title: str
    details: str


class ActionLog(Protocol):
    """The site's permanent log of actions. Both methods block."""

    def begin(self, title: str, details: str, *, deletes: bool) -> Callable[[str], None]:
        """Record an action of the visitor, and return a function that replaces its details."""

    def read(self, match: str, offset: int, limit: int) -> list[LoggedAction]:
        """Return the actions of all users that contain a string, newest first."""


@dataclass(frozen=True)
class Site:
    """One request's view of the site.

    Attributes:
        user: The name with which actions are logged.
        admin_url: The link back to the site.
        csrf_input: The HTML that each form needs to pass the site's CSRF protection.
        zone: The time zone in which times are shown. None is that of the machine.
        log: Where actions are recorded.
        outbox: The outbox, if the site has one.
        tasks: Names that a search suggests, even if the queue has not shown them yet.
        cache_aliases: The names of Django's caches.
    """

    user: str
    admin_url: str
    csrf_input: str
    zone: tzinfo | None
    log: ActionLog
    outbox: Outbox | None
    tasks: Sequence[str]
    cache_aliases: Sequence[str]


def site_of(request: Request) -> Site | None:
    """Return the site that serves a request, or None for the ASGI application."""
    site: Site | None = request.app.state.site
    return site
