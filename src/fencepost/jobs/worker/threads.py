"""Daemon threads for sync handlers.

``ThreadPoolExecutor`` is not used, because it joins its threads at exit. One hung handler would
then keep the process alive forever.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from collections.abc import Callable
from typing import Any

from fencepost._core.aio import close_connections

CallResult = tuple[Any, BaseException | None]
_Call = tuple[Callable[[], Any], asyncio.Future[CallResult]]


class HandlerThreads:
    """Starts a thread whenever none is idle. Use it from one event loop only."""

    def __init__(self) -> None:
        self._calls = queue.SimpleQueue[_Call | None]()
        self._started = 0
        self._busy = 0

    def submit(
        self, function: Callable[[], Any], *, interruptible: bool = False
    ) -> asyncio.Future[CallResult]:
        """Call ``function`` in a thread. The future gets its value and its exception, if any."""
        if self._busy == self._started:
            threading.Thread(
                target=self._work, name=f"fencepost-job-{self._started}", daemon=True
            ).start()
            self._started += 1
        self._busy += 1
        future = asyncio.get_running_loop().create_future()
        self._calls.put((function, future))
        return future

    async def interrupt(self, future: asyncio.Future[CallResult]) -> None:
        """Stop an ``interruptible`` call if that is possible, which it is only in a child process."""

    def close(self) -> None:
        """Let each thread exit after its current call."""
        for _ in range(self._started):
            self._calls.put(None)

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            self._run(*call)
            del call  # An idle thread must not keep the job's arguments alive.
        close_connections()

    def _run(self, function: Callable[[], Any], future: asyncio.Future[CallResult]) -> None:
        result: CallResult
        try:
            result = function(), None
        except BaseException as error:
            result = None, error
        with contextlib.suppress(RuntimeError):  # The worker's event loop is closed.
            future.get_loop().call_soon_threadsafe(self._deliver, future, result)

    def _deliver(self, future: asyncio.Future[CallResult], result: CallResult) -> None:
        self._busy -= 1
        if not future.done():
            future.set_result(result)
