"""Callers that come while a batch is under way form the next one: one flush, one WAIT, for all of them.

At most one batch of a group is under way. Who gives up waiting leaves the others alone, and the work
for them goes on.

Callers who ask again as soon as they are answered would fall into two halves that take turns, each
half a batch. So with ``patience`` a batch begins only when as many have come as were answered last
and waited meanwhile, or when a part of the time that the last batch took has passed.
"""

from __future__ import annotations

import asyncio
import copy
import os
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from time import monotonic
from typing import Any, Generic, TypeVar

from fencepost._core.aio import new_task

A = TypeVar("A")
R = TypeVar("R")


class NotStarted(TimeoutError):
    """The time was over before the batch began: nothing was done for this caller, nor will be."""


class _Waiting(Generic[A, R]):
    """The callers of one event loop."""

    def __init__(self) -> None:
        self.queue: list[tuple[A, asyncio.Future[R]]] = []
        self.taken = 0  # how many have left the queue: who came as a lower number is not in it
        self.task: asyncio.Task[None] | None = None
        self.last = _Last()
        self.complete: asyncio.Future[None] | None = None  # somebody waits for the rest to come
        self.batch: list[tuple[A, asyncio.Future[R]]] = []  # under way
        self.callers = 0  # of the batch and the queue, when they were answered ahead of its end
        # One timer for all: a timer a caller would cost as much as all the rest of a join.
        self.limits: deque[tuple[float, asyncio.Future[R], int, float]] = deque()
        self.timer: asyncio.TimerHandle | None = None


class _Last:
    """The batch before: how many may come now, and until when they are waited for."""

    __slots__ = ("expected", "until")

    def __init__(self) -> None:
        self.expected, self.until = 0, 0.0

    def note(self, expected: int, began: float, patience: float) -> None:
        now = monotonic()
        self.expected, self.until = expected, now + patience * (now - began)

    def wait(self, there: int) -> float:
        """Seconds to wait for the rest, when so many are there."""
        return self.until - monotonic() if there < self.expected else 0.0


class AsyncGroupCommit(Generic[A, R]):
    """The group of an event loop; each loop has its own.

    Args:
        work: Does a batch; a result each, in order. Its error is everybody's.
        most: Callers a batch.
        patience: How long to wait for those who come back, as a part of what the last batch took.
    """

    def __init__(
        self,
        work: Callable[[Sequence[A]], Awaitable[Sequence[R]]],
        most: int,
        patience: float = 0.0,
    ) -> None:
        self._work = work
        self._most = most
        self._patience = patience
        self._loops: dict[asyncio.AbstractEventLoop, _Waiting[A, R]] = {}

    async def join(self, one: A, within: float) -> R:
        """Wait for a batch that begins after this call, with ``one`` in it.

        Raises:
            NotBegun: Its batch did not begin within so many seconds, and does not any more.
            TimeoutError: It was not done within so many seconds; it may be yet.
            Exception: The batch's own error.
        """
        loop = asyncio.get_running_loop()
        waiting = self._loops.get(loop)
        if waiting is None:
            for old in [one for one in list(self._loops) if one.is_closed()]:
                self._loops.pop(old, None)
            waiting = self._loops[loop] = _Waiting()
        future: asyncio.Future[R] = loop.create_future()
        number = waiting.taken + len(waiting.queue)
        waiting.queue.append((one, future))
        if waiting.task is None:
            # A task of its own: whoever is cancelled takes nobody along.
            waiting.task = new_task(self._serve(waiting), "fencepost-group")
        elif waiting.complete is not None and len(waiting.queue) >= waiting.last.expected:
            _arrived(waiting.complete)
        limits, limit = waiting.limits, loop.time() + within
        while limits and limits[0][1].done():
            limits.popleft()
        if limits and limit < limits[-1][0]:  # out of order: a timer of its own
            timer = loop.call_at(limit, _expire, waiting, future, number, within)
            try:
                return await future
            finally:
                timer.cancel()
        limits.append((limit, future, number, within))
        if waiting.timer is None:
            waiting.timer = loop.call_at(limit, _sweep, loop, waiting)
        return await future

    async def _serve(self, waiting: _Waiting[A, R]) -> None:
        try:
            while waiting.queue:
                await self._gather(waiting)
                batch = waiting.queue[: self._most]
                del waiting.queue[: self._most]
                waiting.taken += len(batch)
                batch = [(one, future) for one, future in batch if not future.done()]
                if not batch:
                    continue
                waiting.batch, waiting.callers, began = batch, 0, monotonic()
                try:
                    results = await self._work([one for one, _ in batch])
                except Exception as error:
                    for _, future in batch:
                        if not future.done():
                            future.set_exception(copy_error(error))
                    continue
                except BaseException:
                    for _, future in batch:
                        future.cancel()
                    raise
                for (_, future), result in zip(batch, results, strict=True):
                    if not future.done():
                        future.set_result(result)
                callers = waiting.callers or len(batch) + len(waiting.queue)
                waiting.last.note(min(callers, self._most), began, self._patience)
        finally:
            waiting.task, waiting.batch = None, []
            for _, future in waiting.queue:
                future.cancel()
            waiting.taken += len(waiting.queue)
            waiting.queue.clear()

    def answer(self, results: Sequence[R | None]) -> None:
        """Answer callers of the batch under way ahead of its end; None: not yet."""
        waiting = self._loops[asyncio.get_running_loop()]
        waiting.callers = waiting.callers or len(waiting.batch) + len(waiting.queue)
        for (_, future), result in zip(waiting.batch, results, strict=True):
            if result is not None and not future.done():
                future.set_result(result)

    async def _gather(self, waiting: _Waiting[A, R]) -> None:
        """Wait a little for those who come back."""
        seconds = waiting.last.wait(len(waiting.queue))
        if seconds <= 0:
            return
        loop = asyncio.get_running_loop()
        waiting.complete = loop.create_future()
        timer = loop.call_later(seconds, _arrived, waiting.complete)
        try:
            await waiting.complete
        finally:
            timer.cancel()
            waiting.complete = None


