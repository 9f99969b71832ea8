"""A small thread pool that tolerates exceptions from signal handlers.

An exception inside ``ThreadPoolExecutor.submit`` can leak one of its locks, after which the executor
hangs forever. Here the submitting thread only uses a queue and a lock that are implemented in C.
"""

from __future__ import annotations

import contextlib
import queue
import threading
from collections.abc import Callable
from typing import Final

from fencepost._core.background import BackgroundThread

_IDLE_TIMEOUT: Final = 30.0


class Workers:
    """Runs functions in up to ``size`` threads, which start on demand and exit when idle."""

    def __init__(self, name: str, size: int) -> None:
        self._queue: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._threads = [BackgroundThread(f"{name}_{n}", self._run_next) for n in range(size)]
        self._lock = threading.Lock()
        self._busy = 0
        self._closed = False

    def submit(self, function: Callable[[], None]) -> None:
        """Run ``function`` in a worker, or in this thread if no thread can be started."""
        self._queue.put(function)
        try:
            self._threads[0].start()
        except RuntimeError:  # For example, the interpreter is shutting down.
            with contextlib.suppress(queue.Empty):
                while True:
                    self._queue.get_nowait()()

    def close(self) -> None:
        """Let the threads exit as soon as the queue is empty."""
        self._closed = True
        self._pass_on_close()

    def _run_next(self) -> float | None:
        try:
            function = self._queue.get(block=not self._closed, timeout=_IDLE_TIMEOUT)
        except queue.Empty:
            self._pass_on_close()
            return None
        with self._lock, contextlib.suppress(RuntimeError):  # No further thread can start.
            self._busy += 1
            for thread in self._threads[: self._busy + 1]:  # Keep one spare.
                if not thread.running and not self._closed:
                    thread.start()
        try:
            function()
        finally:
            with self._lock:
                self._busy -= 1
        return 0.0

    def _pass_on_close(self) -> None:
        if self._closed:
            self._queue.put(lambda: None)  # Wakes the next idle thread.
