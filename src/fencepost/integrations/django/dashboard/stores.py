"""Give the dashboard the site's outbox and the admin's log, through the request's own connections."""

import logging
from collections.abc import Callable
from typing import Any, Final

from django import db
from django.contrib.admin.models import CHANGE, DELETION, LogEntry
from django.contrib.auth import get_user_model
from django.contrib.contenttypes.models import ContentType
from django.db.models import Q

from fencepost._core.text import printable
from fencepost.dashboard.site import LoggedAction, OutboxRow, OutboxUnreadable
from fencepost.integrations.django.dashboard.models import Dashboard
from fencepost.operations.outbox import Undelivered
lazy from fencepost.integrations.django import outbox  # SQLAlchemy is optional.
lazy from fencepost.jobs.outbox import store

log: Final = logging.getLogger("fencepost.dashboard")
_MAX_TITLE: Final = 200


class OutboxTable:
    """The table in the ``OUTBOX`` database."""

    def count(self) -> list[Undelivered]:
        """Return the undelivered rows of all namespaces, in groups."""
        return [Undelivered(*row) for row in _fetch(store.UNDELIVERED_GROUPS)]

    def read(
        self, namespace: str, queue: str, *, limit: int, after: int = 0, id: str | None = None
    ) -> list[OutboxRow]:
        """Return a queue's oldest undelivered rows beyond the number ``after``, or those of an id."""
        if "\0" in queue:  # PostgreSQL can neither store nor compare it.
            return []
        rows = _fetch(store.undelivered_jobs(namespace, queue, after, id).limit(limit))
        return [OutboxRow(number, id, at_ms, bytes(record)) for number, id, at_ms, record in rows]


def _fetch(query: Any) -> list[Any]:
    try:
        return outbox.fetch(query)
    except db.Error as error:
        raise OutboxUnreadable(str(error).partition("\n")[0]) from error


class AdminLog:
    """The dashboard's entries in the admin's log."""

    def __init__(self, user: Any) -> None:
        self._user = user

    def begin(self, title: str, details: str, *, deletes: bool) -> Callable[[str], None]:
        """Record an action of the visitor, and return a function that replaces its details."""
        try:
            entry = LogEntry.objects.create(
                user_id=self._user.pk,
                content_type_id=ContentType.objects.get_for_model(Dashboard).pk,
                object_repr=title[:_MAX_TITLE],
                action_flag=DELETION if deletes else CHANGE,
                change_message=details,
            )
        except db.Error as error:  # Staff must be able to pause a queue while the database fails.
            log.warning(
                "the action %r of %r is missing from the admin's log: %s",
                title,
                self._user.get_username(),
                printable(error),
            )
            return lambda _: None

        def replace(details: str) -> None:
            try:
                LogEntry.objects.filter(pk=entry.pk).update(change_message=details)
            except db.Error as error:  # The visitor must still see what the action has done.
                log.warning("the result of %r was not logged: %s", title, printable(error))

        return replace

    def read(self, match: str, offset: int, limit: int) -> list[LoggedAction]:
        """Return the actions of all users that contain a string, newest first."""
        entries = LogEntry.objects.filter(content_type=ContentType.objects.get_for_model(Dashboard))
        if match:
            by_user = Q(**{f"user__{get_user_model().USERNAME_FIELD}__icontains": match})
            in_text = Q(object_repr__icontains=match) | Q(change_message__icontains=match)
            entries = entries.filter(by_user | in_text)
        return [
            LoggedAction(
                entry.action_time.timestamp(),
                entry.user.get_username(),
                entry.object_repr,
                entry.change_message,
            )
            for entry in entries.select_related("user").order_by("-pk")[offset : offset + limit]
        ]
