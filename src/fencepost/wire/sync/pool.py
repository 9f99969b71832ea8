"""A bounded pool of connections to one server.

The most recently used connection is reused first. Threads that find the pool exhausted wait in
order of arrival. Taking and returning an idle connection needs no lock, because ``list.pop`` and
``list.append`` are atomic.

Servers limit connections, so the pool closes those that it has not needed for a while.
The pool is also exhausted while the server refuses further connections. See ``wire.sharing``.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any, Final

from fencepost._core import forks
from fencepost._core.aio import clock
from fencepost._core.services import closed_error
from fencepost.errors import ClientClosed, OutcomeUnknown, Overloaded, Unavailable
from fencepost.observe import Connected, Disconnected, Hook
from fencepost.wire import resp
from fencepost.wire.address import Endpoint, resolve
from fencepost.wire.failures import no_connection
from fencepost.wire.handshake import OnChecked
from fencepost.wire.options import WireOptions
from fencepost.wire.retry import ConnectBackoff
from fencepost.wire.sharing import BlockingConnection, Loan, Peers, Sharing, can_wait, halfway_to
from fencepost.wire.sync.connection import Connection, open_connection

SURPLUS_AFTER = 10.0
"""Seconds without use after which a connection is closed, if a more recent one is idle too."""
BACKGROUND_WAIT = 0.1
_BACKGROUND_POLL: Final = 0.002
_UNNEEDED: Final = "it is no longer needed"


class _Waiter:
    """A queued thread. Once served, it has a connection or a free slot to open one in."""

    __slots__ = ("connection", "lock", "served")

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.lock.acquire()
        self.connection: Connection | None = None
        self.served = False


class Pool:
    """The connections that the threads of a process share.

    Args:
        endpoint: Resolves the server's address for each new connection.
        options: Timeouts and limits.
        hook: Receives connection events.
        peers: The pools to borrow from if this one can open no connection.

    Attributes:
        offset_ms: The server's clock minus ``clock()``, in milliseconds.
        clock_synced_at: When ``offset_ms`` was measured.
        on_growth: Called before a second or later connection opens, to schedule ``shrink``.
        on_checked: Called after the handshake and the health checks of each connection.
    """

    def __init__(
        self, endpoint: Endpoint, options: WireOptions, hook: Hook, peers: Peers | None = None
    ) -> None:
        self._sharing = Sharing(endpoint, peers)
        self._endpoint = endpoint
        self._options = options
        self._hook = hook
        self._closed = False
        self.on_growth: Callable[[Pool], None] | None = None
        self.on_checked: OnChecked = lambda *_: None
        self._all: set[Connection] = set()
        self.offset_ms = (time.time() - clock()) * 1000
        self.clock_synced_at = monotonic()
        self.backoff = ConnectBackoff(min(options.timeout, options.reconnect_timeout))
        self.forget()

    def forget(self) -> None:
        """Start with no connections. A forked child calls this to drop its parent's."""
        while self._all:
            self._all.pop().close("it belongs to the parent process")
        self._lock = threading.Lock()
        self._idle: list[Connection] = []
        self._waiters: deque[_Waiter] = deque()
        self._size = 0  # Connections that are open or being opened.
        self.backoff.reset()
        self._lost_one = False
        self._shrink_at = 0.0
        self._loans: dict[BlockingConnection, Loan] = {}
        self._sharing.reset()

    @property
    def connected(self) -> bool:
        """Whether any connection is open."""
        return bool(self._all)

    def try_acquire(self) -> Connection | None:
        """Return an idle connection, unless there is none or other threads are waiting."""
        forks.notice()
        if self._waiters or self._closed or (connection := self._pop_idle()) is None:
            return None
        return self._verify(connection)

    def acquire(self, deadline: float) -> BlockingConnection:
        """Return an idle, new or borrowed connection, or wait for one to be released.

        Raises:
            Overloaded: All connections stayed busy until the deadline.
            Unavailable: No connection could be opened, and none could be shared.
        """
        forks.notice()
        if can_wait.get() and (released := self._await_idle(deadline)):
            return released
        sharing = self._sharing
        if self._all or self._closed or not sharing.lenders():
            return self._acquire_own(deadline)
        loan = sharing.borrow_if_preferred(deadline)
        if loan is None and not sharing.active:
            try:
                return self._acquire_own(halfway_to(deadline))
            except Unavailable as error:
                self._check_open()
                sharing.refused(error)
        loan = loan or sharing.borrow(deadline)
        if loan is None:
            return self._acquire_own(deadline)
        self._loans[loan.connection] = loan
        return loan.connection

    def can_lend(self, endpoint: Endpoint) -> bool:
        """Return whether the pool has an open connection to ``endpoint``."""
        return self.connected and endpoint == self._endpoint

    def lend(self, deadline: float) -> Loan | None:
        """Return a connection for another pool's call, or None if none is usable in time."""
        try:
            connection = self._acquire_own(deadline)
        except Unavailable, Overloaded:
            return None
        return Loan(connection, partial(self.release, connection))

    def release(self, connection: Any, error: object = None) -> None:
        """Return a connection. It is discarded if it ended or ``error`` shows a demotion."""
        if self._loans and (loan := self._loans.pop(connection, None)):
            loan.release(error)
            return
        demoted = error is not None and isinstance(error, resp.NotPrimary)
        if not (connection.lost or demoted or self._closed):
            self._idle.append(connection)
            if self._waiters or self._closed:
                self._serve_waiters()
            elif connection.used >= self._shrink_at:
                self._shrink()
            return
        connection.close(resp.DEMOTED if demoted else resp.CLOSED_BY_CLIENT)
        with self._lock:
            was_open = connection in self._all
            self._all.discard(connection)
            self._lost_one = True
        if was_open:
            self._free_slot()
            if self._hook.listener is not None:
                unanswered = int(isinstance(error, OutcomeUnknown))
                self._hook.listener(Disconnected(connection.server, connection.lost, unanswered))
        if demoted or connection.timed_out:  # The idle connections would fail in the same way.
            self._discard_idle(connection.lost)

    def shrink(self) -> float | None:
        """Close surplus connections. Return the seconds until more may be, or None if one is left."""
        self._shrink()
        if self._size <= 1 or self._closed:
            return None
        now = monotonic()
        oldest = min((connection.used for connection in self._idle[:-1]), default=now)
        return max(oldest + SURPLUS_AFTER - now, SURPLUS_AFTER / 10)

    def disconnect_if_idle(self) -> bool:
        """Close the idle connections and return whether the pool is now empty."""
        self._discard_idle(_UNNEEDED)
        return not self._size

    def disconnect_unless(self, primary: str) -> bool:
        """End all connections to servers other than ``primary``. Return whether there were any."""
        with self._lock:
            stale = [connection for connection in self._all if connection.server != primary]
        for connection in stale:  # Busy ones too, because their replies may be out of date.
            connection.interrupt(resp.REPLACED)
        return bool(stale)

    def close(self) -> None:
        """Close all connections and wake all waiting threads."""
        with self._lock:
            self._closed = True
            for connection in self._all - set(self._idle):
                connection.interrupt(resp.CLOSED_BY_CLIENT)
        self._serve_waiters()

    def _await_idle(self, deadline: float) -> Connection | None:
        """Wait briefly for a connection, without taking a request's place in the queue."""
        until = min(monotonic() + BACKGROUND_WAIT, halfway_to(deadline))
        while self._size and not (self._waiters or self._closed) and monotonic() < until:
            if connection := self.try_acquire():
                return connection
            time.sleep(_BACKGROUND_POLL)
        return None

    def _shrink(self) -> None:
        """Close surplus connections. Their successors do not count as reconnects."""
        now = monotonic()
        self._shrink_at = now + SURPLUS_AFTER / 10
        for connection in self._idle[:-1]:
            if now - connection.used < SURPLUS_AFTER:
                return
            try:
                self._idle.remove(connection)
            except ValueError:  # Another thread has taken it.
                return
            connection.close(_UNNEEDED)
            with self._lock:
                self._all.discard(connection)
            self._free_slot()
            if self._hook.listener is not None:
                self._hook.listener(Disconnected(connection.server, _UNNEEDED, 0))

    def _acquire_own(self, deadline: float) -> Connection:
        while True:
            connection = self._claim(deadline)
            if connection is None:
                try:
                    # Some proxies leave a connection beyond their limit unanswered.
                    return self._open(halfway_to(deadline) if self._all else deadline)
                except Unavailable as error:
                    if not self._all or isinstance(error, ClientClosed):
                        raise
                    self._sharing.refused(error)
            elif self._verify(connection):
                self._sharing.report(connection.server)
                return connection

    def _may_grow(self) -> bool:
        if self._all and self._sharing.active:
            return False
        return self._size < self._options.max_connections

    def _pop_idle(self) -> Connection | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _verify(self, connection: Connection) -> Connection | None:
        """Return the connection if it is usable, and otherwise discard it."""
        try:
            if connection.alive(self._options.health):
                return connection
        except BaseException:
            self.release(connection)
            raise
        self.release(connection)
        # The others have been idle for longer, and probing each would exceed the call timeout.
        self._discard_idle(connection.lost)
        return None

    def _discard_idle(self, reason: str) -> None:
        for _ in range(len(self._idle)):
            if connection := self._pop_idle():
                connection.close(reason)
                self.release(connection)

    def _claim(self, deadline: float) -> Connection | None:
        """Return an idle connection, or None after reserving a slot for a new one."""
        with self._lock:
            self._check_open()
            if not self._waiters:
                if connection := self._pop_idle():
                    return connection
                if self._may_grow():
                    self._size += 1
                    return None
            waiter = _Waiter()
            self._waiters.append(waiter)
        try:
            self._serve_waiters()  # A connection may have been released since the check above.
            waiter.lock.acquire(timeout=max(deadline - monotonic(), 0))
            self._check_open()
            if not waiter.served and self._sharing.refusal:
                raise no_connection(self._options.timeout, self._sharing.refusal)
            if not waiter.served:
                raise Overloaded(
                    f"all {self._size} connections were busy for {self._options.timeout:g} s. "
                    "Nothing was sent; use fewer threads, or raise max_connections",
                    retry_after=self._options.timeout,
                )
        except BaseException:
            self._cancel(waiter)
            raise
        return waiter.connection

    def _cancel(self, waiter: _Waiter) -> None:
        """Leave the queue, and pass on anything that the waiter has been given."""
        with self._lock:
            if not waiter.served:
                self._waiters.remove(waiter)
                return
        if waiter.connection is not None:
            self.release(waiter.connection)
        else:
            self._free_slot()

    def _open(self, deadline: float) -> Connection:
        """Open a connection in a slot that the caller has reserved."""
        try:
            if self._size > 1 and self.on_growth is not None:
                self.on_growth(self)
            connection = self._connect(deadline)
        except BaseException:
            self._free_slot()
            raise
        info = connection.info
        connection.on_checked = self.on_checked
        self.on_checked(connection.server, info)
        with self._lock:
            self._all.add(connection)
            self.backoff.reset()
            self._sharing.reset()
            self.offset_ms, self.clock_synced_at = info.offset_ms, monotonic()
            reconnect, self._lost_one = self._lost_one, False
        if self._closed:
            self.release(connection)
            raise closed_error()
        if self._hook.listener is not None:
            self._hook.listener(
                Connected(connection.server, info.identity, info.protocol, reconnect)
            )
        return connection

    def _connect(self, deadline: float) -> Connection:
        backoff, timeout = self.backoff, self._options.timeout
        if (pause := min(backoff.not_before, deadline) - monotonic()) > 0:
            time.sleep(pause)
        start = monotonic()
        if start >= deadline:
            raise no_connection(timeout, backoff.last_error)
        try:
            address = resolve(self._endpoint, (deadline - start) / 2)
            return open_connection(address, timeout, max(deadline - monotonic(), 0.001))
        except Unavailable as error:
            with self._lock:
                if start >= backoff.not_before:  # Concurrent failures count once.
                    backoff.failed()
            if monotonic() >= deadline and backoff.last_error:
                # The previous error explains more than an attempt that was cut short.
                raise no_connection(timeout, backoff.last_error) from error
            backoff.last_error = str(error)
            raise

    def _check_open(self) -> None:
        if self._closed:
            raise closed_error()

    def _free_slot(self) -> None:
        with self._lock:
            self._size -= 1
        self._serve_waiters()

    def _serve_waiters(self) -> None:
        """Hand idle connections and free slots to waiting threads, in order."""
        with self._lock:
            while self._closed and (connection := self._pop_idle()):
                connection.close(resp.CLOSED_BY_CLIENT)
                self._all.discard(connection)
            while self._waiters:
                connection = self._pop_idle()
                if connection is None:
                    if not self._may_grow() and not self._closed:
                        return
                    self._size += 1
                waiter = self._waiters.popleft()
                waiter.connection, waiter.served = connection, True
                waiter.lock.release()
