"""Reports and ends the waits for an unresponsive database.

A quick call only enters and leaves a set. One thread examines the calls that last, and ends a call by
shutting its socket down. Every driver reports that as a lost connection. A call is ended in four cases:

1. The server's host has acknowledged no packet for ``DEAD_AFTER`` seconds.
2. It has acknowledged none for ``GRACE`` seconds, and the caller's ``Limit`` is over.
3. The caller has been cancelled or is discarding the connection, but the driver keeps waiting. While the
   host answers, the driver gets ``DEAD_AFTER`` seconds to cancel the statement on the server.
4. Its block has a deadline, and the call has lasted for ``GRACE`` seconds beyond that.

A late reply proves nothing. The database may be busy, resuming, or behind a pooler's queue.

A slow call sends a keepalive every second, and restores the socket's options when it ends.

On Windows, the watchdog only reports.
"""

import _socket
import asyncio
import contextlib
import math
import os
import socket
import struct
import sys
import threading
from collections.abc import Callable
from time import monotonic
from typing import Any, Final, Self
from weakref import WeakSet

from fencepost._core import forks, platforms, sql_limits
from fencepost._core.aio import call_function
from fencepost._core.background import BackgroundThread
from fencepost._core.services import Service, Stage, of_process
from fencepost._libraries import drivers
from fencepost.errors import Unavailable

DEAD_AFTER = 15.0
REPORT_AFTER = 10.0
"""The seconds of silence after which a wait is reported. A host that answers gets twice as long."""
REPORT_APPLICATION_AFTER = 80.0
"""The seconds after which the application's statement is reported although its host answers."""
GRACE = 1.0
"""The seconds that a call is allowed even after its limit or deadline."""
_TICK: Final = 0.25
_MAX_TICK: Final = 1.0  # A longer one means that the process was frozen.
_LINGER: Final = 0.75  # The thread outlasts the pause between two polls of a relay.
_REPORT_INTERVAL: Final = 60.0

_TCP: Final = socket.IPPROTO_TCP
_KEEPALIVE: Final = (socket.SOL_SOCKET, socket.SO_KEEPALIVE)
# macOS has TCP_KEEPALIVE in place of TCP_KEEPIDLE. The count matters only without TCP_INFO.
_TIMING: Final = {"TCP_KEEPCNT": 20, "TCP_KEEPINTVL": 1, "TCP_KEEPIDLE": 1, "TCP_KEEPALIVE": 1}
# The fields retransmits, probes, last_data_sent, last_ack_recv, bytes_acked and snd_wnd of Linux's
# struct tcp_info. A kernel before 5.4 lacks the last.
_TCP_INFO: Final = struct.Struct("=2xBB40xI8xI60xQ100xI")

tuned_by_fencepost: Final[WeakSet[Any]] = WeakSet()
"""The drivers' connections whose keepalive settings are not the application's choice."""


