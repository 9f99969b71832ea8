"""Invalidations that have failed, and that this process must still apply.

A server that returns with its data still has the entries that callers failed to remove. Invalidations
are safe to repeat and to reorder. They are merged, so an outage needs a bounded amount of memory.
``Health.owe()`` queues them, and its thread applies them.
"""

import logging
import threading
from collections.abc import Awaitable, Callable, Hashable, Mapping
from functools import cached_property
from itertools import count, islice
from typing import Any, Final

from fencepost._core.aio import clock
from fencepost._core.forks import PerProcess
from fencepost._core.port import Port, run_sync
from fencepost.errors import FencepostError, Overloaded, Refused, ServerError, Unavailable
from fencepost.observe import OnceAMinute

MAX_OWED: Final = 100_000
"""The number of entries that one feature can owe."""
_BATCH: Final = 500  # Keeps each call well within the call timeout.

Entries = Mapping[Any, int | None]
"""What to invalidate, in a feature's own terms. Each entry has its newest revision, if any."""


class CallInterrupted(Unavailable):
    """The reason for owing an invalidation whose caller was cancelled or ran out of time."""


class Owed(PerProcess):
    """The queue of one cache or like cache. After a fork, the parent continues its own.

    Args:
        subject: Names the feature in the log.
        log: The feature's logger.
        apply: Makes one attempt to apply some entries. It runs in a thread, on a sync port.
        key_of: Returns the Redis key of an entry, or None if the entry concerns many keys.
        everything: An entry that replaces all others when the queue is full. Without it, a full
            queue drops new entries.

    Attributes:
        by_server: The entries of each server. Those that concern many keys are under None.
        refusal_warning: Limits the feature's warnings about a server that refuses its calls.
    """

    def __init__(
        self,
        subject: str,
        log: logging.Logger,
        apply: Callable[[Port, Entries], Awaitable[object]],
        key_of: Callable[[Any], str | None],
        everything: Hashable | None = None,
    ) -> None:
        self.subject, self.log = subject, log
        self._apply, self._key_of, self._everything = apply, key_of, everything
        self._serials = count()
        self.refusal_warning = OnceAMinute()
        self._error_warning = OnceAMinute()
        self._interruption_warning = OnceAMinute()
        self._announced = False
        self._overflow_warning = OnceAMinute()
        super().__init__()

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self.by_server: dict[object, dict[Any, tuple[int | None, int]]] = {}

    @cached_property
    def without_blocking(self) -> Owed:
        """A second queue, whose entries do not keep this process from reading."""
        return Owed(self.subject, self.log, self._apply, self._key_of, self._everything)

    def covers(self, entry: Hashable) -> bool:
        """Return whether ``entry`` is owed, or may be part of an owed entry for many keys."""
        groups = self.by_server
        return None in groups or any(entry in group for group in [*groups.values()])

    def add(
        self, entries: Entries, server_of: Callable[[str], object], now: float, share: float
    ) -> None:
        """Merge entries into the queue, of whose capacity they may use the fraction ``share``.

        Entries with a smaller share matter less, so they never turn the queue into ``everything``.
        """
        with self._lock:
            room = int(MAX_OWED * share) - sum(map(len, self.by_server.values()))
            overflowed = False
            for entry, revision in entries.items():
                key = self._key_of(entry)
                server = None if key is None else server_of(key)
                earlier = self.by_server.get(server, {}).get(entry)
                if earlier is None and (room := room - 1) < 0:
                    overflowed = True
                    continue
                known = [each for each in (revision, earlier and earlier[0]) if each is not None]
                merged = max(known, default=None), next(self._serials)
                self.by_server.setdefault(server, {})[entry] = merged
            if overflowed and self._everything is not None and share == 1:
                self.by_server = {None: {self._everything: (None, next(self._serials))}}
            elif overflowed and self._overflow_warning.due(now):
                message = "%s: too many changes have failed, so some keys may keep an old value"
                self.log.warning(message, self.subject)

    def apply(self, io: Port, server: object, lose: Callable[[Owed, object], None]) -> None:
        """Apply the entries that a server has now, until one attempt fails."""
        waiting = iter(self.by_server.get(server, {}).copy().items())
        while batch := dict(islice(waiting, _BATCH)):
            try:
                run_sync(self._apply(io, {entry: each[0] for entry, each in batch.items()}))
            except Exception as error:
                if isinstance(error, FencepostError) and not isinstance(error, Refused):
                    return
                lose(self, error)  # Another attempt would fail in the same way.
            with self._lock:
                group = self.by_server.get(server, {})
                for entry, sent in batch.items():
                    # An entry that has failed again meanwhile has a new serial number, and stays.
                    if group.get(entry) == sent:
                        del group[entry]
                if not group:
                    self.by_server.pop(server, None)

    def log_retry(self, error: Exception) -> None:
        """Report that the queue is no longer empty.

        A full server refuses each write but accepts its invalidation, so this can happen per call.
        So can an interruption.
        """
        # An error reply has a limit of its own, because no other warning may have quoted it.
        limit = self._error_warning if isinstance(error, ServerError) else self.refusal_warning
        if isinstance(error, CallInterrupted):
            limit = self._interruption_warning
        if not isinstance(error, Overloaded | ServerError | CallInterrupted) or limit.due(clock()):
            self._announced = True
            self.log.warning("%s: an invalidation failed; retrying: %s", self.subject, error)

    def log_applied(self) -> None:
        """Report that the queue is empty again, unless its failure was not logged."""
        if self._announced:
            self._announced = False
            self.log.info("%s: the retried invalidations have been applied", self.subject)
