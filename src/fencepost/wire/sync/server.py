"""Sync transport for one server.

The fast path takes an idle connection, sends the call and reads its reply. Everything else goes
through ``retry``, which ends within the call timeout.
"""

import contextlib
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from copy import copy
from os import close, pipe, read, write
from time import monotonic
from typing import Any, Final, NamedTuple

from fencepost._core import commands, forks
from fencepost._core.aio import clock
from fencepost._core.port import run_sync
from fencepost._core.script import Call
from fencepost.errors import FencepostError, ScriptMissing
from fencepost.observe import Hook
from fencepost.wire import resp
from fencepost.wire.address import Endpoint, discovered_primary, is_ready
from fencepost.wire.base import BaseServer
from fencepost.wire.failures import lost, no_connection
from fencepost.wire.handshake import read_time
from fencepost.wire.health import Health
from fencepost.wire.options import WireOptions
from fencepost.wire.retry import MIN_ATTEMPT_SECONDS
from fencepost.wire.sharing import BlockingConnection, Peers, request
from fencepost.wire.sync.pool import Pool
from fencepost.wire.transport import Transport

_CLOCK_SYNC_INTERVAL: Final = 120.0


class Chunk(NamedTuple):
    """Calls that have been sent and whose replies have not been read."""

    connection: BlockingConnection
    calls: Sequence[Call[Any]]


