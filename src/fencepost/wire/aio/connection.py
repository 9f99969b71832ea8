"""A multiplexed connection that pipelines the requests of one event-loop iteration.

Replies resolve a queue of futures in order. A cancelled caller keeps its position, so its reply is
read and discarded. When the connection ends, written requests fail with ``OutcomeUnknown`` and
unwritten ones with ``Unavailable``. Reconnecting is the job of ``AsyncPool``.

A call costs one future and no task, timer or lock. Deadlines are recorded per write, and a single
timer checks the oldest. Each part of a large reply restarts the deadline of its own request and batch.
Other requests behind it fail in time. The connection is then retired, so that later ones take another.
"""

import asyncio
import contextlib
import os
import socket
from collections import deque
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from time import monotonic
from typing import Any, Final

from fencepost._core import platforms
from fencepost._core.aio import clock
from fencepost._libraries.asyncio import close_without_loop
from fencepost.errors import OutcomeUnknown, Unavailable
from fencepost.wire import handshake, resp, tcp
from fencepost.wire.address import Address
from fencepost.wire.failures import handshake_failed, lost, unreachable, unsent
from fencepost.wire.options import WireOptions
from fencepost.wire.tcp import readable

OnLost = Callable[["AsyncConnection", str, int], None]
"""Receives the connection, the reason it ended, and the number of unanswered requests."""

# A long pipeline is split, so that the server runs one part while the client prepares the next.
_MAX_WRITE_REQUESTS: Final = 24
_READ_BYTES: Final = 256 * 1024
_GRACE: Final = 0.05  # Seconds allowed for reading replies that arrived while the loop was blocked.
_RECENTLY_USED: Final = 0.005  # Seconds after a reply in which the socket is assumed to be open.
_MAX_CLOCK_ROUND_TRIP: Final = 0.5  # A slower TIME reply would make the clock estimate worse.
_INTERRUPTED: Final = "a request was interrupted"
"""An exception from a signal handler can leave the futures out of step with the replies."""
_HELD_UP: Final = "a large reply to another request is still arriving"

_inherited_transports: list[asyncio.Transport] = []
"""Transports of the parent process, kept alive so that they are never closed. A forked child
shares the parent's epoll instance, so closing them would unregister the parent's sockets."""


