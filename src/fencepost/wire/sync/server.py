"""One server as threads see it: a pool of sockets, the last one used first.

The rules and the errors are those of ``single.Server``; what differs is that a thread has a socket
to itself for one exchange. The hit path is ``run``: take, pack, send, receive, give back, parse.
"""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections import deque
from copy import copy
from threading import get_ident
from time import monotonic
from typing import TYPE_CHECKING, Any, Final, TypeVar

from fencepost._core import commands
from fencepost._core.aio import clock
from fencepost.errors import FencepostError, OutcomeUnknown, Overloaded, Unavailable
from fencepost.observe import Connected, Disconnected, Hook
from fencepost.wire import resp
from fencepost.wire.endpoint import LOOK, elsewhere, find, runs
from fencepost.wire.handshake import read_time
from fencepost.wire.resp import pack
from fencepost.wire.retry import RECONNECT, RetryState, closed, lost, no_connection
from fencepost.wire.sync.combining import Carrier
from fencepost.wire.sync.connection import Connection, open_connection
from fencepost.wire.transport import Transport

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fencepost._core.script import Call
    from fencepost.wire.endpoint import Endpoint
    from fencepost.wire.options import WireOptions

T = TypeVar("T")
_TIME_EVERY: Final = 120.0  # seconds: how long an estimate of the server's clock is good
_LEAST: Final = 0.01  # seconds: no exchange begins with less
_SLICE_CALLS: Final = 512  # of one batch: what goes out before replies are read is bounded
_SLICE_BYTES: Final = 1024 * 1024
Sent = tuple[Connection, int, float]
"""A slice of a batch that went out: over what, how many calls, and until when they may take."""


class _Turn:
    """A thread that waits: woken with a connection, or with a place to open one."""

    __slots__ = ("connection", "lock", "served")

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.lock.acquire()
        self.connection: Connection | None = None
        self.served = False


