"""The differences between Windows and Unix, and the event loops that fencepost starts on them.

These functions look up the names of ``os`` and ``socket`` on each call, because gevent and eventlet
may replace them after this import. They import asyncio on demand, because it loads ``ssl``, and a
program may start the embedded server before it patches that.
"""

import contextlib
import errno
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Final
lazy import asyncio

from fencepost.errors import Refused

IS_WINDOWS: Final = sys.platform == "win32"
USE_URL: Final = "use a server by URL, such as redis://127.0.0.1:6379"
AF_UNIX: Final = getattr(socket, "AF_UNIX", None)
CAN_END_SQL_WAITS: Final = not IS_WINDOWS
"""Whether shutting a socket down wakes the driver that waits on it, as the SQL watchdog requires."""
SHORT_TEMPORARY_FOLDER: Final = None if IS_WINDOWS else "/tmp"  # noqa: S108
"""The parent of temporary folders in which a Unix socket's path must fit its length limit."""
_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_SIGNAL_CHECK_INTERVAL: Final = 0.25

# Leases expire on the server while this machine is suspended, so their clock must count that time.
if IS_WINDOWS:
    # This is QueryPerformanceCounter, which counts standby and hibernation. The partial hides it
    # from freezegun, which replaces the module attributes that refer to a clock.
    lease_clock = partial(time.perf_counter)
else:
    _CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
    lease_clock = partial(time.clock_gettime, _CLOCK)


def require_unix(feature: str, instead: str = "", error: type[Exception] = Refused) -> None:
    """On Windows, raise an ``error`` that names the feature, what to do ``instead``, and WSL."""
    if sys.platform == "win32":
        alternative = f"{instead}, or " if instead else ""
        raise error(f"{feature} is not available on Windows; {alternative}run your program in WSL")


def require_unix_sockets() -> None:
    """On Windows, raise ``OSError`` as any other failed connection does."""
    require_unix("a Unix socket", USE_URL, OSError)


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Call ``os.register_at_fork``, except on Windows, which cannot fork."""
    if not IS_WINDOWS:
        os.register_at_fork(**hooks)


def set_keepalive_option(sock: socket.socket, option: int, value: int) -> None:
    """Set the timing of TCP keepalives, unless Winsock lacks the option, as Wine's does."""
    try:
        sock.setsockopt(socket.IPPROTO_TCP, option, value)
    except OSError as error:
        if not (IS_WINDOWS and error.errno == errno.ENOPROTOOPT):
            raise


def duplicate_descriptor(descriptor: int) -> int:
    """Duplicate a socket's descriptor. On Windows, that is not a file descriptor."""
    return socket.dup(descriptor) if IS_WINDOWS else os.dup(descriptor)


def new_selector_loop() -> asyncio.AbstractEventLoop:
    """Return an event loop that has ``add_reader``, which the default loop of Windows lacks."""
    import asyncio

    return asyncio.SelectorEventLoop() if IS_WINDOWS else asyncio.new_event_loop()


def new_runner() -> asyncio.Runner:
    """Return a runner on whose loop ``to_thread()`` also returns under gevent and eventlet.

    asyncio takes a green thread for the loop's own, and so does not wake the loop when its call ends.
    """
    import asyncio
    from concurrent.futures import ThreadPoolExecutor

    class WakingExecutor(ThreadPoolExecutor):
        def submit(self, /, *args: Any, **kwargs: Any) -> Any:
            future = super().submit(*args, **kwargs)
            # The loop runs only after asyncio's own callback, because nothing blocks between the two.
            future.add_done_callback(lambda _: loop.call_soon_threadsafe(lambda: None))
            return future

    runner = asyncio.Runner()
    if threading.local.__module__ != "_thread":
        loop = runner.get_loop()
        loop.set_default_executor(WakingExecutor())
    return runner


def run_on_selector_loop[T](main: Coroutine[Any, Any, T]) -> T:
    """Run ``main`` like ``asyncio.run``, on a loop that async psycopg accepts."""
    import asyncio

    if not IS_WINDOWS:
        with new_runner() as runner:
            return runner.run(main)
    with (
        asyncio.Runner(loop_factory=new_selector_loop) as runner,
        waking_for_signals(runner.get_loop()),
    ):
        return runner.run(main)


@contextlib.contextmanager
def waking_for_signals(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Let signal handlers run while the loop is idle. On Windows, Ctrl-C does not end a select()."""
    if not IS_WINDOWS:
        yield
        return

    timer: asyncio.Handle

    def wake() -> None:
        nonlocal timer
        timer = loop.call_later(_SIGNAL_CHECK_INTERVAL, wake)

    timer = loop.call_soon(wake)
    try:
        yield
    finally:
        timer.cancel()


def on_stop_signal(callback: Callable[[], object]) -> None:
    """Call ``callback`` on the running loop after SIGTERM or Ctrl-C, until that loop is closed."""
    import asyncio

    loop = asyncio.get_running_loop()

    def handle(_number: int, _frame: object) -> None:
        if loop.is_closed():
            raise KeyboardInterrupt
        loop.call_soon_threadsafe(callback)

    for number in _STOP_SIGNALS:
        if IS_WINDOWS:
            signal.signal(number, handle)
        else:
            loop.add_signal_handler(number, callback)