@dataclass(slots=True, weakref_slot=True, eq=False, repr=False)
class AsyncConnection(asyncio.BufferedProtocol):
    """A connection on one event loop. Use ``open_connection`` to create one.

    Attributes:
        loop: The event loop that the connection belongs to.
        server: The server's URL, for messages.
        waiting: For each unanswered request, in order, the futures that await its reply.
        pending_bytes: Size of the written requests that are unanswered.
        open: Whether the connection accepts more requests now.
        lost: Why the connection ended, or "" while it is open.
        retired: Why it accepts no more requests although replies are still due, or "".
        is_bulk: Whether it carries only large values, whose requests then count as one batch.
        receiving_until: The ``monotonic()`` time at which the last large reply would time out.
        offset_ms: The server's clock minus ``clock()``, in milliseconds.
        on_capacity: Called when there may be capacity for more requests.
        on_checked: Receives ``server`` and ``info`` after each health check.
    """

    loop: asyncio.AbstractEventLoop
    server: str
    _options: WireOptions
    _on_lost: OnLost  # It is called once, when the connection ends or is retired.
    _pid: int = field(default_factory=os.getpid)
    _reader: Any = field(default_factory=resp.make_reader)
    _buffer: bytearray = field(default_factory=lambda: bytearray(_READ_BYTES))
    _view: memoryview = field(init=False)
    _unwritten: list[bytes] = field(default_factory=list)
    # The shared reads that are still unwritten.
    _joinable: dict[bytes, list[asyncio.Future[Any]]] = field(default_factory=dict)
    # For each write: the sequence number of its last request, its deadline and its size.
    _writes: deque[tuple[int, float, int]] = field(default_factory=deque)
    _sent: int = 0
    _answered: int = 0
    _arrived: int = 0  # The bytes of the reply that is incomplete.
    # The sequence numbers of each batch, from 0.
    _batches: deque[range] = field(default_factory=deque)
    _batch_deadline: float | None = None
    _restarted: range = range(0)  # The requests whose deadline is ``receiving_until``.
    receiving_until: float = 0.0
    is_bulk: bool = False
    _health_requests: int = 0
    _last_read: float = field(init=False)
    _flush_scheduled: bool = False
    _sequential: bool = True  # Whether the last scheduled write had a single caller.
    _paused: bool = False
    _in_grace: bool = False
    _deadline_timer: asyncio.TimerHandle | None = None
    _health_timer: asyncio.TimerHandle | None = None
    _transport: asyncio.Transport | None = None
    _socket: socket.socket | None = None
    _closed: asyncio.Future[None] | None = None
    descriptor: int = -1
    info: handshake.ServerInfo = field(default_factory=lambda: handshake.ServerInfo("", (), 3))
    waiting: deque[list[asyncio.Future[Any]]] = field(default_factory=deque)
    pending_bytes: int = 0
    open: bool = True
    lost: str = ""
    retired: str = ""
    offset_ms: float = 0.0
    on_capacity: Callable[[], None] | None = None
    on_checked: handshake.OnChecked | None = None

    def __post_init__(self) -> None:
        # asyncio's TLS layer reads into slices of the buffer, and a bytearray slice is a copy.
        self._view = memoryview(self._buffer)
        self._last_read = clock()

    # Requests

    def send(self, packed: bytes) -> asyncio.Future[Any]:
        """Queue one encoded command and return the future of its reply.

        Raises:
            Unavailable: The connection has ended. Nothing was sent.
        """
        if self.lost or self.retired:
            raise unsent(self.lost or self.retired)
        future: asyncio.Future[Any] = asyncio.Future(loop=self.loop)
        idle = not self.waiting
        try:
            self.waiting.append([future])
            self._unwritten.append(packed)
            if (idle and self._sequential) or len(self._unwritten) >= _MAX_WRITE_REQUESTS:
                self._flush()
            elif not self._flush_scheduled:
                self._flush_scheduled = True
                self.loop.call_soon(self._scheduled_flush)
        except BaseException:
            future.cancel()
            self.abort(_INTERRUPTED)
            raise
        return future

    def share(self, packed: bytes) -> asyncio.Future[Any]:
        """Queue a read, or join an identical one that has not been written yet.

        A written request cannot be joined: its reply may predate a write that the caller has seen.
        """
        callers = self._joinable.get(packed)
        if callers is not None:
            future: asyncio.Future[Any] = asyncio.Future(loop=self.loop)
            callers.append(future)
            return future
        future = self.send(packed)
        if self._unwritten:
            self._joinable[packed] = self.waiting[-1]
        return future

    def note_batch(self, size: int, deadline: float | None = None) -> None:
        """Record that one caller waits for all of the last ``size`` requests.

        The calls of a batch that are retried one by one have the same ``deadline``.
        """
        batches, end = self._batches, self._answered + len(self.waiting)
        if deadline is not None and deadline == self._batch_deadline and batches:
            size = end - batches.pop().start
        self._batch_deadline = deadline
        while batches and batches[0].stop <= self._answered:
            batches.popleft()
        batches.append(range(end - size, end))

    def _scheduled_flush(self) -> None:
        self._flush_scheduled = False
        if self._unwritten:
            # A lone caller is written at once. Under concurrency, the first waits for the others.
            self._sequential = len(self._unwritten) < 2 and len(self.waiting[-1]) < 2
            self._flush()

    def _flush(self) -> None:
        requests = self._unwritten
        if not requests or self._paused or self._transport is None:
            return
        data = requests[0] if len(requests) == 1 else b"".join(requests)
        self._sent += len(requests)
        self.pending_bytes += len(data)
        self._writes.append((self._sent, monotonic() + self._options.timeout, len(data)))
        try:
            requests.clear()
            self._joinable.clear()
            if self.pending_bytes >= self._options.max_bytes:
                self.open = False
            if self._deadline_timer is None:
                self._deadline_timer = self.loop.call_later(
                    self._options.timeout, self._check_deadline
                )
            self._transport.write(data)
        except BaseException:
            self.abort(_INTERRUPTED)
            raise

    # Replies

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._view

    def buffer_updated(self, nbytes: int) -> None:
        if self.lost:
            return
        self._last_read = clock()
        self._arrived += nbytes
        next_reply, waiting = self._reader.gets, self.waiting
        try:
            self._reader.feed(self._buffer, 0, nbytes)
            while (reply := next_reply()) is not resp.NOTHING:
                self._arrived = 0
                if type(reply) is resp.Push:
                    continue
                callers = waiting.popleft()
                self._answered += 1
                failed = isinstance(reply, Exception)
                for future in callers:
                    if future.done():  # The caller was cancelled.
                        pass
                    elif failed:  # Each caller adds a traceback, so each needs its own copy.
                        future.set_exception(reply if future is callers[0] else copy(reply))
                    elif self.retired and self.retired != _HELD_UP:  # A replica may have answered.
                        future.set_exception(lost(self.retired))
                    else:
                        future.set_result(reply)
                if failed and type(reply) is resp.NotPrimary:
                    self.retire(resp.DEMOTED)
        except Exception as error:  # Invalid RESP, or a reply without a request.
            self.abort(f"the server broke the protocol: {error!r}")
            return
        except BaseException:
            self.abort(_INTERRUPTED)
            raise
        if self._arrived > resp.LARGE_REPLY_BYTES:
            self._restart_deadline()
        while self._writes:
            last_request, _, size = self._writes[0]
            if last_request > self._answered:
                break
            self._writes.popleft()
            self.pending_bytes -= size
        if not self.open or self.on_capacity is not None:
            self._update_capacity()

    def _update_capacity(self) -> None:
        if self.retired:
            if not self.waiting:
                self.abort(self.retired)
        elif not self._paused and not self.lost:
            self.open = self.pending_bytes < self._options.max_bytes
        if self.on_capacity is not None:
            self.on_capacity()

    # Timeouts and health checks

    def _restart_deadline(self) -> None:
        first = self._answered
        alone = range(first, self._sent if self.is_bulk else first + 1)
        self._restarted = next((each for each in self._batches if first in each), alone)
        self.receiving_until = monotonic() + self._options.timeout

    def is_receiving(self, future: asyncio.Future[Any]) -> bool:
        """Return whether a large reply has postponed a request's deadline to ``receiving_until``."""
        restarted = islice(self.waiting, max(self._restarted.stop - self._answered, 0))
        return self.receiving_until > monotonic() and any(future in each for each in restarted)

    def _fail_overdue(self) -> float:
        """Fail the requests that a large reply has held up for too long. Return the next deadline."""
        now = monotonic()
        end = max(last for last, deadline, _ in self._writes if deadline <= now)
        start = max(self._restarted.stop - self._answered, 0)
        overdue = [*islice(self.waiting, start, end - self._answered)]
        for callers in overdue:
            for future in callers:
                if not future.done():
                    future.set_exception(lost(_HELD_UP))
        if overdue:
            self.retire(_HELD_UP)
        return min([self.receiving_until, *(at for _, at, _ in self._writes if at > now)])

    def _check_deadline(self) -> None:
        self._deadline_timer = None
        in_grace, self._in_grace = self._in_grace, False
        if self.lost or not self._writes:
            return
        _, deadline, _ = self._writes[0]
        if deadline <= monotonic() < self.receiving_until:
            deadline = self._fail_overdue()
            in_grace = False
        delay = deadline - monotonic()
        if delay <= 0:
            if in_grace:
                self.abort(f"no answer within {self._options.timeout:g} s")
                return
            # The loop may have been blocked while the replies arrived. Let it read them first.
            self._in_grace, delay = True, min(_GRACE, self._options.timeout / 2)
        self._deadline_timer = self.loop.call_later(delay, self._check_deadline)

    def written(self) -> int:
        """Write the queued requests, and return the position in the stream at which they end."""
        self._flush()
        if self._socket is None or self._transport is None:
            return 0
        written, _ = tcp.progress(self._socket)
        return written + self._transport.get_write_buffer_size() if written else 0

    def withdraw(self, reason: str, end: int = 0) -> None:
        """Abort if a request whose caller has timed out is stuck in the network.

        A request that only had little time left must not fail the others on a working connection.
        But a borrower's next request takes another connection, and could overtake this one. A borrower
        therefore passes the ``end`` of its request, all of which must have arrived.
        """
        if self.lost or self._socket is None:
            return
        _, arrived = tcp.progress(self._socket)
        if arrived < end or tcp.is_retransmitting(self._socket):
            self.abort(reason)

    def alive(self) -> bool:
        """Return whether the connection is usable, and abort it if it died while idle.

        A loop that runs only during calls, as in a Celery task or a Lambda handler, has seen
        neither the server's EOF nor the time for a health check.
        """
        if len(self.waiting) > self._health_requests:
            return True
        idle = clock() - self._last_read
        if idle > _RECENTLY_USED and not self.lost:
            if idle > self._options.health + self._options.timeout:
                self.abort("the event loop was not running to check the connection")
            elif not self.waiting and readable((self.descriptor,)):
                self.abort(resp.CLOSED_BY_SERVER)  # No reply is due, so this is EOF or garbage.
        return not self.lost

    def start_health_checks(self) -> None:
        """Check the server's role and clock periodically. Call this after the handshake."""
        self.offset_ms = self.info.offset_ms
        self._schedule_health_check()

    def _schedule_health_check(self) -> None:
        if self._health_timer is not None:
            self._health_timer.cancel()
        if not self.lost:
            interval = self.info.check_interval(self._options.health)
            self._health_timer = self.loop.call_later(interval, self._check_health)

    def _check_health(self) -> None:
        # This also runs on a busy connection, because reads alone never reveal a demotion.
        if self.retired or not self.alive():
            return
        self._schedule_health_check()
        if not self._health_requests:
            self._ask(self.info.health_check, self._on_health_reply)
            self._ask(handshake.TIME, partial(self._on_time, clock()))

    def _ask(self, command: bytes, on_reply: Callable[[Any], None]) -> None:
        """Send a command of a health check, and pass on its reply or its error reply."""

        def done(future: asyncio.Future[Any]) -> None:
            self._health_requests -= 1
            reply = None if future.cancelled() else future.exception() or future.result()
            if not (self.lost or self.retired):
                on_reply(reply)

        self._health_requests += 1
        self.send(command).add_done_callback(done)

    def _on_health_reply(self, reply: Any) -> None:
        if handshake.reports_replica(reply):
            self.retire(resp.DEMOTED)
        elif (info := self.info.updated(reply)).write_check:
            self._ask(info.write_check, lambda answer: self._adopt(info.after_write_check(answer)))
        else:
            self._adopt(info)

    def _adopt(self, info: handshake.ServerInfo) -> None:
        self.info = info
        if info.rejects_writes:
            self._schedule_health_check()
        if self.on_checked is not None:
            self.on_checked(self.server, info)

    def _on_time(self, sent: float, reply: Any) -> None:
        now = clock()
        if now - sent < _MAX_CLOCK_ROUND_TRIP and (offset := handshake.read_time(reply, sent, now)):
            self.offset_ms = offset

    # Lifecycle

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]  # uvloop's is not a subclass.
        self._socket = transport.get_extra_info("socket")

    def pause_writing(self) -> None:
        self._paused = True
        self.open = False

    def resume_writing(self) -> None:
        self._paused = False
        self._flush()
        self._update_capacity()

    def eof_received(self) -> bool:
        self._end(resp.CLOSED_BY_SERVER)
        return False

    def connection_lost(self, exc: Exception | None) -> None:
        self._end(str(exc or "") or "the connection was closed")
        self._transport = None
        if self._closed is not None and not self._closed.done():
            self._closed.set_result(None)

    def retire(self, reason: str) -> None:
        """Accept no more requests, and close once the written ones have been answered."""
        if self.lost or self.retired:
            return
        self.retired = reason
        self.open = False
        self._fail_requests(reason, start=len(self.waiting) - len(self._unwritten))
        self._on_lost(self, reason, 0)
        if not self.waiting:
            self.abort(reason)

    def abort(self, reason: str) -> None:
        """Close immediately. Unanswered requests fail with ``OutcomeUnknown``."""
        abandons_requests = self._writes and not self.lost and reason != resp.CLOSED_BY_CLIENT
        if abandons_requests and self._socket is not None:
            tcp.reset_on_close(self._socket)
        self._end(reason)
        if self._transport is not None:
            self._transport.abort()

    def interrupt(self, reason: str) -> None:
        """Abort the connection from another thread."""
        self._last_read = 0.0  # Makes alive() fail, in case a call runs before the callback.
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            self.loop.call_soon_threadsafe(self.abort, reason)

    async def wait_closed(self) -> None:
        """Wait until the socket of an aborted connection is closed."""
        if self._transport is not None:
            if self._closed is None:
                self._closed = self.loop.create_future()
            await asyncio.shield(self._closed)

    def forget(self) -> None:
        """Drop the connection without using its loop, which is closed or belongs to a parent."""
        self.lost = self.lost or "its event loop is gone"
        self.open = False
        if self._transport is not None:
            if self._pid == os.getpid():
                close_without_loop(self._transport)
            else:
                _inherited_transports.append(self._transport)
        self._transport = self._deadline_timer = self._health_timer = None
        self.waiting.clear()
        self._unwritten.clear()

    def _end(self, reason: str) -> None:
        if self.lost:
            return
        self.lost = reason
        self.open = False
        for timer in (self._deadline_timer, self._health_timer):
            if timer is not None:
                timer.cancel()
        unanswered = len(self.waiting) - len(self._unwritten)
        self._fail_requests(reason, start=0)
        self._writes.clear()
        self.pending_bytes = 0
        if not self.retired:
            self._on_lost(self, reason, unanswered)
        if self.on_capacity is not None:
            self.on_capacity()

    def _fail_requests(self, reason: str, start: int) -> None:
        """Fail and remove the requests from position ``start``, including all unwritten ones."""
        written = len(self.waiting) - len(self._unwritten)
        requests = [self.waiting.pop() for _ in range(start, len(self.waiting))]
        self._unwritten.clear()
        self._joinable.clear()
        for position, callers in enumerate(reversed(requests), start):
            for future in callers:
                if not future.done():
                    future.set_exception(lost(reason) if position < written else unsent(reason))