class Wait:
    """A ``with`` block around one call of a driver.

    Args:
        connection: The connection of the driver or of SQLAlchemy's pool. It is None while connecting.
        task: The task that awaits an async driver.
        method: The name of the dialect's method that makes the call.

    Attributes:
        socket: The connection's socket, once the call has been examined.
    """

    socket: BorrowedSocket | None = None
    _was_cut = False
    _is_examined = False
    _has_ended = False
    _loop_has_run = True
    _waited = 0.0
    _reported_at = -math.inf
    _unwanted_since = math.inf

    def __init__(
        self, connection: Any, task: asyncio.Task[Any] | None = None, method: str = ""
    ) -> None:
        self._connection = connection
        self._task = task
        self._cancellations = task.cancelling() if task else 0
        self._method = method
        self._block = sql_limits.watched()
        self._limit = sql_limits.current()
        self._started_at = self._counted_until = monotonic()

    def __enter__(self) -> Self:
        _watchdog.add(self)
        return self

    def __exit__(self, *exc_info: object) -> None:
        # Each thread sets its own flag before it reads the other's, so a quick call needs no lock.
        self._has_ended = True
        _watchdog.waits.discard(self)
        if self._is_examined:
            with _watchdog.lock:
                if self.socket is not None:
                    self.socket.give_back()

    def expired_limit(self) -> sql_limits.Limit | None:
        """Return the caller's outermost limit that is over."""
        chain = self._limit.chain() if self._limit else ()
        return next((limit for limit in chain if limit.is_over), None)

    def examine(self) -> None:
        """Report or end the call if that is due. This runs in the watchdog's thread."""
        waited = self._count_time()
        if waited < _TICK:
            return
        self._is_examined = True
        with _watchdog.lock:
            if self._has_ended:
                return
            silence = min(waited, self._silence())
        if silence >= REPORT_AFTER or waited >= self._longest_usual_wait():
            self._report(waited)
        if self._is_unresponsive(silence) or self._is_unwanted(waited, silence):
            self._cut()
        elif self._is_overdue(waited):
            self._cut(overdue=True)

    def _longest_usual_wait(self) -> float:
        is_statement = self._connection is not None and self._method != "do_ping"
        if is_statement and self._block is not None and self._block.by_application:
            return REPORT_APPLICATION_AFTER
        return 2 * REPORT_AFTER

    def _count_time(self) -> float:
        """Return the seconds waited, without those in which the caller could not have read a reply."""
        now = monotonic()
        if self._loop_has_run:
            self._waited += min(now - self._counted_until, _MAX_TICK)
            if self._task is not None:
                self._loop_has_run = False
                self._on_loop(self._task, setattr, self, "_loop_has_run", True)
        elif self._task is not None and self._task.get_loop().is_closed():
            self.__exit__()  # The call will never return.
        self._counted_until = now
        return self._waited

    @staticmethod
    def _on_loop(task: asyncio.Task[Any], callback: Callable[..., None], *args: Any) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            task.get_loop().call_soon_threadsafe(callback, *args)

    def _silence(self) -> float:
        if self._connection is None or not platforms.CAN_END_SQL_WAITS:
            return 0.0
        if self.socket is None:
            try:
                self.socket = BorrowedSocket(self._connection)
            except Exception:  # Each driver has its own error for a closed connection.
                return 0.0
        return self.socket.silence()

    def _is_cancelled(self) -> bool:
        return self._task is not None and self._task.cancelling() > self._cancellations

    def _is_unwanted(self, waited: float, silence: float) -> bool:
        """Return whether the driver has had its chance to cancel the statement on the server."""
        if not (self._method == "do_terminate" or self._is_cancelled()):
            return False
        self._unwanted_since = min(self._unwanted_since, waited)
        return self._was_cut or silence >= GRACE or waited - self._unwanted_since >= DEAD_AFTER

    def _is_unresponsive(self, silence: float) -> bool:
        if self.socket is None or silence < GRACE:
            return False
        if limit := self.expired_limit():
            limit.has_cut = True
            return True
        return silence >= DEAD_AFTER and not self.socket.has_own_timeout

    def _is_overdue(self, waited: float) -> bool:
        if self._block is None or self.socket is None or self._was_cut:
            return False
        allowed = max(self._block.deadline - self._started_at, 0.0)
        return waited >= allowed + GRACE

    def _cut(self, *, overdue: bool = False) -> None:
        with _watchdog.lock:
            if self._has_ended:
                return
            self._was_cut = True
            if self._block is not None:
                self._block.was_cut = True
                self._block.was_overdue |= overdue
            if self.socket is not None:
                self.socket.cut()
        if self._task is not None:
            self._on_loop(self._task, self._cancel_again, self._task)

    def _cancel_again(self, task: asyncio.Task[Any]) -> None:
        """Interrupt psycopg, which sends a cancellation through another connection and waits."""
        if not self._has_ended and self._is_cancelled():
            task.cancel()
            task.uncancel()  # asyncio.timeout() must still recognize its own cancellation.

    def _report(self, waited: float) -> None:
        if self._limit is None or monotonic() < self._reported_at + _REPORT_INTERVAL:
            return
        self._reported_at = monotonic()
        if reports := [report for limit in self._limit.chain() if (report := limit.on_stuck)]:
            error = Unavailable(f"the database has not responded for {waited:.0f} s")
            # A log handler may block, even on the same database.
            thread = threading.Thread(
                target=call_function, args=(reports[-1], error), name="fencepost-stuck", daemon=True
            )
            with contextlib.suppress(RuntimeError):  # No thread is available.
                thread.start()


class _Watchdog(Service, forks.PerProcess):
    """The calls in flight. Its thread runs only while the process uses a database."""

    stage = Stage.SUPPORT

    def __init__(self) -> None:
        self.waits: set[Wait] = set()
        self._thread = BackgroundThread("fencepost-sql-watchdog", self._examine_all, optional=True)
        super().__init__()

    def _init_process_state(self) -> None:
        for inherited in self.waits:
            if inherited.socket is not None:
                inherited.socket.close()
        self.waits = set()
        self.lock = threading.RLock()
        self._is_running = False
        self._used_at = 0.0

    def add(self, wait: Wait) -> None:
        self._used_at = monotonic()
        self.waits.add(wait)
        if not self._is_running:
            with contextlib.suppress(RuntimeError):  # The next call may get a thread.
                self._thread.start()

    def request_stop(self, *, exiting: bool) -> None:
        """Let the thread end as soon as no call is in flight."""
        self._used_at = -math.inf
        self._thread.wake()

    def _examine_all(self) -> float | None:
        self._is_running = False  # A call that the next line misses then starts the thread again.
        if not self.waits and monotonic() >= self._used_at + _LINGER:
            return None
        self._is_running = True
        for wait in self.waits.copy():
            wait.examine()
        return _TICK


