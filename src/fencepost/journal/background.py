"""Runs a flusher in a task or a thread for the duration of a ``with`` block."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any

from fencepost._core.background import BackgroundTask
from fencepost._core.port import Cancelled
from fencepost._core.sync import Thread

Work = Callable[[Callable[[], bool]], Coroutine[Any, Any, None]]
"""A flush loop. It runs until the function passed to it returns True."""


@contextlib.asynccontextmanager
async def in_a_task(name: str, work: Work) -> AsyncIterator[None]:
    """Run ``work`` in a task, and cancel it when the block exits."""
    # The flag also stops a loop whose data source swallows the cancellation.
    task: BackgroundTask = BackgroundTask(
        f"fencepost-flusher-{name}", lambda: work(lambda: task.stopping)
    )
    async with task:
        yield


@contextlib.contextmanager
def in_a_thread(name: str, work: Work) -> Iterator[None]:
    """Run ``work`` in a thread. When the block exits, its next port call raises ``Cancelled``."""
    thread = Thread(work(lambda: False), f"fencepost-flusher-{name}")
    try:
        yield
    finally:
        thread.cancel()
        with contextlib.suppress(Cancelled):
            thread.join()
