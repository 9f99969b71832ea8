"""Invalidations that must be repeated at the end of every transaction that is now unclaimed.

A caller cannot tell whether an unclaimed transaction is its own, so its invalidation concerns all of
them. It leaves one *note* here, so that the cost does not depend on their number. When a context
claims or ends such a transaction, the transaction copies the notes that were left while it was
unclaimed. A note is deleted once no open transaction can need it.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from itertools import takewhile
from typing import Any, Final, NamedTuple

from fencepost._core.aio import running_loop
from fencepost._core.forks import PerProcess
from fencepost._transactions.base import Transaction, tick

MAX_NOTES_FOR_READERS: Final = 100_000
"""The notes that are kept for a transaction that has only read. It may never end."""
_TRIM_EVERY: Final = 256


class Note(NamedTuple):
    """A call of ``work(transaction, key)``. A later note with the same key replaces it."""

    tick: int
    key: Hashable
    work: Callable[[Transaction, Any], None]


class UnclaimedSince(NamedTuple):
    """The ``tick()`` after which the notes of threads, and those of coroutines, concern a transaction."""

    for_threads: float
    for_coroutines: float


class Notes(PerProcess):
    """The notes of threads and those of coroutines, each with the oldest first.

    A worker thread keeps its context for a moment after it has woken the coroutine that awaited it.
    A coroutine's note therefore also concerns the transactions that threads still seem to use.

    Attributes:
        latest: The ``tick()`` of the last note, or 0 if there are no notes and no open transactions.
    """

    __slots__ = ("_count", "_kinds", "_lock", "latest")

    def _init_process_state(self) -> None:
        self._lock = threading.RLock()  # The garbage collector can end a transaction at any point.
        self._kinds = OrderedDict[Hashable, Note](), OrderedDict[Hashable, Note]()
        self.latest = self._count = 0

    def leave(self, keys: Iterable[Hashable], work: Callable[[Transaction, Any], None]) -> bool:
        """Add a note per key. Return whether it is time to ``trim()``."""
        notes = self._kinds[running_loop() is not None]
        with self._lock:
            self.latest = tick()
            for key in keys:
                notes[key] = Note(self.latest, key, work)
                notes.move_to_end(key)
                self._count += 1
        return self._count > _TRIM_EVERY

    def since(self, starts: UnclaimedSince) -> list[Note]:
        """Return the notes that were left while a transaction was unclaimed."""
        found: list[Note] = []
        with self._lock:
            for notes, start in zip(self._kinds, starts, strict=True):
                found += takewhile(lambda note: note.tick > start, reversed(notes.values()))  # noqa: B023
        return found

    def trim(self, needs: Iterable[tuple[Transaction, UnclaimedSince]]) -> None:
        """Delete the notes that ``since()`` would return for none of the open transactions."""
        with self._lock:
            self._count, now, needs = 0, tick(), [*needs]
            for kind, notes in enumerate(self._kinds):
                is_full = len(notes) > MAX_NOTES_FOR_READERS
                starts = (at[kind] for each, at in needs if not is_full or each.may_change_rows)
                oldest, kept = min(starts, default=now), MAX_NOTES_FOR_READERS if is_full else 0
                while len(notes) > kept and next(iter(notes.values())).tick < oldest:
                    notes.popitem(last=False)
            if not needs and not any(self._kinds):  # An open transaction may have copies.
                self.latest = 0


notes: Final = Notes()
