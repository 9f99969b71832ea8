"""Async transport for one server.

The fast path encodes a call, sends it and awaits one future. Everything else goes through
``retry``, which ends within the call timeout. Large values use a second connection, so that they
do not delay small calls.
"""

import asyncio
import contextlib
import warnings
from collections.abc import Sequence
from contextvars import Context
from time import monotonic, time
from typing import Any, Final

from fencepost._core.aio import clock
from fencepost._core.script import Call
from fencepost._core.services import closed_error
from fencepost._libraries.asyncio import new_task
from fencepost.errors import ClientClosed, FencepostError, OutcomeUnknown, Unavailable
from fencepost.observe import Hook
from fencepost.wire.address import Address, Endpoint, discovered_primary, is_ready
from fencepost.wire.aio.connection import AsyncConnection
from fencepost.wire.aio.pool import AsyncPool, ignore_result
from fencepost.wire.base import BaseServer
from fencepost.wire.failures import lost
from fencepost.wire.health import Health
from fencepost.wire.options import WireOptions
from fencepost.wire.resp import ASKING, BULK_BYTES
from fencepost.wire.sharing import Peers, Sharing, halfway_to, request
from fencepost.wire.transport import AsyncTransport, size_of

_MAX_LARGE_KEYS: Final = 1024
_NOT_SENT: Final = object()


