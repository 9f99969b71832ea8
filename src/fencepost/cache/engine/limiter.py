"""Limits on the concurrent loads of one process: ``max_loads`` and ``max_queue``."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from weakref import WeakKeyDictionary

from fencepost._core.forks import PerProcess
from fencepost.errors import Overloaded


class TooManyLoads(Overloaded):
    """A load limit was reached. This is not a failure of the server."""


def _too_many(running: int, queued: int) -> TooManyLoads:
    return TooManyLoads(
        f"too many concurrent loads ({running} running, {queued} queued); "
        "increase max_loads if the data source can handle more"
    )


class _Slots:
    """The slots of one event loop."""

    def __init__(self) -> None:
        self.used = self.retained = 0
        self.queue: deque[asyncio.Future[None]] = deque()

    def release(self) -> bool:
        if self.retained:
            self.retained -= 1
            return False
        while self.queue:
            waiter = self.queue.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return True
        self.used -= 1
        return True


class AsyncLimiter:
    """A first-in, first-out semaphore per event loop, with a bounded queue and a timeout."""

    def __init__(self, limit: int, max_queue: int, timeout: float) -> None:
        self._limit, self._max_queue, self._timeout = limit, max_queue, timeout
        self._loops: WeakKeyDictionary[asyncio.AbstractEventLoop, _Slots] = WeakKeyDictionary()

    async def acquire(self, wait: bool = True) -> bool:
        """Acquire a slot. Returns False only if none is free and ``wait`` is false.

        Raises:
            TooManyLoads: The queue is full or the timeout has passed.
        """
        loop = asyncio.get_running_loop()
        slots = self._loops.get(loop)
        if slots is None:
            slots = self._loops[loop] = _Slots()
        if slots.used < self._limit:
            slots.used += 1
            return True
        if not wait:
            return False
        if len(slots.queue) >= self._max_queue:
            raise _too_many(self._limit, self._max_queue)
        waiter: asyncio.Future[None] = loop.create_future()
        slots.queue.append(waiter)
        timer = loop.call_later(self._timeout, waiter.cancel)
        try:
            await waiter
        except BaseException as error:
            if waiter.done() and not waiter.cancelled():
                slots.release()  # The task was cancelled just as it received a slot.
            elif waiter in slots.queue:
                slots.queue.remove(waiter)
            task = asyncio.current_task()
            if waiter.cancelled() and task is not None and not task.cancelling():
                raise _too_many(self._limit, len(slots.queue)) from error  # The timer fired.
            raise
        finally:
            timer.cancel()
        return True

    def release(self) -> bool:
        """Release a slot. Returns False if the slot was retained instead."""
        return self._loops[asyncio.get_running_loop()].release()

    def retain(self) -> None:
        """Ignore the next ``release()``, because an abandoned thread is still loading."""
        self._loops[asyncio.get_running_loop()].retained += 1


class SyncLimiter(PerProcess):
    """A semaphore for threads, with a bounded queue and a timeout."""

    def __init__(self, limit: int, max_queue: int, timeout: float) -> None:
        self._limit, self._max_queue, self._timeout = limit, max_queue, timeout
        super().__init__()

    def _init_process_state(self) -> None:
        self._slots = threading.BoundedSemaphore(self._limit)
        self._lock = threading.Lock()
        self._waiting = 0

    def acquire(self, wait: bool = True) -> bool:
        """Acquire a slot. Returns False only if none is free and ``wait`` is false.

        Raises:
            TooManyLoads: The queue is full or the timeout has passed.
        """
        if self._slots.acquire(blocking=False):
            return True
        if not wait:
            return False
        with self._lock:
            if self._waiting >= self._max_queue:
                raise _too_many(self._limit, self._max_queue)
            self._waiting += 1
        try:
            if not self._slots.acquire(timeout=self._timeout):
                raise _too_many(self._limit, self._waiting)
        finally:
            with self._lock:
                self._waiting -= 1
        return True

    def release(self) -> None:
        """Release a slot."""
        self._slots.release()
