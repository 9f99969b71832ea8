"""Wait for a pub/sub message, and fall back to polling while there is no subscription."""

import asyncio
import contextlib
import threading
from dataclasses import dataclass
from functools import partial
from typing import Final

from fencepost.wire.push.subscriber import Subscriber

SUBSCRIBE_TIMEOUT: Final = 0.5
"""Seconds to wait for the server to confirm a subscription."""
POLL: Final = 0.1
"""Seconds between polls of a waiter whose subscription is not confirmed."""


@dataclass(eq=False, repr=False)
class _Waiter:
    subscriber: Subscriber
    channel: str
    message: str
    poll: float = POLL

    def __post_init__(self) -> None:
        """Create the events of this kind of waiter."""

    def close(self) -> None:
        """Unsubscribe."""
        self.subscriber.remove(self.channel, self.message)


class AsyncWaiter(_Waiter):
    """Lets a coroutine wait for one pub/sub message.

    Args:
        subscriber: The client's subscriber.
        channel: The channel to subscribe to.
        message: The message to wait for. It must be unique among the channel's waiters.
        poll: Maximum seconds per wait while the subscription is not confirmed.
    """

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._notified = asyncio.Event()
        self._ready = asyncio.Event()

    async def listen(self) -> None:
        """Subscribe, and wait briefly for the server's confirmation."""
        confirm = partial(self._set, self._ready)
        self.subscriber.add(self.channel, self.message, self.notify, confirm)
        if not self.subscriber.failing:
            await _wait(self._ready, SUBSCRIBE_TIMEOUT)

    async def wait(self, seconds: float) -> None:
        """Wait up to ``seconds`` for a notification since the previous wait."""
        await _wait(self._notified, seconds if self._ready.is_set() else min(seconds, self.poll))
        self._notified.clear()

    def notify(self) -> None:
        """End the current or next wait. Any thread may call this."""
        self._set(self._notified)

    def _set(self, event: asyncio.Event) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(event.set)


async def _wait(event: asyncio.Event, seconds: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


class SyncWaiter(_Waiter):
    """Lets a thread wait for one pub/sub message. The arguments match ``AsyncWaiter``."""

    def __post_init__(self) -> None:
        self._notified = threading.Event()
        self._ready = threading.Event()

    def listen(self) -> None:
        """Subscribe, and wait briefly for the server's confirmation."""
        self.subscriber.add(self.channel, self.message, self.notify, self._ready.set)
        if not self.subscriber.failing:
            self._ready.wait(SUBSCRIBE_TIMEOUT)

    def wait(self, seconds: float) -> None:
        """Wait up to ``seconds`` for a notification since the previous wait."""
        self._notified.wait(seconds if self._ready.is_set() else min(seconds, self.poll))
        self._notified.clear()

    def notify(self) -> None:
        """End the current or next wait. Any thread may call this."""
        self._notified.set()
