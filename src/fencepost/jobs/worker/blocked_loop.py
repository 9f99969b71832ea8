"""Report a call that blocks the workers' event loop.

Time limits are timers of that loop, so they cannot fire. The renewers' threads check instead. They only
log, because the call may still return and its job must not run twice at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import sys
import threading
import traceback
from typing import Final
from weakref import WeakValueDictionary

from fencepost._core.aio import clock
from fencepost.jobs.job import Job
from fencepost.jobs.logs.log import ThrottledLog

PROBE_TIMEOUT: Final = 1.0
"""Seconds that the loop gets to run a callback. The whole process may just have been paused."""
_MESSAGE: Final = (
    "job %s of %s is hung after %.0f s, because the call below blocks the event loop and so stops "
    "every queue of this process; declare a job that blocks with def instead of async def, or use "
    "--processes"
)


class LoopMonitor:
    """Logs each blockage of one event loop once, however many workers share that loop.

    Attributes:
        hangs_at: The running coroutines that have a time limit, and when each counts as hung.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.hangs_at: dict[Job, float] = {}
        self._loop = loop
        self._thread_id = threading.get_ident()
        self._lock = threading.Lock()
        self._report_at: float | None = None  # None unless a probe is waiting for the loop.
        self._log = ThrottledLog()

    def check(self) -> None:
        """Log the loop's stack if a job is hung and the loop cannot notice. Call this from a thread."""
        now = clock()
        jobs = self.hangs_at.copy()
        overdue = [job for job in jobs if jobs[job] <= now and not (job.hung or job.ended)]
        if not overdue or not self._is_newly_blocked(now):
            return
        blocking = asyncio.current_task(self._loop)
        job = next((job for job in jobs if job.task is blocking), overdue[0])
        frame = sys._current_frames().get(self._thread_id)  # noqa: SLF001
        stack = "".join(traceback.format_stack(frame)).rstrip() if frame else ""
        args = (job.id, job.name, now - job.started_at)
        self._log.write(logging.ERROR, _MESSAGE, *args, traceback=stack)

    def _is_newly_blocked(self, now: float) -> bool:
        with self._lock:
            if self._report_at is None:
                with contextlib.suppress(RuntimeError):  # The event loop is closed.
                    self._loop.call_soon_threadsafe(self._answer_probe)
                    self._report_at = now + PROBE_TIMEOUT
                return False
            if now < self._report_at:
                return False
            self._report_at = math.inf
            return True

    def _answer_probe(self) -> None:
        with self._lock:
            self._report_at = None


_monitors: Final = WeakValueDictionary[int, LoopMonitor]()


def loop_monitor() -> LoopMonitor:
    """Return the monitor of the running event loop."""
    loop = asyncio.get_running_loop()
    return _monitors.setdefault(id(loop), LoopMonitor(loop))