_watchdog: Final = of_process.attach(_Watchdog())


# -- Examining and ending a connection through its socket, while its driver waits.
#
# ``TCP_USER_TIMEOUT`` is not used, because it also ends a large batch that a live server does not read
# while it waits for a lock. Such a server still answers the kernel's probes, which ``TCP_INFO`` shows.


class BorrowedSocket:
    """A duplicate of a driver's socket, which sends frequent keepalives until ``give_back``.

    Attributes:
        has_own_timeout: Whether the application has set ``TCP_USER_TIMEOUT``.

    Raises:
        Exception: The connection is closed, or its driver is unknown.
    """

    def __init__(self, connection: Any) -> None:
        adapter = getattr(connection, "dbapi_connection", connection)
        driver = getattr(adapter, "driver_connection", adapter)
        self._socket = _duplicate(drivers.socket_descriptor(driver))
        self._original: dict[tuple[int, int], int] = {}
        self._delivered = 0
        self._progressed_at = monotonic()
        self.has_own_timeout = False
        try:
            with contextlib.suppress(OSError):  # A Unix socket or the platform lacks an option.
                self._send_keepalives(driver)
        except BaseException:
            self.give_back()
            raise

    def _send_keepalives(self, driver: Any) -> None:
        get = self._socket.getsockopt
        if option := getattr(socket, "TCP_USER_TIMEOUT", None):
            self.has_own_timeout = bool(get(_TCP, option))
        timing: dict[tuple[int, int], int] = {
            (_TCP, getattr(socket, name)): value
            for name, value in _TIMING.items()
            if hasattr(socket, name)
        }
        with socket.socket(self._socket.family) as new:
            is_tuned = any(get(*option) != new.getsockopt(*option) for option in timing)
        # Every driver but asyncpg enables keepalives, unless the application disables them.
        is_disabled = not get(*_KEEPALIVE) and not drivers.asyncpg_address(driver)
        if (is_tuned or is_disabled) and driver not in tuned_by_fencepost:
            return
        for key, value in {_KEEPALIVE: 1, **timing}.items():
            self._original[key] = get(*key)
            self._socket.setsockopt(*key, value)

    def silence(self) -> float:
        """Return the seconds for which the server has owed an acknowledgement, or else 0."""
        if not sys.platform.startswith("linux"):
            return 0.0
        try:
            info = self._socket.getsockopt(_TCP, socket.TCP_INFO, _TCP_INFO.size)
        except OSError:
            return 0.0
        fields = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
        retransmits, probes, sent_ms, acknowledged_ms, delivered, window = fields
        # After a cut in one direction, the server's own retransmissions count as acknowledgements.
        now = monotonic()
        if not retransmits or not window or delivered != self._delivered:
            self._delivered = delivered
            self._progressed_at = now
        stalled = now - self._progressed_at
        lost_data = retransmits and sent_ms < acknowledged_ms
        lost_probes = self._original and probes > 1  # The answer to one may be on its way.
        return max(stalled, acknowledged_ms / 1000 if lost_data or lost_probes else 0.0)

    def cut(self) -> None:
        """Make the driver find its connection closed. Its close then discards any unsent request."""
        with contextlib.suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def give_back(self) -> None:
        """Restore the socket's options, and close the duplicate."""
        for key, value in reversed(self._original.items()):
            with contextlib.suppress(OSError):
                self._socket.setsockopt(*key, value)
        self.close()

    def close(self) -> None:
        """Close the duplicate only."""
        self._socket.close()


def _duplicate(descriptor: int) -> _socket.socket:
    # Duplicates share their blocking mode, which gevent's class or a default timeout would change.
    was_blocking = os.get_blocking(descriptor)
    keep_mode = getattr(socket, "SOCK_NONBLOCK", 0)
    duplicate = _socket.socket(-1, socket.SOCK_STREAM | keep_mode, 0, os.dup(descriptor))
    if not keep_mode:
        os.set_blocking(duplicate.fileno(), was_blocking)
    return duplicate
