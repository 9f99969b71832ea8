"""Small reads of many threads on one connection: whoever is done fetches what the others wait for.

A thread that has a socket to itself pays two switches of the interpreter's lock and a turn of the
server for each read, and with more threads than sockets it queues for one. A few threads are best
served so. Those who come on top are a batch: whoever ends last of those who ask sends what all of
them want, in one write, and reads the replies. Who wants the very same has the same reply, which is
as new as each could have got. (The pattern is known as flat combining; Hendler, Incze, Shavit,
Tzafrir, SPAA 2010.)

What costs is not the exchange, it is to wake a thread. So one is awake at a time: each that is let
through lets the next one through, and the last one fetches the next batch. Were two awake, each
would wake twice: once to find the interpreter taken by the other, and once more when it is free.

Only reads that are small by expectation belong here: a large reply would hold up everybody's.
"""

from __future__ import annotations

import socket
import sys
import threading
from collections import deque
from collections.abc import Callable, Sequence
from copy import copy
from os import close, pipe, read, write
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from fencepost.wire.retry import lost

if TYPE_CHECKING:
    from fencepost._core.script import Call

Exchange = Callable[[Sequence["Call[Any]"], float], list[Any]]
ALONE: Final = 4  # so many threads ask for themselves
BATCH: Final = 64
_PATIENCE: Final = 0.05  # seconds: who waits longer is served before those who came last
_LATE: Final = 0.004  # seconds: who wakes later waits for a thread that computes (for 5 ms each)


class _Gate:
    """Lets a thread through for each byte that is written to its entry.

    A pipe, since who writes to one lets go of the interpreter: who is woken finds it free. A lock
    wakes a thread that must wait again, for the one that woke it.
    """

    __slots__ = ("entry", "exit")

    def __init__(self) -> None:
        self.exit, self.entry = pipe()

    def __del__(self, close: Callable[[int], None] = close) -> None:
        if hasattr(self, "exit"):
            close(self.exit)
            close(self.entry)


class Batch:
    """Threads that are answered together."""

    __slots__ = ("calls", "free", "gate", "opened", "outcomes", "since")

    def __init__(self, gate: _Gate) -> None:
        self.gate = gate
        # One for each who has not left yet, and none for who will fetch the replies. Who leaves takes
        # one out, whichever: who gets the first is the last.
        self.calls: list[Call[Any] | None] = [None]
        self.outcomes: dict[Call[Any], Any] | None = None
        self.opened = 0.0  # when somebody was let through
        self.free = False  # all were
        self.since = monotonic()  # when its first thread came

    def wait(self, call: Call[Any]) -> Any:
        """The outcome of a call of this batch: its reply, or an error that is not raised."""
        read(self.gate.exit, 1)
        while self.outcomes is None:  # who left without having waited was let through all the same
            read(self.gate.exit, 1)
        outcome = self.outcomes.get(call, self)
        if outcome is self:
            return lost("the exchange was interrupted")
        # One each: threads raise them.
        return copy(outcome) if isinstance(outcome, Exception) else outcome


class Carrier:
    """Batches the reads of threads.

    Args:
        exchange: Sends calls in one write until a deadline, and gives an outcome each: a reply, or
            the error that says what became of it. It raises only what is meant for its own thread.
    """

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        # Threads that are none (gevent's) are woken for nothing, and would all stop at a pipe.
        self._alone = ALONE if socket.socket.__module__ == "socket" else sys.maxsize
        self._lock = threading.Lock()  # of all that follows, and of the batches
        self._asking = 0  # threads; a batch counts for as many as may ask for themselves
        self._waiting: deque[Batch] = deque()  # the last one takes in who comes
        self._gates: list[_Gate] = []  # free ones

    def begin(self, call: Call[Any]) -> Batch | None:
        """Join a batch; None where the caller may ask for itself. ``end`` must follow."""
        with self._lock:
            waiting = self._waiting
            if waiting and len(waiting[-1].calls) <= BATCH:
                batch = waiting[-1]
            elif self._asking < self._alone and not waiting:
                self._asking += 1
                return None
            else:
                try:
                    batch = Batch(self._gates.pop() if self._gates else _Gate())
                except OSError:  # too many open files
                    self._asking += 1
                    return None
                waiting.append(batch)
            batch.calls.append(call)
            return batch

    def end(self, batch: Batch | None, deadline: float) -> None:
        """Let the next one of the batch through; the last one fetches what others wait for.

        All in one function, and whatever happens in an exchange is raised at the end: a thread that
        is at the end of its stack, and can call no other, must keep nobody waiting.

        Args:
            batch: What ``begin`` gave.
            deadline: How long that may take, by ``monotonic``.
        """
        failure: BaseException | None = None
        while batch is None or batch.calls.pop() is None:
            with self._lock:
                if batch is None:
                    self._asking -= 1
                else:
                    self._asking -= self._alone
                    self._gates.append(batch.gate)
                if self._asking or not self._waiting:
                    break
                self._asking += self._alone
                # Who came last was awake last: its stack is still in the processor's cache.
                late = monotonic() - self._waiting[0].since > _PATIENCE
                batch = self._waiting.popleft() if late else self._waiting.pop()
            outcomes: dict[Call[Any], Any] = {}
            try:
                if calls := [call for call in dict.fromkeys(batch.calls) if call is not None]:
                    outcomes = dict(zip(calls, self._exchange(calls, deadline), strict=True))
            except BaseException as error:
                failure = error
            batch.outcomes = outcomes
            batch.opened = monotonic()
        else:
            if batch.outcomes is not None and not batch.free:
                now = monotonic()
                batch.free = now - batch.opened > _LATE
                batch.opened = now
                write(batch.gate.entry, bytes(len(batch.calls)) if batch.free else b"\0")
        if failure is not None:
            raise failure
