"""Where a flusher works while a block runs: in a task, or in a thread."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any

from fencepost._core.aio import new_task
from fencepost._core.port import Cancelled
from fencepost._core.sync import Thread

Work = Callable[[Callable[[], bool]], Coroutine[Any, Any, None]]
"""Flushes until what it is given says that it is to stop."""


@contextlib.asynccontextmanager
async def in_a_task(name: str, work: Work) -> AsyncIterator[None]:
    """Let a flusher work while the block runs; the end cuts short what it waits for."""
    stopping = False
    task = new_task(work(lambda: stopping), f"fencepost-flusher-{name}")
    try:
        yield
    finally:
        stopping = True  # for a source that swallows the cancel
        task.cancel()
        await asyncio.wait((task,))  # not awaited itself: a cancel of this caller must be seen
        if not task.cancelled():
            task.result()


@contextlib.contextmanager
def in_a_thread(name: str, work: Work) -> Iterator[None]:
    """The same in a thread, each step of which raises once it is cancelled."""
    thread = Thread(work(lambda: False), f"fencepost-flusher-{name}")
    try:
        yield
    finally:
        thread.cancel()
        with contextlib.suppress(Cancelled):
            thread.join()
