"""Deletes the values that a change would have removed or replaced, had it not failed unnoticed.

A server that returns with its data would otherwise serve them until they expire. A failed ``set``
is not repeated, because its value may be outdated by then. A late deletion costs only a miss.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Collection, Sequence
from itertools import islice
from typing import Any, Final

from fencepost._core.background import BackgroundThread
from fencepost._core.forks import PerProcess
from fencepost.errors import ClientClosed, FencepostError
from fencepost.integrations.django.cache import protocol
from fencepost.integrations.django.outages import Guard
from fencepost.observe import OnceAMinute
from fencepost.port import Port, run_sync

log = logging.getLogger("fencepost.django")
MAX_KEYS: Final = 100_000
_BATCH: Final = 500
_RETRY_INTERVAL: Final = 0.25
_instances: Final[dict[Guard, MissedChanges]] = {}


def record(guard: Guard, operation: object, args: Sequence[Any]) -> None:
    """Schedule the deletion of the values that a failed operation of ``protocol`` has outdated."""
    missed = _instances.get(guard) or _instances.setdefault(guard, MissedChanges(guard))
    if operation is protocol.delete:
        missed.add(args[0], MAX_KEYS)
    elif operation is protocol.delete_matching:
        missed.add(args[:1], MAX_KEYS, pattern=True)
    elif operation is protocol.touch and args[1] == 0:
        missed.add(args[:1], MAX_KEYS)
    # In an outage, every read is a miss that leads to a set. Those must leave room for deletions.
    elif operation is protocol.set_many:
        missed.add(args[0], MAX_KEYS // 2)
    elif operation is protocol.replace:
        missed.add(args[:1], MAX_KEYS // 2)


class MissedChanges(PerProcess):
    """The keys and patterns that this process has yet to delete on one server."""

    def __init__(self, guard: Guard) -> None:
        super().__init__()
        self._guard = guard
        self._thread = BackgroundThread("fencepost-django-deletions", self._retry)
        self._overflow_warning = OnceAMinute()

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self._deleting = threading.Lock()
        self._keys: set[str] = set()
        self._patterns: set[str] = set()

    def add(self, names: Collection[str], limit: int, pattern: bool = False) -> None:
        """Remember keys or patterns, as long as fewer than ``limit`` are waiting."""
        with self._lock:
            waiting = self._patterns if pattern else self._keys
            new, room = set(names) - waiting, max(limit - len(waiting), 0)
            waiting.update(islice(new, room))
        if len(new) > room and self._overflow_warning.due(self._guard.port.now()):
            log.warning("too many cache changes have failed, so some keys may keep an old value")
        self._guard.before_recovery = self._delete
        with contextlib.suppress(RuntimeError):  # The next failure starts the thread.
            self._thread.start()

    def _retry(self) -> float | None:
        return None if self._delete(self._guard.port) else _RETRY_INTERVAL

    def _delete(self, io: Port) -> bool:
        """Delete what is waiting, and return whether that is finished."""
        with self._deleting:
            while self._keys or self._patterns:
                # Names leave the set first, so that a change which fails meanwhile adds them again.
                with self._lock:
                    waiting, size = (self._keys, _BATCH) if self._keys else (self._patterns, 1)
                    names = [waiting.pop() for _ in range(min(size, len(waiting)))]
                try:
                    if waiting is self._keys:
                        run_sync(protocol.delete(io, names))
                    else:
                        run_sync(protocol.delete_matching(io, names[0]))
                except FencepostError as error:
                    with self._lock:
                        waiting.update(names)
                    return isinstance(error, ClientClosed)
        return True
