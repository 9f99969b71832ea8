"""Run a child's sync handlers in its main thread, where a signal can interrupt a blocking call.

The event loop normally runs in the main thread too. It moves to a second thread for the duration of
a sync handler, so that its timers and background tasks continue.
"""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final

from fencepost.jobs.log import log
from fencepost.jobs.pool.reaper import TIME_LIMIT_SIGNAL
from fencepost.jobs.worker.threads import CallResult, HandlerThreads

UNWIND_TIME: Final = 3.0
"""Seconds that an interrupted handler gets for its ``finally`` blocks and sync middleware."""


class MainThread(HandlerThreads):
    """Runs one sync handler at a time.

    Args:
        needed: Whether any sync task has a time limit. All handlers share one thread, because they
            may share objects that are bound to it. Without time limits, that is an ordinary thread.
    """

    def __init__(self, needed: bool) -> None:
        super().__init__()
        self._needed = needed
        self._pending: tuple[Callable[[], Any], asyncio.Future[CallResult]] | None = None

    def submit(
        self, function: Callable[[], Any], *, interruptible: bool = False
    ) -> asyncio.Future[CallResult]:
        """Call ``function`` soon. The future gets its value and its exception, if any."""
        self._needed |= interruptible  # A task may be registered on first use.
        if not self._needed:
            return super().submit(function)
        future = self._loop.create_future()
        self._pending = function, future
        self._loop.stop()
        return future

    async def interrupt(self, future: asyncio.Future[CallResult]) -> None:
        """Interrupt the handler, and wait briefly for it to end."""
        signal.pthread_kill(threading.main_thread().ident or 0, TIME_LIMIT_SIGNAL)
        await asyncio.wait([future], timeout=UNWIND_TIME)

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run ``main`` like ``asyncio.run``, together with the handlers that it submits."""
        with asyncio.Runner() as runner:
            self._loop = loop = runner.get_loop()
            asyncio.set_event_loop(None)  # A sync handler must not find a loop that runs elsewhere.
            task = loop.create_task(main)
            task.add_done_callback(lambda _: loop.stop())
            while not task.done():
                self._run_loop()
                if self._pending is not None:
                    self._call_beside_loop(*self._pending)
                    self._pending = None
            task.result()

    def _call_beside_loop(
        self, function: Callable[[], Any], future: asyncio.Future[CallResult]
    ) -> None:
        finished = self._loop.create_future()

        def run_loop() -> None:
            while not finished.done():
                self._run_loop()

        def stop_loop() -> None:
            finished.set_result(None)
            self._loop.stop()

        thread = threading.Thread(target=run_loop, name="fencepost-jobs-loop", daemon=True)
        thread.start()
        result: CallResult
        try:
            result = function(), None
        except BaseException as error:
            result = None, error
        self._loop.call_soon_threadsafe(stop_loop)
        thread.join()
        future.set_result(result)

    def _run_loop(self) -> None:
        try:
            self._loop.run_forever()
        except (SystemExit, KeyboardInterrupt) as error:
            log.warning("a task raised %r, which does not stop the worker", error)