class SyncServer(Transport):
    """One server for the threads of one process.

    Args:
        locate: Finds the address; called at each connect, so that a moved server is found again.
        options: Budgets and bounds.
        hook: Where events go.
    """

    _follows = False  # to where a slot has moved

    def __init__(self, locate: Endpoint, options: WireOptions, hook: Hook) -> None:
        self._locate = locate
        self._options = options
        self._budget = options.budget
        self._hook = hook
        self._closed = False
        self._located = False
        self.forget()

    def forget(self) -> None:
        for connection in getattr(self, "_all", ()):
            connection.close("it belongs to the parent process")
        self._lock = threading.Lock()
        self._idle: list[Connection] = []
        self._queue: deque[_Turn] = deque()  # threads that wait for a socket, in order
        self._carrier = Carrier(self._carry)
        self._main = threading.main_thread().ident
        self._all: set[Connection] = set()  # idle or in use
        self._places = 0  # taken: connections, and those being opened
        self._failures = 0
        self._not_before = 0.0  # no connect before this time
        self._why = ""  # the last connect failed
        self._was_lost = False
        self._looked = -LOOK  # when it was last asked whether there is another primary
        self._offset_ms = (time.time() - clock()) * 1000
        self._timed = monotonic()

    # -- the hit path

    def run(self, call: Call[T]) -> T:
        start = monotonic()
        connection = self._at_once()
        if connection is None:
            return self._carefully(call, None, start)
        try:
            packed = call.packed
            if not packed:
                info = connection.info
                packed = pack(call.words(info.identity, info.flagged))
                if call.script is None and not call.only:
                    call.packed = packed
            reply = connection.ask(packed, start + self._budget)
            if isinstance(reply, FencepostError):
                raise reply
        except FencepostError as error:
            self._give(connection, error)
            return self._carefully(call, error, start)
        except BaseException:
            self._give(connection, None)
            raise
        self._idle.append(connection)
        if self._queue or self._closed:
            self._serve()
        return call.parse(reply)

    def run_shared(self, call: Call[T]) -> T:
        # A signal that raises in the main thread must not stop those who wait for it.
        if not self._located or get_ident() == self._main:
            return self.run(call)
        start = monotonic()
        batch = self._carrier.begin(call)
        try:
            if batch is None:
                return self.run(call)
            outcome = batch.wait(call)
        finally:
            self._carrier.end(batch, start + self._budget)
        if isinstance(outcome, FencepostError):
            return self._carefully(call, outcome, start)
        return call.parse(outcome)

    def _carry(self, calls: Sequence[Call[Any]], deadline: float) -> list[Any]:
        """One exchange for several threads: an outcome for each."""
        left = deadline - monotonic()
        try:
            if left < _LEAST:  # they may have more time than who asks for them
                raise no_connection(self._budget, self._why)
            connection = self._at_once() or self._take(deadline)
        except FencepostError as error:
            return [copy(error) for _ in calls]  # one each: threads raise them
        refused: FencepostError | None = None
        try:
            info = connection.info
            packed = [
                call.packed or pack(call.words(info.identity, info.flagged)) for call in calls
            ]
            if left < self._budget * 0.9:  # who waited long has less than a connection's own limit
                connection.limit(max(left, 0.001))
            outcomes = connection.ask_all(packed, deadline)
            outcomes += [lost(connection.lost) for _ in range(len(packed) - len(outcomes))]
            refused = next((one for one in outcomes if isinstance(one, resp.NotPrimary)), None)
        finally:
            self._give(connection, refused)
        return outcomes

    def _at_once(self) -> Connection | None:
        if self._queue or self._closed:
            return None
        try:
            connection = self._idle.pop()
        except IndexError:
            return None
        if connection.alive(self._options.health):
            return connection
        self._drop(connection)
        return None

    def outcomes(self, calls: Sequence[Call[Any]], within: float | None = None) -> list[Any]:
        start = monotonic()
        budget = self._budget if within is None else within
        outcomes: list[Any] = []
        while len(outcomes) < len(calls):
            try:
                outcomes += self.read(self.send(calls, len(outcomes), start + budget))
            except FencepostError as error:  # no connection: nothing of the rest was sent
                outcomes += [error] * (len(calls) - len(outcomes))
        results: list[Any] = []
        for call, outcome in zip(calls, outcomes, strict=True):
            try:
                if isinstance(outcome, FencepostError):
                    results.append(self._carefully(call, outcome, start, budget))
                else:
                    results.append(call.parse(outcome))
            except FencepostError as error:
                results.append(error)
        return results

    def carry_on(
        self, call: Call[T], error: FencepostError | None, start: float, budget: float
    ) -> T:
        """Run a call of a batch that failed so, or was not sent; see ``AsyncWay.carry_on``."""
        return self._carefully(call, error, start, budget)

    def send(self, calls: Sequence[Call[Any]], begin: int, deadline: float) -> Sent:
        """Send a slice of a batch in one write; ``read`` must follow."""
        connection = self._take(deadline)
        try:
            info = connection.info
            packed: list[bytes] = []
            size = 0
            for call in calls[begin : begin + _SLICE_CALLS]:
                packed.append(pack(call.words(info.identity, info.flagged)))
                size += len(packed[-1])
                if size >= _SLICE_BYTES:
                    break
            connection.limit(max(deadline - monotonic(), 0.001))
            connection.send_all(packed, deadline)
        except BaseException:
            self._give(connection, None)
            raise
        return connection, len(packed), deadline

    def read(self, sent: Sent) -> list[Any]:
        """The replies to a slice, and an error for each that did not come."""
        connection, count, deadline = sent
        try:
            if not connection.lost:  # others were waited for since it was sent
                connection.limit(max(deadline - monotonic(), 0.001))
            outcomes = connection.read_all(count, deadline)
        finally:
            self._give(connection, None)
        outcomes += [lost(connection.lost) for _ in range(count - len(outcomes))]
        return outcomes

    def abandon(self, sent: Sent) -> None:
        """Read no replies to a slice: its connection is of no use any more."""
        sent[0].close("the exchange was interrupted")
        self._give(sent[0], None)

    @property
    def linked(self) -> bool:
        """Whether there is a connection."""
        return bool(self._all)

    def server_ms(self) -> float:
        if monotonic() - self._timed > _TIME_EVERY:
            sent, self._timed = clock(), monotonic()
            with contextlib.suppress(FencepostError):
                offset = read_time(self.run(commands.read("TIME")), sent, clock())
                self._offset_ms = self._offset_ms if offset is None else offset
        return clock() * 1000 + self._offset_ms

    # -- everything else

    def _carefully(
        self,
        call: Call[T],
        error: FencepostError | None,
        start: float,
        budget: float | None = None,
    ) -> T:
        """Run a call through trouble, within the budget; ``verdict`` says what is tried again."""
        if not self._located:
            if not runs(self._locate):
                # Before the clock of the call starts: an embedded server may have to load its data.
                self._locate()
                start = monotonic()
            self._located = True
        deadline = start + (self._budget if budget is None else budget)
        trouble = RetryState(follows=self._follows)
        server: SyncServer = self
        while True:
            if type(error) is resp.NoWrites and server.left():
                error = resp.NotPrimary(str(error))
            if error is not None:
                trouble.meet(call, error, left=0.0 if self._closed else deadline - monotonic())
                if trouble.pause:
                    time.sleep(trouble.pause)
            server = server.next_for(call, error)
            try:
                reply = server.once(call, deadline, trouble.whole, isinstance(error, resp.Asked))
            except FencepostError as caught:
                error = caught
                continue
            return call.parse(reply)

    def left(self) -> bool:
        """Whether a server that takes no writes has been replaced; then it is left."""
        if monotonic() - self._looked < LOOK:
            return False
        self._looked = monotonic()
        there = elsewhere(self._locate, self._budget / 2)
        with self._lock:
            old = [one for one in self._all if there and one.server != there]
        for one in old:  # those in use, too: what they are told may be old
            one.interrupt("another server is the primary by now")
        return bool(old)

    def next_for(self, call: Call[Any], error: FencepostError | None) -> SyncServer:
        """Who is asked next: a node of a cluster knows others."""
        return self

    def once(self, call: Call[Any], deadline: float, whole: bool, asking: bool) -> Any:
        """One try; ``asking`` says to a node that it is asked for a slot which is still on its way."""
        connection = self._take(deadline)
        error: FencepostError | None = None
        try:
            info = connection.info
            packed = pack(call.words(info.identity, info.flagged, whole))
            connection.limit(max(deadline - monotonic(), 0.001))
            if asking:  # it counts for the very next command alone
                replies = connection.ask_all((resp.ASKING, packed), deadline)
                reply = replies[1] if len(replies) == 2 else lost(connection.lost)
            else:
                reply = connection.ask(packed, deadline)
            if isinstance(reply, FencepostError):
                raise reply
        except FencepostError as caught:
            error = caught
            raise
        finally:
            self._give(connection, error)
        return reply

    # -- connections

    def _take(self, deadline: float) -> Connection:
        """A connection that works: an idle one, a new one, or the next that is given back."""
        while True:
            connection = self._claim(deadline)
            if connection is None:
                return self._open(deadline)
            if connection.alive(self._options.health):
                return connection
            self._drop(connection)

    def _claim(self, deadline: float) -> Connection | None:
        """An idle connection, or None with a place to open one."""
        with self._lock:
            self._refuse_if_closed()
            if not self._queue:
                if self._idle:
                    return self._idle.pop()
                if self._places < self._options.max_connections:
                    self._places += 1
                    return None
            turn = _Turn()
            self._queue.append(turn)
        self._serve()  # one may have been given back between the look and the queueing
        try:
            turn.lock.acquire(timeout=max(deadline - monotonic(), 0))
        except BaseException:
            self._leave(turn)
            raise
        with self._lock:
            if not turn.served:
                self._queue.remove(turn)
                raise Overloaded(
                    f"all {self._places} connections were busy for {self._budget:g} s. "
                    "Nothing was sent; use fewer threads, or raise max_connections",
                    retry_after=self._budget,
                )
        try:
            self._refuse_if_closed()
        except BaseException:
            self._leave(turn)
            raise
        return turn.connection

    def _refuse_if_closed(self) -> None:
        if self._closed:
            raise closed()

    def _leave(self, turn: _Turn) -> None:
        """Stop waiting; what was handed over meanwhile goes to the next."""
        with self._lock:
            if not turn.served:
                self._queue.remove(turn)
                return
        if turn.connection is not None:
            self._give(turn.connection, None)
        else:
            self._vacate()

    def _open(self, deadline: float) -> Connection:
        """Open a connection in a place that is already ours."""
        try:
            pause = min(self._not_before, deadline) - monotonic()
            if pause > 0:
                time.sleep(pause)
            began = monotonic()
            if began >= deadline:
                raise no_connection(self._budget, self._why)
            try:
                address = find(self._locate, (deadline - began) / 2)
                # What is left now: to find it may have taken time.
                within = max(deadline - monotonic(), 0.001)
                connection = open_connection(address, self._budget, within)
            except Unavailable as error:
                # A try that ran out of time says less than the one before it, which was answered.
                late = monotonic() >= deadline and bool(self._why)
                with self._lock:
                    self._why = self._why if late else str(error)
                    if began >= self._not_before:  # threads that fail together fail once
                        pause = RECONNECT.delay(self._failures, random.random())
                        self._not_before = monotonic() + min(pause, self._budget / 4)
                        self._failures += 1
                if late:
                    raise no_connection(self._budget, self._why) from error
                raise
        except BaseException:
            self._vacate()
            raise
        with self._lock:
            self._all.add(connection)
            self._failures, self._not_before, self._why = 0, 0.0, ""
            self._offset_ms, self._timed = connection.info.offset_ms, monotonic()
            again, self._was_lost = self._was_lost, False
        try:
            self._refuse_if_closed()
        except BaseException:
            self._give(connection, None)
            raise
        if self._hook.listener is not None:
            info = connection.info
            self._hook.listener(Connected(connection.server, info.identity, info.protocol, again))
        return connection

    def _give(self, connection: Connection, error: FencepostError | None) -> None:
        """Give a connection back; one that ended, or leads to a replica, makes room instead."""
        if isinstance(error, resp.NotPrimary):
            connection.close("the server is not the primary any more")
        if self._closed:
            connection.close("the client was closed")
        if not connection.lost:
            self._idle.append(connection)
            if self._queue:
                self._serve()
            return
        with self._lock:
            known = connection in self._all
            self._all.discard(connection)
            self._was_lost = True
        if known:
            self._vacate()
            if self._hook.listener is not None:
                unanswered = int(isinstance(error, OutcomeUnknown))
                self._hook.listener(Disconnected(connection.server, connection.lost, unanswered))
        if isinstance(error, resp.NotPrimary):  # the others lead to the same server
            self._drop_idle(connection.lost)

    def _vacate(self) -> None:
        with self._lock:
            self._places -= 1
        self._serve()

    def _serve(self) -> None:
        """Hand idle connections and free places to the threads that wait, in order."""
        with self._lock:
            if self._closed:
                while self._idle:  # others may still be giving theirs back
                    connection = self._idle.pop()
                    connection.close("the client was closed")
                    self._all.discard(connection)
            while self._queue:
                if self._idle and not self._closed:
                    self._queue[0].connection = self._idle.pop()
                elif self._places < self._options.max_connections or self._closed:
                    self._places += 1
                else:
                    return
                turn = self._queue.popleft()
                turn.served = True
                turn.lock.release()

    def rest(self) -> bool:
        """See ``nodes.Node``."""
        self._drop_idle("it is not needed any more")
        return not self._places

    def _drop(self, connection: Connection) -> None:
        """Let go of one that ended while it was idle."""
        connection.close(connection.lost)  # it may have been interrupted only
        self._give(connection, None)
        # The others were idle for longer: to ask each of them would take more than a call's time.
        self._drop_idle(connection.lost)

    def _drop_idle(self, reason: str) -> None:
        for _ in range(len(self._idle)):
            with contextlib.suppress(IndexError):  # a thread took it meanwhile
                connection = self._idle.pop()
                connection.close(reason)
                self._give(connection, None)

    def close(self) -> None:
        with self._lock:
            self._closed = True
            idle = set(self._idle)
            for connection in self._all - idle:
                connection.interrupt("the client was closed")
        self._serve()