class SyncServer(BaseServer, Transport):
    """Sends the calls of all threads to one server.

    Args:
        endpoint: Resolves the server's address for each new connection.
        options: Timeouts and limits.
        hook: Receives connection events.
        health: The client's record of outages. A transport without one always tries.
        peers: The pools that a transport without ``health`` borrows from if it cannot connect.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        options: WireOptions,
        hook: Hook,
        health: Health | None = None,
        peers: Peers | None = None,
    ) -> None:
        super().__init__(endpoint, options, health)
        self._pool = Pool(endpoint, options, hook, peers if health is None else health.peers)
        self.backoff = self._pool.backoff
        if health is not None:
            health.peers.add(self._pool)
            self._pool.on_growth = health.shrink_later
            self._pool.on_checked = health.trust.report
        self._started = False
        self.forget()

    def run[T](self, call: Call[T]) -> T:
        start = monotonic()
        pool = self._pool
        connection = None if self._outages and self.rejects(call) else pool.try_acquire()
        if connection is None:
            return self.retry(call, None, start, self._call_timeout)
        error = None
        try:
            packed = call.packed or self._encode(call, connection)
            reply = connection.request(packed, start + self._call_timeout)
            if isinstance(reply, FencepostError):
                error = reply
        except FencepostError as caught:
            error = caught
        finally:
            pool.release(connection, error)
        if error is None:
            return call.parse(reply)
        return self.retry(call, error, start, self._call_timeout)

    def run_shared[T](self, call: Call[T]) -> T:
        # Signal handlers raise in the main thread, so other threads must never depend on it.
        if not self._started or self._outages or threading.get_ident() == self._main_thread:
            return self.run(call)
        forks.notice()
        start = monotonic()
        batch = self._combiner.begin(call)
        try:
            if batch is None:
                return self.run(call)
            outcome = batch.wait(call)
        finally:
            self._combiner.end(batch, start + self._call_timeout)
        if isinstance(outcome, FencepostError):
            return self.retry(call, outcome, start, self._call_timeout)
        return call.parse(outcome)

    def _run_combined(self, calls: Sequence[Call[Any]], deadline: float) -> list[Any]:
        """Send the reads of other threads, within the deadline of the current thread."""
        if deadline - monotonic() < MIN_ATTEMPT_SECONDS:  # They retry within their own deadlines.
            return [no_connection(self._call_timeout, "") for _ in calls]
        return self._pipeline(calls, deadline)

    def _send_chunk(self, calls: Sequence[Call[Any]], timeout: float) -> list[Any]:
        try:
            self._start_endpoint(calls[0])
        except FencepostError as error:
            return [error] * len(calls)
        start = monotonic()
        replies = self._pipeline(calls, start + timeout)
        return [
            self.finish(call, reply, start, timeout)
            for call, reply in zip(calls, replies, strict=True)
        ]

    def finish[T](
        self, call: Call[T], reply: Any, start: float, timeout: float
    ) -> T | FencepostError:
        """Parse the reply to a pipelined call, or retry the call if the reply is an error."""
        try:
            if isinstance(reply, FencepostError):
                return self.retry(call, reply, start, timeout)
            return call.parse(reply)
        except FencepostError as error:
            return error

    def _pipeline(self, calls: Sequence[Call[Any]], deadline: float) -> list[Any]:
        """Return a raw reply or an error for each call."""
        try:
            chunk = self.write_chunk(calls, deadline)
        except FencepostError as error:  # Nothing was sent.
            return [copy(error) for _ in calls]
        return self.read_chunk(chunk, deadline)

    def write_chunk(self, calls: Sequence[Call[Any]], deadline: float) -> Chunk:
        """Send calls on one connection. Follow with ``read_chunk`` or ``abandon_chunk``."""
        self.admit(calls[0])
        connection = self._pool.try_acquire() or self._pool.acquire(deadline)
        try:
            packed = [call.packed or self._encode(call, connection) for call in calls]
        except BaseException:
            self._pool.release(connection)
            raise
        chunk = Chunk(connection, calls)
        try:
            connection.send_all(packed, deadline)
        except BaseException:
            self.abandon_chunk(chunk)
            raise
        return chunk

    def read_chunk(self, chunk: Chunk, deadline: float) -> list[Any]:
        """Return a raw reply or an error for each call of a chunk, and release its connection."""
        connection, calls = chunk
        try:
            replies = _pad(connection.read_all(len(calls), deadline), len(calls), connection)
            if ScriptMissing in map(type, replies):
                self._resend_missing_scripts(chunk, replies, deadline)
        except BaseException:
            self.abandon_chunk(chunk)
            raise
        demotion = next((reply for reply in replies if type(reply) is resp.NotPrimary), None)
        self._pool.release(connection, demotion)
        return replies

    def _resend_missing_scripts(self, chunk: Chunk, replies: list[Any], deadline: float) -> None:
        """Replace NOSCRIPT replies in one more round trip, sending each script's source once."""
        connection, calls = chunk
        if connection.lost or deadline - monotonic() < MIN_ATTEMPT_SECONDS:
            return
        packed: dict[int, bytes] = {}
        loaded = set()
        for index, call in enumerate(calls):
            if call.script is not None and type(replies[index]) is ScriptMissing:
                packed[index] = self._encode(call, connection, source=call.script not in loaded)
                loaded.add(call.script)
        if packed:
            resent = connection.request_all(list(packed.values()), deadline)
            for index, reply in zip(packed, _pad(resent, len(packed), connection), strict=True):
                replies[index] = reply

    def abandon_chunk(self, chunk: Chunk) -> None:
        """Close the connection of a chunk whose replies will not be read."""
        chunk.connection.close(resp.INTERRUPTED)
        self._pool.release(chunk.connection)

    def retry[T](
        self, call: Call[T], error: FencepostError | None, start: float, timeout: float
    ) -> T:
        """Finish a call that failed with ``error`` or was not sent, by ``start + timeout``."""
        if self._start_endpoint(call):
            start = monotonic()
        return call.parse(run_sync(self._run_with_retries(call, error, start, timeout)))

    def _start_endpoint(self, call: Call[Any]) -> bool:
        """Start an embedded server or load a slot map on first use. Return whether it did."""
        needed = not self._started and not is_ready(self.endpoint)
        if needed:
            self.admit(call)
            try:
                self.endpoint()
            except FencepostError as error:
                self.record_failure(error)
                raise
        self._started = True
        return needed

    async def attempt(self, call: Call[Any], deadline: float, source: bool, asking: bool) -> Any:
        connection = self._pool.acquire(deadline)
        reply = None
        try:
            packed = self._encode(call, connection, source)
            reply = request(connection, packed, deadline, asking)
        except FencepostError as error:
            reply = error
        finally:
            self._pool.release(connection, reply)
        if isinstance(reply, FencepostError):
            raise reply
        return reply

    async def _disconnect_if_replaced(self) -> bool:
        primary = discovered_primary(self.endpoint, self._call_timeout / 2)
        return bool(primary) and self._pool.disconnect_unless(primary)

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251  # run_sync() drives this coroutine.

    @property
    def connected(self) -> bool:
        return self._pool.connected

    def disconnect_if_idle(self) -> bool:
        return self._pool.disconnect_if_idle()

    def known_server_ms(self) -> float | None:
        return clock() * 1000 + self._pool.offset_ms if self.connected else None

    def server_ms(self) -> float:
        pool = self._pool
        if monotonic() - pool.clock_synced_at > _CLOCK_SYNC_INTERVAL and not self._outages:
            sent, pool.clock_synced_at = clock(), monotonic()
            with contextlib.suppress(FencepostError):
                offset = read_time(self.run(commands.read("TIME")), sent, clock())
                if offset is not None:
                    pool.offset_ms = offset
        return clock() * 1000 + pool.offset_ms

    def close(self) -> None:
        self._closed = True
        self._pool.close()

    def forget(self) -> None:
        self._pool.forget()
        self._combiner = Combiner(self._run_combined)
        self._main_thread = threading.main_thread().ident


def _pad(replies: list[Any], count: int, connection: BlockingConnection) -> list[Any]:
    """Add an ``OutcomeUnknown`` for each of ``count`` replies that did not arrive."""
    return replies + [lost(connection.lost) for _ in range(count - len(replies))]


# -- Combine the reads of many threads into pipelines.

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
