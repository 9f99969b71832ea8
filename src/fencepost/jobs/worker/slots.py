"""One limit on running jobs for the workers of several queues, on one event loop."""

from collections.abc import Callable
from typing import Protocol


class Member(Protocol):
    """A worker that shares slots."""

    @property
    def occupied(self) -> int:
        """The number of slots that its jobs use."""

    def wake(self) -> None:
        """Make it poll soon."""


class SharedSlots:
    """Lends the free slots to one poll at a time. Workers take turns, so no queue starves."""

    def __init__(self, limit: Callable[[], int]) -> None:
        self._limit = limit  # It falls while a shared child process is being replaced.
        self._lent: dict[Member, int] = {}
        self.waiting: list[Member] = []

    @property
    def free(self) -> int:
        """The number of slots that are neither in use nor lent."""
        return self._limit() - sum(worker.occupied + lent for worker, lent in self._lent.items())

    def borrow(self, worker: Member, wanted: int) -> int:
        """Return how many jobs a poll may claim. A worker that gets none is woken in its turn."""
        if not wanted:
            self.withdraw(worker)
            return 0
        if worker not in self.waiting:
            self.waiting.append(worker)
        granted = 0
        if self.waiting[0] is worker and self.free > 0:
            granted = min(wanted, self.free)
            del self.waiting[0]
        self._lent[worker] = granted
        self._wake_next()
        return granted

    def release(self, worker: Member) -> None:
        """Take back the slots that a poll did not fill."""
        self._lent[worker] = 0
        self._wake_next()

    def withdraw(self, worker: Member) -> None:
        """Keep a worker that is full, failing or finished from delaying the others."""
        if worker in self.waiting:
            self.waiting.remove(worker)
        self.release(worker)

    def _wake_next(self) -> None:
        if self.waiting and self.free > 0:
            self.waiting[0].wake()