def _arrived(complete: asyncio.Future[None]) -> None:
    if not complete.done():
        complete.set_result(None)


def _sweep(loop: asyncio.AbstractEventLoop, waiting: _Waiting[Any, Any]) -> None:
    """Expire those whose time is over, and come again when the next one's is."""
    limits, waiting.timer = waiting.limits, None
    while limits and (limits[0][1].done() or limits[0][0] <= loop.time()):
        _, future, number, within = limits.popleft()
        _expire(waiting, future, number, within)
    if limits:
        waiting.timer = loop.call_at(limits[0][0], _sweep, loop, waiting)


def _expire(
    waiting: _Waiting[Any, Any], future: asyncio.Future[Any], number: int, within: float
) -> None:
    if not future.done():
        future.set_exception(_late(within, begun=number < waiting.taken))


def _late(within: float, begun: bool) -> TimeoutError:
    if begun:
        return TimeoutError(f"not done within {within:g} s")
    return NotStarted(f"not begun within {within:g} s")


def copy_error(error: Exception) -> Exception:
    """The error for one of many: each caller adds a traceback of its own."""
    try:
        own = copy.copy(error)
    except TypeError:
        own = RuntimeError(str(error))
        own.__cause__ = error
    else:
        own.__cause__ = error.__cause__  # callers look there for what went wrong
    return own.with_traceback(error.__traceback__)


class _Ticket(Generic[A, R]):
    """A thread that waits: woken with its result, or to lead the next batch."""

    __slots__ = ("error", "lead", "one", "result", "woken")

    def __init__(self, one: A) -> None:
        self.one = one
        self.woken = threading.Event()
        self.lead = False
        self.result: R | None = None
        self.error: Exception | None = None


class GroupCommit(Generic[A, R]):
    """The same for threads: the first to come does the batch, and hands the next one on."""

    def __init__(
        self,
        work: Callable[[Sequence[A]], Sequence[R]],
        most: int,
        patience: float = 0.0,
    ) -> None:
        self._work = work
        self._most = most
        self._patience = patience
        self._begin()

    def _begin(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._queue: list[_Ticket[A, R]] = []
        self._busy = False
        self._last = _Last()
        self._complete: threading.Event | None = None  # a leader waits for the rest to come

    def join(self, one: A, within: float) -> R:
        """See ``AsyncGroup.join``."""
        if self._pid != os.getpid():
            self._begin()  # the parent's callers are not ours
        ticket: _Ticket[A, R] = _Ticket(one)
        with self._lock:
            self._queue.append(ticket)
            ticket.lead, self._busy = not self._busy, True
            if self._complete is not None and len(self._queue) >= self._last.expected:
                self._complete.set()
        if not ticket.lead:
            self._wait(ticket, within)
        if ticket.lead:
            self._serve()
        if ticket.error is not None:
            raise copy_error(ticket.error)
        return ticket.result  # type: ignore[return-value]  # set where there is no error

    def _wait(self, ticket: _Ticket[A, R], within: float) -> None:
        try:
            if ticket.woken.wait(within):
                return
        except BaseException:
            self._leave(ticket)
            raise
        begun = self._leave(ticket)
        if begun is not None:
            raise _late(within, begun)

    def _leave(self, ticket: _Ticket[A, R]) -> bool | None:
        """Stop waiting; whether its batch had begun, None if it is over. A leader hands it on."""
        with self._lock:
            if ticket.woken.is_set() and not ticket.lead:
                return None
            begun = ticket not in self._queue
            if not begun:
                self._queue.remove(ticket)
            if ticket.lead:
                ticket.lead = False
                self._hand_on()
            return begun

    def _serve(self) -> None:
        """Do one batch, this thread's among it, and let the next thread do the next."""
        self._gather()
        with self._lock:
            batch = self._queue[: self._most]
            del self._queue[: self._most]
        began = monotonic()
        try:
            results = self._work([ticket.one for ticket in batch])
            for ticket, result in zip(batch, results, strict=True):
                ticket.result = result
        except Exception as error:
            for ticket in batch:
                ticket.error = error
        except BaseException:
            for ticket in batch:
                ticket.error = RuntimeError("the thread that did this for all was interrupted")
            raise
        finally:
            with self._lock:
                expected = min(len(batch) + len(self._queue), self._most)
                self._last.note(expected, began, self._patience)
                for ticket in batch:
                    ticket.lead = False
                    ticket.woken.set()
                self._hand_on()

    def _gather(self) -> None:
        """Wait a little for those who come back."""
        with self._lock:
            seconds = self._last.wait(len(self._queue))
            if seconds <= 0:
                return
            complete = self._complete = threading.Event()
        try:
            complete.wait(seconds)
        finally:
            with self._lock:
                self._complete = None

    def _hand_on(self) -> None:
        self._busy = bool(self._queue)
        if self._queue:
            self._queue[0].lead = True
            self._queue[0].woken.set()