async def open_connection(
    address: Address, options: WireOptions, on_lost: OnLost
) -> AsyncConnection:
    """Return a connection that is ready for use. The caller must apply a timeout.

    Raises:
        Unavailable: The server is unreachable, or the handshake failed.
    """
    try:
        transport, connection = await _open_socket(address, options, on_lost)
    except (OSError, UnicodeError) as error:
        raise unreachable(str(address), error) from error

    async def send(commands: list[bytes]) -> list[Any]:
        if not connection.lost:
            replies = await asyncio.gather(*map(connection.send, commands), return_exceptions=True)
            if not any(isinstance(reply, OutcomeUnknown | Unavailable) for reply in replies):
                return replies
        raise handshake_failed(str(address), connection.lost or connection.retired)

    try:
        if not connection.lost:
            connection.descriptor = transport.get_extra_info("socket").fileno()
            # uvloop's socket wrapper does not support every option, so tune a duplicate.
            duplicate = platforms.duplicate_descriptor(connection.descriptor)
            with socket.socket(fileno=duplicate) as sock:
                sock.setblocking(False)
                tcp.tune(sock)
                tcp.limit_delivery(sock, options.timeout)
        connection.info = await handshake.handshake(address, send)
    except BaseException as error:
        connection.abort("the handshake failed")
        await connection.wait_closed()
        if isinstance(error, OSError):  # The socket closed before it could be tuned.
            raise unreachable(str(address), error) from error
        raise
    connection.start_health_checks()
    if address.opened is not None:
        address.opened(connection)
    return connection


async def _open_socket(
    address: Address, options: WireOptions, on_lost: OnLost
) -> tuple[asyncio.Transport, AsyncConnection]:
    loop = asyncio.get_running_loop()

    def factory() -> AsyncConnection:
        return AsyncConnection(loop, str(address), options, on_lost)

    async def create(ip: str, port: int) -> tuple[asyncio.Transport, AsyncConnection]:
        name = address.host if address.tls else None
        return await loop.create_connection(
            factory, ip, port, ssl=address.current_tls(), server_hostname=name
        )

    if address.path:
        platforms.require_unix_sockets()
        return await loop.create_unix_connection(factory, address.path)
    return await tcp.connect_async(create, address.host, address.port, options.timeout)
