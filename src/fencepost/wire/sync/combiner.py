"""Combine the reads of many threads into pipelines."""

from __future__ import annotations

import socket
import sys
import threading
from collections import deque
from collections.abc import Callable, Sequence
from copy import copy
from os import close, pipe, read, write
from time import monotonic
from typing import Any, Final

from fencepost._core.script import Call
from fencepost.wire.failures import lost

Exchange = Callable[[Sequence["Call[Any]"], float], list[Any]]
MAX_DIRECT: Final = 4  # Threads that may read on their own connections at the same time.
MAX_BATCH: Final = 64
_MAX_WAIT: Final = 0.05  # Seconds after which the oldest batch goes before the newest.
_SLOW_WAKEUP: Final = 0.004  # A slower wake-up means that a CPU-bound thread holds the GIL.


class _WakePipe:
    """Wakes one thread for each byte written.

    Unlike releasing a lock, writing to a pipe also releases the GIL for the woken thread.
    """

    __slots__ = ("read_fd", "write_fd")

    def __init__(self) -> None:
        self.read_fd, self.write_fd = pipe()

    def __del__(self, close: Callable[[int], None] = close) -> None:
        if hasattr(self, "read_fd"):
            close(self.read_fd)
            close(self.write_fd)


class Batch:
    """Threads whose reads are sent together."""

    __slots__ = ("all_woken", "calls", "created_at", "outcomes", "pipe", "woken_at")

    def __init__(self, pipe: _WakePipe) -> None:
        self.pipe = pipe
        # One entry per thread still in the batch, plus None for the sender. A thread that leaves
        # pops any entry, so the one that pops None is the last.
        self.calls: list[Call[Any] | None] = [None]
        self.outcomes: dict[Call[Any], Any] | None = None
        self.woken_at = 0.0  # When the latest wake-up was sent.
        self.all_woken = False
        self.created_at = monotonic()

    def wait(self, call: Call[Any]) -> Any:
        """Block until the batch has been sent, and return the reply or error for ``call``."""
        read(self.pipe.read_fd, 1)
        # A thread that left an earlier batch can leave a spare wake-up.
        while self.outcomes is None:
            read(self.pipe.read_fd, 1)
        outcome = self.outcomes.get(call, self)
        if outcome is self:
            return lost("the exchange was interrupted")
        # Each thread raises its own copy.
        return copy(outcome) if isinstance(outcome, Exception) else outcome


class Combiner:
    """Groups the reads of concurrent threads into batches.

    A few threads are fastest with a connection each. With hundreds, switching between threads costs
    several times more than the reads. Threads beyond ``MAX_DIRECT`` therefore join a batch, and the
    last thread to finish its own read sends the whole batch. Identical reads share one reply, which
    is requested only after all of them have joined.

    The threads of a batch wake each other one at a time. If all woke at once, each would wake
    twice: once to find the GIL taken, and again when it is free. A waiting thread has no timer of
    its own; it is bounded by the deadlines of the threads that send.

    Only reads that are expected to be small belong here, because a large reply delays the whole
    batch.

    Args:
        exchange: Pipelines calls by a deadline and returns a reply or an error for each. It
            raises only exceptions that are meant for the calling thread.
    """

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        # Greenlets switch cheaply, and one that blocked on a pipe would block them all.
        self._max_direct = MAX_DIRECT if socket.socket.__module__ == "socket" else sys.maxsize
        self._lock = threading.Lock()  # Guards the fields below and the open batch.
        self._active = 0  # Direct readers. A batch in progress counts as the maximum.
        self._waiting: deque[Batch] = deque()  # New reads join the last batch.
        self._pipes: list[_WakePipe] = []  # Unused pipes.

    def begin(self, call: Call[Any]) -> Batch | None:
        """Join a batch, or return None if the caller should read directly. ``end`` must follow."""
        with self._lock:
            waiting = self._waiting
            if waiting and len(waiting[-1].calls) <= MAX_BATCH:
                batch = waiting[-1]
            elif self._active < self._max_direct and not waiting:
                self._active += 1
                return None
            else:
                try:
                    batch = Batch(self._pipes.pop() if self._pipes else _WakePipe())
                except OSError:  # Too many open files.
                    self._active += 1
                    return None
                waiting.append(batch)
            batch.calls.append(call)
            return batch

    def end(self, batch: Batch | None, deadline: float) -> None:
        """Wake the next thread of the batch. The last thread to leave sends the next batch.

        This is one function, and it raises only at its end, so that even a thread at the recursion
        limit wakes the others.

        Args:
            batch: The result of ``begin``.
            deadline: The ``monotonic()`` time by which sending must finish.
        """
        failure: BaseException | None = None
        while batch is None or batch.calls.pop() is None:
            with self._lock:
                if batch is None:
                    self._active -= 1
                else:
                    self._active -= self._max_direct
                    self._pipes.append(batch.pipe)
                if self._active or not self._waiting:
                    break
                self._active += self._max_direct
                # Prefer the newest batch, whose stacks are still in the CPU cache.
                starving = monotonic() - self._waiting[0].created_at > _MAX_WAIT
                batch = self._waiting.popleft() if starving else self._waiting.pop()
            outcomes: dict[Call[Any], Any] = {}
            try:
                if calls := [call for call in dict.fromkeys(batch.calls) if call is not None]:
                    outcomes = dict(zip(calls, self._exchange(calls, deadline), strict=True))
            except BaseException as error:
                failure = error
            batch.outcomes = outcomes
            batch.woken_at = monotonic()
        else:
            if batch.outcomes is not None and not batch.all_woken:
                now = monotonic()
                batch.all_woken = now - batch.woken_at > _SLOW_WAKEUP
                batch.woken_at = now
                write(batch.pipe.write_fd, bytes(len(batch.calls)) if batch.all_woken else b"\0")
        if failure is not None:
            raise failure
