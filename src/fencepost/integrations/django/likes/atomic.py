"""Describes the caller's ``transaction.atomic()`` block to the like cache."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from fencepost.integrations.django import undocumented
from fencepost.integrations.django.likes import queries
from fencepost.integrations.django.likes.store import ModelStore
from fencepost.likes import LikeStatus
from fencepost.likes.store import Id

_PROBE_DELAYS: Final = (0, 0.01, 0.02, 0.04, 0.08)  # A flush releases its locks within this time.


class AtomicBlock:
    """The ``CallerTransaction`` of a ``ModelStore``. It follows the calling thread's connection."""

    def __init__(self, store: ModelStore) -> None:
        self._store, self._schema = store, store.schema
        self.is_open, self.blocks_reads = store.in_transaction, store.excluded
        self.has_new_users = store.schema.has_uncommitted_users
        self.user_is_missing = store.schema.user_is_missing

    def may_hold_locks(self, items: Sequence[Id]) -> bool:
        connection = self._schema.connection
        if not self.is_open() or connection.vendor == "sqlite":
            return self.is_open()
        if connection.vendor == "postgresql":
            with connection.cursor() as cursor:  # The first write or row lock assigns an id.
                cursor.execute("SELECT pg_current_xact_id_if_assigned() IS NULL")
                if cursor.fetchone()[0]:
                    return False
        for delay in _PROBE_DELAYS:
            time.sleep(delay)
            if self._store.can_lock(items):
                return False
        return True

    def statuses(self, pending: queries.Pending, user: Id | None) -> dict[Id, LikeStatus]:
        return queries.statuses(self._schema, pending, user)

    def on_commit(self, callback: Callable[[], None]) -> None:
        self._schema.connection.on_commit(callback)

    def callbacks(self) -> list[Callable[[], None]]:
        return undocumented.commit_callbacks(self._schema.connection)
