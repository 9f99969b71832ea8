"""Invalidates the items that a connection has written without a session.

SQLAlchemy's ``commit`` event precedes the COMMIT, and no event follows it. The items are therefore
invalidated when the connection begins its next transaction, is closed or is lost. A COMMIT that raises
may still have been applied, so a commit counts from the moment it is attempted.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from sqlalchemy import Connection, Engine, Pool, event

from fencepost.integrations.sqlalchemy._deletions import _Tracker
from fencepost.likes.store import Id

log = logging.getLogger("fencepost.likes")
_INFO_KEY: Final = "fencepost.committed_likes"


class _Writes:
    """The items of one transaction."""

    def __init__(self, connection: Connection) -> None:
        self.items: dict[_Tracker, set[Id]] = defaultdict(set)
        self._connection = ref(connection)
        self._is_async = connection.dialect.is_async
        # A pool's events name only its record of the connection.
        info = connection.connection.record_info
        self._record_info = {} if info is None else info

    def mark_committed(self) -> None:
        self._record_info[_INFO_KEY] = self

    def finish(self) -> None:
        """Invalidate the items, if they were committed and that has not been done."""
        if self._record_info.get(_INFO_KEY) is not self:
            return
        del self._record_info[_INFO_KEY]
        for tracker, items in self.items.items():
            if self._connection() is not None:
                tracker.invalidate(items, is_async=self._is_async)
            else:  # The garbage collector may have interrupted a call to Redis.
                log.warning(
                    "likes %r: a connection wrote likes and was never closed, so pages miss its "
                    "changes; close it, or call invalidate() after its commit",
                    tracker.likes.name,
                )


_writes: Final = WeakKeyDictionary[Connection, _Writes]()


def invalidate_later(
    connection: Connection, tracker: _Tracker, items: Iterable[Id], *, autocommits: bool = False
) -> None:
    """Invalidate items after the connection's transaction, if it commits."""
    writes = _writes.get(connection) or _writes.setdefault(connection, _Writes(connection))
    writes.items[tracker].update(items)
    if autocommits:
        writes.mark_committed()


def listen() -> None:
    """Observe the transactions of all engines."""
    for name in ("commit", "commit_twophase"):
        event.listen(Engine, name, _on_commit)
    for name in ("begin", "begin_twophase"):
        event.listen(Engine, name, _on_begin)
    # Unlike in "reset", an interruption in "checkin" would cost the pool one of its connections.
    for name in ("reset", "invalidate"):
        event.listen(Pool, name, _on_release)


def _on_commit(connection: Connection, *_: object) -> None:
    if (writes := _writes.get(connection)) is not None:
        writes.mark_committed()


def _on_begin(connection: Connection, *_: object) -> None:
    if (writes := _writes.pop(connection, None)) is not None:
        writes.finish()


def _on_release(_driver: object, record: Any, _details: object) -> None:
    if record is not None and (writes := record.record_info.get(_INFO_KEY)) is not None:
        writes.finish()
