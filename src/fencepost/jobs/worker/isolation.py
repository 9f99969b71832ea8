"""Find the job that kills its worker, by running each suspect alone.

When a process dies, any of its jobs may be the cause. The server therefore dead-letters only a job
that was alone in its process. A job becomes a suspect when it has lost two workers, or one if its
crash limit is lower than three. One loss is usually a deployment or a machine failure, and running
all jobs of that worker one at a time would stall the queue.

A worker that claims a suspect stops claiming, waits for its other jobs, and then runs the suspect.
All workers in the process take part, because a crash ends them all.
"""

from __future__ import annotations

import threading
from typing import Final, Protocol

from fencepost._core.forks import PerProcess
from fencepost.jobs.job import Job
from fencepost.jobs.scripts import Counts

_LOST_REASON: Final = "lost by worker "  # _reclaim.lua stores this. Any later outcome replaces it.


def is_suspect(counts: Counts, max_crashes: int) -> bool:
    """Return whether a job must run alone."""
    losses = counts.crashes + counts.unseen  # Unseen claims expired without being confirmed.
    return counts.reason.startswith(_LOST_REASON) and losses >= min(2, max_crashes - 1)


class Member(Protocol):
    """A worker, as the other workers of its process see it."""

    @property
    def busy(self) -> bool:
        """Whether it is running jobs, or waiting for the reply to a poll that may claim some."""

    def wake_threadsafe(self) -> None:
        """Make it poll soon."""


class Isolation(PerProcess):
    """Reserves the process for one suspect at a time. All methods are thread-safe."""

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self.workers: set[Member] = set()
        self.suspect: Job | None = None

    def reserve(self, job: Job) -> bool:
        """Stop all workers from claiming. Return False if another suspect came first."""
        with self._lock:
            self.suspect = self.suspect or job
            return self.suspect is job

    def release(self) -> None:
        """Let the workers claim again."""
        self.suspect = None
        for worker in list(self.workers):
            worker.wake_threadsafe()

    def is_shared(self, worker: Member) -> bool:
        """Return whether another worker in the process may run a job at any moment."""
        return any(
            other is not worker and (self.suspect is None or other.busy)
            for other in list(self.workers)
        )


isolation: Final = Isolation()
