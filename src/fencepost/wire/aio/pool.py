"""A pool with a single multiplexed connection, which it replaces when it ends.

The connection carries a bounded number of unanswered requests. Callers beyond that limit wait in
order of arrival. An admitted caller holds a permit until it has sent its request or given up.
"""

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Callable, Sequence
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any, Final

from fencepost._core import forks
from fencepost._core.services import closed_error
from fencepost._libraries.asyncio import new_task
from fencepost.errors import OutcomeUnknown, Overloaded, Unavailable
from fencepost.observe import Connected, Disconnected, Hook
from fencepost.wire import resp
from fencepost.wire.address import Address, Endpoint
from fencepost.wire.aio.connection import AsyncConnection, open_connection
from fencepost.wire.failures import handshake_failed, lost, no_connection
from fencepost.wire.handshake import OnChecked
from fencepost.wire.options import WireOptions
from fencepost.wire.retry import ConnectBackoff
from fencepost.wire.sharing import Loan


class AsyncPool:
    """The connection that the coroutines of one event loop share.

    Args:
        endpoint: Resolves the server's address for each new connection.
        options: Timeouts and limits.
        hook: Receives connection events.

    Attributes:
        connection: The current connection, if any.
        queued: Number of callers that are waiting or hold a permit.
        on_checked: Called after the handshake and the health checks of each connection.
    """

    def __init__(self, endpoint: Endpoint, options: WireOptions, hook: Hook) -> None:
        self._endpoint = endpoint
        self._options = options
        self._hook = hook
        self.connection: AsyncConnection | None = None
        self.queued = 0
        self.on_checked: OnChecked = lambda *_: None
        self._permits = 0
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._connecting: asyncio.Task[AsyncConnection] | None = None
        self._retired: set[AsyncConnection] = set()  # These still have unanswered requests.
        self.backoff = ConnectBackoff(min(options.timeout, options.reconnect_timeout))
        self._was_connected = False
        self._closed = False

    def try_acquire(self, requests: int = 1) -> AsyncConnection | None:
        """Return the connection if it has capacity for ``requests`` and no caller is queued."""
        connection = self.connection
        if (
            connection is not None
            and connection.open
            and not self.queued
            and len(connection.waiting) + requests <= self._options.max_requests
            and connection.alive()
        ):
            return connection
        return None

    async def acquire(self, deadline: float) -> AsyncConnection:
        """Return the connection with capacity for one request. Send it before the next await.

        Raises:
            Overloaded: There was no capacity until the ``monotonic()`` deadline.
            Unavailable: There was no connection until the deadline.
        """
        if not self.queued:
            await self._ensure_connected(deadline)
            if connection := self.try_acquire():
                return connection
        await self._wait_for_permit(deadline)
        try:
            return await self._ensure_connected(deadline)
        finally:
            self._permits -= 1
            self.queued -= 1
            if self._waiters:
                # Deferred, so that the caller's request is counted if it sends one.
                asyncio.get_running_loop().call_soon(self._admit)

    def can_lend(self, endpoint: Endpoint) -> bool:
        """Return whether the pool has a connection to ``endpoint`` whose loop is running."""
        connection = self.connection
        if connection is None or endpoint != self._endpoint:
            return False
        return connection.loop.is_running()

    def lend(self, deadline: float) -> Loan | None:
        """Return the connection for use in the calling thread, or None if its loop is blocked."""
        if (connection := self.connection) is None:
            return None
        bridged = BridgedConnection(connection)
        return Loan(bridged, lambda _: None) if bridged.responds(deadline) else None

    def is_receiving(self) -> bool:
        """Return whether a large reply keeps arriving, even on a retired connection."""
        connections = self._connections()
        return any(not each.lost and each.receiving_until > monotonic() for each in connections)

    def disconnect_if_idle(self) -> bool:
        """Close the connection unless it is in use, and return whether the pool is now empty."""
        if self.queued or self._connecting or (self.connection and self.connection.waiting):
            return False
        if self.connection is not None:
            self.connection.abort("it is no longer needed")
        return True

    def disconnect_unless(self, primary: str) -> bool:
        """Retire a connection to a server other than ``primary``. Return whether there was one."""
        if self.connection is None or self.connection.server == primary:
            return False
        self.connection.retire(resp.REPLACED)
        return True

    async def aclose(self) -> None:
        """Close the pool and wait until its sockets are closed."""
        connecting, connections = self._connecting, self._connections()
        self.close_nowait()
        if connecting is not None:
            await asyncio.wait((connecting,))
        for connection in connections:
            await connection.wait_closed()

    def close_nowait(self) -> None:
        """Fail queued calls with ``ClientClosed`` and unanswered ones with ``OutcomeUnknown``."""
        self._closed = True
        if self._connecting is not None:
            self._connecting.cancel()
        while self._waiters:
            if not (waiter := self._waiters.popleft()).done():
                waiter.set_exception(closed_error())
        for connection in self._connections():
            connection.abort(resp.CLOSED_BY_CLIENT)

    def forget(self) -> None:
        """Drop all connections after a fork, or after the event loop has closed."""
        for connection in self._connections():
            connection.forget()
        self.connection = self._connecting = None
        self._retired.clear()

    def _connections(self) -> list[AsyncConnection]:
        return [*self._retired, *([self.connection] if self.connection else [])]

    async def _wait_for_permit(self, deadline: float) -> None:
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiters.append(waiter)
        self.queued += 1
        if self.connection is None:
            self._admit()  # There is no connection that would report capacity.
        else:
            self.connection.on_capacity = self._admit
        timer = loop.call_later(max(deadline - monotonic(), 0), self._expire, waiter)
        try:
            await waiter
        except BaseException:
            self.queued -= 1
            if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                self._permits -= 1  # Admitted and cancelled at once, so pass the permit on.
                self._admit()
            raise
        finally:
            timer.cancel()

    def _expire(self, waiter: asyncio.Future[None]) -> None:
        if not waiter.done():
            timeout = self._options.timeout
            message = (
                f"the connection was full of unanswered requests for {timeout:g} s. Nothing was "
                "sent; reduce concurrency, or raise max_requests and max_bytes"
            )
            waiter.set_exception(Overloaded(message, retry_after=timeout))

    def _admit(self) -> None:
        """Grant as many permits as the connection, or a new one, has capacity for."""
        connection, waiters = self.connection, self._waiters
        free = self._options.max_requests - self._permits
        if connection is not None:
            free = free - len(connection.waiting) if connection.open else 0
        while waiters and (waiters[0].done() or free > 0):
            if not (waiter := waiters.popleft()).done():
                waiter.set_result(None)
                self._permits += 1
                free -= 1
        if connection is not None:
            connection.on_capacity = self._admit if waiters else None

    async def _ensure_connected(self, deadline: float) -> AsyncConnection:
        """Return the connection. Concurrent callers share one attempt to open it."""
        if self._closed:
            raise closed_error()
        if self.connection is not None and self.connection.alive():
            return self.connection
        task = self._connecting
        if task is None:
            task = self._connecting = new_task(self._connect(), "fencepost-connect")
            task.add_done_callback(self._on_connect_done)
        # Not `await task`: the attempt must outlive a cancelled caller, and its cancellation by
        # close_nowait() must not look like a cancellation of the caller.
        await asyncio.wait((task,), timeout=max(deadline - monotonic(), 0))
        if not task.done():
            raise no_connection(self._options.timeout, self.backoff.last_error)
        if task.cancelled():
            raise closed_error()
        if isinstance(error := task.exception(), Unavailable):
            raise type(error)(str(error)) from error  # Each caller needs its own traceback.
        return task.result()

    async def _connect(self) -> AsyncConnection:
        if (pause := self.backoff.not_before - monotonic()) > 0:
            await asyncio.sleep(pause)
        try:
            connection = self.connection = await self._open()
        except Unavailable as error:
            self.backoff.failed()
            self.backoff.last_error = str(error)
            raise
        connection.on_checked = self.on_checked
        self.on_checked(connection.server, connection.info)
        self.backoff.reset()
        reconnect, self._was_connected = self._was_connected, True
        if self._hook.listener is not None:
            info = connection.info
            self._hook.listener(
                Connected(connection.server, info.identity, info.protocol, reconnect)
            )
        return connection

    async def _open(self) -> AsyncConnection:
        endpoint, timeout = self._endpoint, self._options.timeout
        address = endpoint if isinstance(endpoint, Address) else await asyncio.to_thread(endpoint)
        if address.credential_provider is not None:
            address = await asyncio.to_thread(address.with_current_credentials)
        try:
            async with asyncio.timeout(timeout):
                connection = await open_connection(address, self._options, self._on_lost)
        except TimeoutError:
            raise handshake_failed(str(address), f"no answer within {timeout:g} s") from None
        if connection.lost:
            raise handshake_failed(str(address), connection.lost)
        return connection

    def _on_connect_done(self, task: asyncio.Task[AsyncConnection]) -> None:
        self._connecting = None
        ignore_result(task)

    def _on_lost(self, connection: AsyncConnection, reason: str, unanswered: int) -> None:
        if connection is not self.connection:
            return  # It ended during its handshake.
        self.connection = None
        if connection.retired:
            self._retired = {connection, *(old for old in self._retired if not old.lost)}
        if self._hook.listener is not None:
            self._hook.listener(Disconnected(connection.server, reason, unanswered))
        if self._waiters:
            self._admit()