class AsyncServer(BaseServer, AsyncTransport):
    """Sends the calls of one event loop to one server.

    Args:
        endpoint: Resolves the server's address for each new connection.
        options: Timeouts and limits.
        hook: Receives connection events.
        health: The client's record of outages. A transport without one always tries.
        peers: The pools with which a transport without ``health`` shares connections.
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
        self._pool = AsyncPool(endpoint, options, hook)
        self._bulk_pool = AsyncPool(endpoint, options, hook)
        self._pools = (self._pool, self._bulk_pool)
        self.backoff = self._pool.backoff
        if health is not None:
            peers = health.peers
            self._pool.on_checked = self._bulk_pool.on_checked = health.trust.report
        self._sharing = Sharing(endpoint, peers)
        if peers is not None:
            for pool in self._pools:
                peers.add(pool)
        self._large_keys: dict[Any, None] = {}  # Keys whose last value was large, oldest first.
        self._starting: asyncio.Task[Address] | None = None
        self._offset_ms = (time() - clock()) * 1000

    async def run[T](self, call: Call[T]) -> T:
        start = monotonic()
        future = self.try_send(call)
        if future is None:
            return await self.retry(call, None, start)
        try:
            reply = await future
        except FencepostError as error:
            return await self.retry(call, error, start)
        if type(reply) is bytes and len(reply) > BULK_BYTES:
            self._remember_large(call)
        return call.parse(reply)

    def try_send[T](self, call: Call[T], shared: bool = False) -> asyncio.Future[Any] | None:
        connection = self._pool.try_acquire()
        if connection is None or (self._large_keys and _key(call) in self._large_keys):
            return None
        if self._outages and self.rejects(call):
            return None
        packed = call.packed or self._encode(call, connection)
        if len(packed) > BULK_BYTES:
            return None
        return connection.share(packed) if shared else connection.send(packed)

    def _try_send_all(self, calls: Sequence[Call[Any]]) -> Sequence[asyncio.Future[Any] | None]:
        futures: list[asyncio.Future[Any] | None] = [None] * len(calls)
        connection, large = self._pool.try_acquire(len(calls)), self._large_keys
        if connection is None or (large and any(_key(call) in large for call in calls)):
            return futures
        if self._outages and any(map(self.rejects, calls)):
            return futures
        with contextlib.suppress(FencepostError):  # retry() handles each call that was not sent.
            requests = [call.packed or self._encode(call, connection) for call in calls]
            if max(map(len, requests), default=0) <= BULK_BYTES:
                for index, packed in enumerate(requests):
                    futures[index] = connection.send(packed)
                connection.note_batch(len(requests))
        return futures

    async def retry[T](
        self, call: Call[T], error: FencepostError | None, start: float | None = None
    ) -> T:
        if await self._start_endpoint(call) or start is None:
            start = monotonic()
        return call.parse(await self._run_with_retries(call, error, start, self._call_timeout))

    async def _start_endpoint(self, call: Call[Any]) -> bool:
        """Start an embedded server or load a slot map on first use. Return whether it waited."""
        task = self._starting
        if is_ready(self.endpoint) or (task is not None and task.done()):
            return False
        if self._closed:
            raise closed_error()
        self.admit(call)
        if task is None:
            task = self._starting = new_task(asyncio.to_thread(self.endpoint))
            task.add_done_callback(ignore_result)
        await asyncio.wait((task,))
        if task.cancelled():
            raise closed_error()
        if (error := task.exception()) is not None:
            if self._starting is task:
                self._starting = None  # The next call tries again.
            if isinstance(error, FencepostError):
                self.record_failure(error)
            raise error
        return True

    async def attempt(self, call: Call[Any], deadline: float, source: bool, asking: bool) -> Any:
        large_request = size_of(call) > BULK_BYTES
        bulk = large_request or _key(call) in self._large_keys
        pool = self._bulk_pool if bulk else self._pool
        connection = await self._acquire(pool, deadline)
        if connection is None:
            reply = await asyncio.to_thread(self._attempt_on_loan, call, deadline, source, asking)
            if isinstance(reply, FencepostError):
                raise reply
            if reply is not _NOT_SENT:
                return reply
            connection = await pool.acquire(deadline)
        connection.is_bulk = connection is self._bulk_pool.connection and not self._sharing.active
        packed = self._encode(call, connection, source)
        if asking:
            connection.send(ASKING).add_done_callback(ignore_result)
        future = connection.send(packed)
        connection.note_batch(1, deadline)
        # The loop keeps a cancelled timer. The caller's context can hold a request and its thread.
        timer = asyncio.get_running_loop().call_later(
            deadline - monotonic(), self._expire, connection, future, context=Context()
        )
        try:
            reply = await future
        finally:
            timer.cancel()
        large_reply = type(reply) is bytes and len(reply) > BULK_BYTES
        if large_reply or (large_request and not call.script):
            self._remember_large(call)
        elif bulk:
            self._large_keys.pop(_key(call), None)
        return reply

    async def _acquire(self, pool: AsyncPool, deadline: float) -> AsyncConnection | None:
        """Return a connection of this loop, or None if the call must borrow another thread's."""
        sharing = self._sharing
        if pool.connection is not None or self._closed or not sharing.lenders():
            return await pool.acquire(deadline)
        if not sharing.active:
            try:
                return await pool.acquire(halfway_to(deadline))
            except ClientClosed:
                raise
            except Unavailable as error:
                sharing.refused(error)
        for other in self._pools:
            if other.connection is not None:
                connection = await other.acquire(deadline)
                sharing.report(connection.server)
                return connection
        return None

    def _attempt_on_loan(self, call: Call[Any], deadline: float, source: bool, asking: bool) -> Any:
        """Return the reply on a peer's connection, or ``_NOT_SENT``. This blocks."""
        loan = self._sharing.borrow(deadline) if monotonic() < deadline else None
        if loan is None:
            return _NOT_SENT
        reply = None
        try:
            packed = self._encode(call, loan.connection, source)
            reply = request(loan.connection, packed, deadline, asking)
        finally:
            loan.release(reply)
        return reply

    def record_end(self, call: Call[Any], error: FencepostError, timed_out: bool) -> None:
        if timed_out and isinstance(error, OutcomeUnknown):
            if any(pool.is_receiving() for pool in self._pools):
                return  # The call has waited behind a large reply, so the server is up.
            self.disconnect_if_idle()  # The other connection would cost a timeout too.
        super().record_end(call, error, timed_out)

    def _expire(self, connection: AsyncConnection, future: asyncio.Future[Any]) -> None:
        if future.done():
            return
        if connection.is_receiving(future):
            delay = connection.receiving_until - monotonic()
            connection.loop.call_later(delay, self._expire, connection, future)
        else:
            reason = f"no answer within {self._call_timeout:g} s"
            future.set_exception(lost(reason))
            connection.withdraw(reason)

    def _remember_large(self, call: Call[Any]) -> None:
        if len(self._large_keys) >= _MAX_LARGE_KEYS:
            del self._large_keys[next(iter(self._large_keys))]
        self._large_keys[_key(call)] = None

    async def _disconnect_if_replaced(self) -> bool:
        primary = await asyncio.to_thread(discovered_primary, self.endpoint, self._call_timeout / 2)
        disconnected = [pool.disconnect_unless(primary) for pool in self._pools if primary]
        return any(disconnected)

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @property
    def connected(self) -> bool:
        return self._pool.connection is not None

    def disconnect_if_idle(self) -> bool:
        empty = [pool.disconnect_if_idle() for pool in self._pools]
        return all(empty)

    def known_server_ms(self) -> float | None:
        return self.server_ms() if self.connected else None

    def server_ms(self) -> float:
        if (connection := self._pool.connection) is not None:
            self._offset_ms = connection.offset_ms
        return clock() * 1000 + self._offset_ms

    async def aclose(self) -> None:
        self._closed = True
        if self._starting is not None and self._starting.cancel():
            await asyncio.wait((self._starting,))
        for pool in self._pools:
            await pool.aclose()

    def close_nowait(self) -> None:
        self._closed = True
        if self._starting is not None:
            self._starting.cancel()
        for pool in self._pools:
            pool.close_nowait()

    def forget(self) -> None:
        self._closed = True
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", ResourceWarning)
            for pool in self._pools:
                pool.forget()


def _key(call: Call[Any]) -> Any:
    """Return the key that predicts the size of a call's reply."""
    return call.keys[0] if call.keys else call.args[1] if len(call.args) > 1 else None
