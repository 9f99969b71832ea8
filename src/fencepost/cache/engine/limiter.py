"""Limits on concurrent loads: ``max_loads`` and ``max_loads_total``.

A load needs a local slot. With ``max_loads_total``, it then needs a permit of a distributed semaphore.
Permits are leases, so those of a crashed process expire. While the server is down, ``on_down`` decides
whether loads run without one.
"""

import asyncio
import contextlib
import threading
from abc import abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

from fencepost._core.aio import clock
from fencepost._core.background import BackgroundThread
from fencepost._core.forks import PerProcess
from fencepost._core.port import run_sync
from fencepost._libraries.asyncio import detach, new_task
from fencepost.cache.options import CacheOptions
from fencepost.cache.protocol.context import SERVER_FAILURES
from fencepost.errors import FencepostError, LockTimeout, Overloaded
from fencepost.lock import AsyncLease, AsyncSemaphore, Lease, Semaphore
from fencepost.lock.context import SemaphoreFactory

_MAX_QUEUE: Final = 10_000
_MAX_HOLD: Final = 3600.0
"""Seconds after which a process in which no load returns loses its permits."""
_RELEASE_WAIT: Final = 0.1
"""Seconds that a thread waits for the release of its permit."""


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

    def __init__(self, limit: int, timeout: float) -> None:
        self._limit, self._timeout = limit, timeout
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
        if len(slots.queue) >= _MAX_QUEUE:
            raise _too_many(self._limit, _MAX_QUEUE)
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
    """A first-in, first-out semaphore for threads, with a bounded queue and a timeout.

    ``threading.Semaphore`` loses a wake-up if the woken thread is interrupted. Under gevent it also
    switches greenlets inside ``release()``, where a ``gevent.Timeout`` would skip the caller's cleanup.
    """

    def __init__(self, limit: int, timeout: float) -> None:
        self._limit, self._timeout = limit, timeout
        super().__init__()

    def _init_process_state(self) -> None:
        self._lock = threading.Lock()
        self._used = 0
        self._queue: deque[threading.Event] = deque()  # A waiter's event is set once it has a slot.

    def acquire(self, wait: bool = True) -> bool:
        """Acquire a slot. Returns False only if none is free and ``wait`` is false.

        Raises:
            TooManyLoads: The queue is full or the timeout has passed.
        """
        with self._lock:
            if self._used < self._limit:
                self._used += 1
                return True
            if not wait:
                return False
            if len(self._queue) >= _MAX_QUEUE:
                raise _too_many(self._limit, _MAX_QUEUE)
            waiter = threading.Event()
            self._queue.append(waiter)
        try:
            if not waiter.wait(self._timeout):
                raise _too_many(self._limit, len(self._queue))
        except BaseException:
            self._leave(waiter)
            raise
        return True

    def _leave(self, waiter: threading.Event) -> None:
        """Leave the queue, or pass on the slot that has just arrived."""
        with self._lock:
            if waiter in self._queue:
                self._queue.remove(waiter)
                return
        self.release()

    def release(self) -> None:
        """Release a slot."""
        with self._lock:
            if self._queue:
                self._queue.popleft().set()
            elif self._used:  # A forked child may release a slot of its parent.
                self._used -= 1


def load_semaphore[S](client: SemaphoreFactory[S], name: str, options: CacheOptions) -> S | None:
    """Return the semaphore of a cache, or None if it has no ``max_loads_total``."""
    if options.max_loads_total is None:
        return None
    ttl = max(options.lease, 0.1)
    max_hold = max(_MAX_HOLD, options.load_timeout, ttl)
    return client.semaphore(
        f"cache:{name}", permits=options.max_loads_total, ttl=ttl, max_hold=max_hold
    )


class _Permits[L: (AsyncLimiter, SyncLimiter), S, P](PerProcess):
    """The permits of this process. They are interchangeable, so any load may release any permit."""

    def __init__(
        self, local: L, semaphore: S, options: CacheOptions, server_down: Callable[[], bool]
    ) -> None:
        self._local: L = local
        self._semaphore = semaphore
        self._total = options.max_loads_total
        self._timeout = options.load_timeout
        self._load_when_down = options.on_down == "load"
        self._server_down = server_down
        super().__init__()

    def _init_process_state(self) -> None:
        # The next to be released is on the right. None stands for a load without a permit.
        self._permits: deque[P | None] = deque()

    @abstractmethod
    async def _take(self, timeout: float) -> P:
        """Wait for a permit of the semaphore."""

    async def _add_permit(self, began: float, wait: bool) -> bool:
        """Get a permit for a local slot, or release the slot. The two share one timeout."""
        timeout = max(self._timeout - (clock() - began), 0.0) if wait else 0.0
        permit, admitted = None, False
        try:
            if not (self._load_when_down and self._server_down()):
                permit = await self._take(timeout)
            admitted = True
        except LockTimeout as error:
            if wait:
                raise TooManyLoads(
                    f"too many concurrent loads ({self._total} running in all processes); "
                    "increase max_loads_total if the data source can handle more"
                ) from error
        except SERVER_FAILURES:
            if not self._load_when_down:
                raise
            admitted = True
        finally:
            if not admitted:
                self._local.release()
            elif permit is None:
                self._permits.append(None)
            else:
                self._permits.appendleft(permit)
        return admitted

    def _pop(self) -> P | None:
        """Return a permit to release. Loads without a permit are counted as finishing first.

        The oldest permit is next. While loads keep overlapping, it would otherwise reach
        ``_MAX_HOLD`` and expire, and another load could take its place.
        """
        return self._permits.pop() if self._permits else None


class AsyncFleetLimiter(_Permits[AsyncLimiter, AsyncSemaphore, AsyncLease]):
    """An ``AsyncLimiter`` combined with a distributed semaphore."""

    async def _take(self, timeout: float) -> AsyncLease:
        return await self._semaphore._admit(timeout)  # noqa: SLF001

    async def acquire(self, wait: bool = True) -> bool:
        began = clock()
        return await self._local.acquire(wait) and await self._add_permit(began, wait)

    def release(self) -> None:
        if self._local.release() and (permit := self._pop()) is not None:
            detach(new_task(_release_async(permit)))

    def retain(self) -> None:
        self._local.retain()


class SyncFleetLimiter(_Permits[SyncLimiter, Semaphore, Lease]):
    """A ``SyncLimiter`` combined with a distributed semaphore."""

    async def _take(self, timeout: float) -> Lease:
        return self._semaphore._admit(timeout)  # noqa: SLF001

    def acquire(self, wait: bool = True) -> bool:
        began = clock()
        return self._local.acquire(wait) and run_sync(self._add_permit(began, wait))

    def release(self) -> None:
        permit = self._pop()
        self._local.release()
        if permit is None:
            return
        # Use another thread, so that an unresponsive server does not delay the caller.
        thread = BackgroundThread("fencepost-permit-release", partial(_release_sync, permit))
        try:
            thread.start()
        except RuntimeError:  # The system cannot create more threads.
            _release_sync(permit)
        else:
            thread.join(_RELEASE_WAIT)


async def _release_async(permit: AsyncLease) -> None:
    with contextlib.suppress(FencepostError):  # The lease renewer retries a failed release.
        await permit.release()


def _release_sync(permit: Lease) -> None:
    with contextlib.suppress(FencepostError):  # The lease renewer retries a failed release.
        permit.release()
