"""Wait for a condition instead of sleeping for a fixed time."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

PATIENCE = 30.0
"""The number of seconds after which a wait fails the test."""


def _pauses(condition):
    """Yield the pause before each further check. A long wait stops using a whole core."""
    start = time.monotonic()
    while not condition():
        waited = time.monotonic() - start
        assert waited < PATIENCE, "the condition never came true"
        yield 0 if waited < 0.1 else 0.001


async def until(condition: Callable[[], bool]) -> None:
    """Run the event loop until ``condition()`` is true."""
    for pause in _pauses(condition):
        await asyncio.sleep(pause)


def until_sync(condition: Callable[[], bool]) -> None:
    """Block until ``condition()`` is true."""
    for pause in _pauses(condition):
        time.sleep(pause)
