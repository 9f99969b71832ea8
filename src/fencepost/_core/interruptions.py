"""Releases what an interrupted caller holds on the server, so that others need not wait for its expiry.

An *interruption* is a ``BaseException`` that ends a caller at one of its waits, such as ``gevent.Timeout``,
``KeyboardInterrupt``, ``SystemExit`` or ``asyncio.CancelledError``.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from fencepost._core.outage import with_fallback
from fencepost._core.port import Cancelled, Port
from fencepost._core.sync import Thread
from fencepost._libraries.asyncio import detach
from fencepost.errors import FencepostError

_RELEASE_WAIT: Final = 0.1


async def release_if_interrupted(
    io: Port, error: BaseException, release: Callable[[], Awaitable[object]]
) -> None:
    """Run ``release`` in the background if ``error`` is an interruption, and ignore its failure.

    An unresponsive server may have caused the interruption, so the caller waits for only 0.1 s. That
    lets the release finish before its process or event loop ends. ``Cancelled`` does not count,
    because it forbids further calls.
    """
    if isinstance(error, Exception | GeneratorExit | Cancelled):
        return

    async def run() -> None:
        with contextlib.suppress(FencepostError), with_fallback():
            await release()

    with contextlib.suppress(RuntimeError):  # No thread can be started.
        task = io.spawn(run())
        if isinstance(task, Thread):
            task._thread.join(_RELEASE_WAIT)  # noqa: SLF001
        elif isinstance(task, asyncio.Task):
            await asyncio.wait([detach(task)], timeout=_RELEASE_WAIT)
