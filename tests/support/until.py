"""Wait for a condition instead of sleeping for a fixed time."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

TIMEOUT = 30.0
"""The number of seconds after which a wait fails the test."""


def _pauses(condition, description="the condition holds", timeout=None):
    """Yield the pause before each further check. A long wait stops using a whole core."""
    start = time.monotonic()
    while not condition():
        waited = time.monotonic() - start
        assert waited < (timeout or TIMEOUT), f"timed out waiting until {description}"
        yield 0 if waited < 0.1 else 0.001


async def until(condition: Callable[[], bool]) -> None:
    """Run the event loop until ``condition()`` is true."""
    for pause in _pauses(condition):
        await asyncio.sleep(pause)


def until_sync(condition, description="the condition holds", *, timeout=None, interval=0):
    """Block until ``condition()`` is true, with at least ``interval`` seconds between checks."""
    for pause in _pauses(condition, description, timeout):
        time.sleep(max(pause, interval))