def ignore_result(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the exception of a future that may have no awaiter."""
    if not future.cancelled():
        future.exception()


# -- Lets another thread send commands on the connection of a running event loop.

# Seconds that a working network gets to acknowledge a request. This is Linux's shortest
# retransmission timeout.
_ACKNOWLEDGEMENT_WAIT: Final = 0.2


class BridgedConnection:
    """A ``BlockingConnection`` whose I/O happens on the loop of an ``AsyncConnection``."""

    def __init__(self, connection: AsyncConnection) -> None:
        self._connection = connection
        self._replies: SimpleQueue[Any] = forks.simple_queue()
        self._end = 0  # The position in the stream at which the last request ends.
        self._sent_at = 0.0
        self.server = connection.server
        self.info = connection.info
        self.lost = ""

    def responds(self, deadline: float) -> bool:
        """Return whether the loop runs a callback in time, and finds the connection usable."""
        with contextlib.suppress(RuntimeError):  # This thread has no loop.
            if asyncio.get_running_loop() is self._connection.loop:
                return False  # Waiting would block the loop.
        checked = threading.Event()

        def check() -> None:
            self._connection.alive()
            checked.set()

        self._on_loop(check)
        return checked.wait(deadline - monotonic()) and self._connection.open

    def request(self, packed: bytes, deadline: float) -> Any:
        """Send one command and return its reply, or raise ``OutcomeUnknown``."""
        replies = self.request_all((packed,), deadline)
        if not replies:
            raise lost(self.lost)
        return replies[0]

    def request_all(self, packed: Sequence[bytes], deadline: float) -> list[Any]:
        """Pipeline commands and return their replies, or fewer if the connection ends."""
        self.send_all(packed, deadline)
        return self.read_all(len(packed), deadline)

    def send_all(self, packed: Sequence[bytes], deadline: float) -> None:
        """Pipeline commands. The next operation must be ``read_all`` or ``close``."""
        self._on_loop(lambda: self._send(packed))

    def read_all(self, count: int, deadline: float) -> list[Any]:
        """Return the replies to ``send_all``, or fewer than ``count`` if the connection ends."""
        replies: list[Any] = []
        while len(replies) < count and not self.lost:
            try:
                reply = self._replies.get(timeout=max(deadline - monotonic(), 0))
            except Empty:
                self.close("no answer on a shared connection")
                self._on_loop(self._withdraw)
                break
            if isinstance(reply, Unavailable | OutcomeUnknown):
                self.close(self._connection.lost or self._connection.retired)
                break
            replies.append(reply)
        return replies

    def close(self, reason: str) -> None:
        """Stop using the connection. It stays open, and its loop discards the late replies."""
        self.lost = self.lost or reason

    def _on_loop(self, callback: Callable[[], None]) -> None:
        try:
            self._connection.loop.call_soon_threadsafe(callback)
        except RuntimeError:
            self.close("its event loop is closed")

    def _send(self, packed: Sequence[bytes]) -> None:
        if self.lost:
            return  # The thread gave up while the loop was blocked.
        try:
            for command in packed:
                self._connection.send(command).add_done_callback(self._deliver)
            self._end = self._connection.written()
            self._sent_at = monotonic()
        except Unavailable as error:
            self._replies.put(error)

    def _withdraw(self) -> None:
        connection = self._connection
        wait = self._sent_at + _ACKNOWLEDGEMENT_WAIT - monotonic()
        if wait > 0:  # A reset would fail the lender's calls, and the request may have arrived.
            connection.withdraw(self.lost)
            connection.loop.call_later(wait, connection.withdraw, self.lost, self._end)
        else:
            connection.withdraw(self.lost, self._end)

    def _deliver(self, future: asyncio.Future[Any]) -> None:
        self._replies.put(future.exception() or future.result())
