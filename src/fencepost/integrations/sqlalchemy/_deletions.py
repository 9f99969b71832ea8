"""Keeps likes right when a session deletes items and users.

The ORM applies its cascades as usual. Like rows and counts change in the same transaction, and Redis
is updated only after the commit.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from functools import cache, partial
from typing import Any, Final
from weakref import WeakSet

from sqlalchemy import Connection, event
from sqlalchemy.orm import Mapper, Session, object_mapper, object_session

from fencepost.integrations.sqlalchemy._tracker import REMOVALS_KEY, Tracker, trackers_of

_with_last_listener: Final = WeakSet[Mapper[Any]]()
_listener_lock: Final = threading.Lock()


@cache
def listen_to_deletions() -> None:
    """Add the listeners for deleted objects, once per process."""
    event.listen(Session, "before_flush", _before_flush)
    event.listen(Mapper, "before_delete", _before_delete)
    event.listen(Mapper, "after_delete", _after_delete)


def _before_flush(session: Session, *_: object) -> None:
    session.info.pop(REMOVALS_KEY, None)
    deleted: dict[tuple[Tracker, Connection], list[object]] = defaultdict(list)
    for instance in session.deleted:
        for key in trackers_of(session, object_mapper(instance)):
            deleted[key].append(instance)
    for (tracker, connection), objects in deleted.items():
        tracker.lock(session, connection, objects)
        if tracker.site_counts:
            for mapper in set(map(object_mapper, objects)):
                _listen_last(mapper)


def _listen_last(mapper: Mapper[Any]) -> None:
    """Add a listener behind the application's. One for all mappers runs before those of a model."""
    with _listener_lock:
        if mapper not in _with_last_listener:
            event.listen(mapper, "before_delete", partial(_before_delete, is_last=True))
            _with_last_listener.add(mapper)


def _before_delete(
    mapper: Mapper[Any], _: Connection, instance: object, *, is_last: bool = False
) -> None:
    if (session := object_session(instance)) is not None:
        trackers = trackers_of(session, mapper)
        # Only the flush finds orphans. Caches can share a table, so all read before one deletes.
        for tracker, connection in trackers[1:]:
            tracker.lock(session, connection, [instance])
        for tracker, connection in trackers:
            runs_last = tracker.site_counts and mapper in _with_last_listener
            if runs_last == is_last:
                tracker.remove_likes(session, connection, instance)
                tracker.expect_cascade(session, connection, instance)


def _after_delete(mapper: Mapper[Any], _: Connection, instance: object) -> None:
    if (session := object_session(instance)) is not None:
        for tracker, connection in trackers_of(session, mapper):
            tracker.finish_cascade(session, connection)
