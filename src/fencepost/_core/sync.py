"""The port that runs protocols on threads. Its coroutines never suspend."""

import contextlib
import contextvars
import inspect
import random
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any, Final

from fencepost._core import forks, uwsgi
from fencepost._core.aio import clock, token
from fencepost._core.port import Cancelled, run_sync
from fencepost._core.shutdown_limit import applying, current_cutoff
from fencepost._libraries.django import undocumented
from fencepost._libraries.django.connections import close_connections, django_connections
from fencepost.errors import Refused
lazy from fencepost._core.script import Call

type _Run = Callable[[Call[Any]], Any]

type _All = Callable[[Sequence[Call[Any]], bool], list[Any]]

_END_BEFORE_FORK: Final = 2.0  # Seconds to wait for a cancelled thread while uWSGI loads.


class Thread:
    """A thread that runs one protocol with the caller's context variables, as a task would."""

    def __init__(self, work: Coroutine[Any, Any, Any], name: str = "fencepost-spawn") -> None:
        self._work = work
        self._result: Any = None
        self._error: BaseException | None = None
        self.stopped = threading.Event()
        self._thread = threading.Thread(
            target=contextvars.copy_context().run, args=(self._main,), name=name, daemon=True
        )
        try:
            self._thread.start()
        except RuntimeError:  # The process cannot start another thread.
            work.close()
            raise

    def _main(self) -> None:
        try:
            self._result = run_in_background(self._work, self.stopped)
        except BaseException as error:
            self._error = error

    def cancel(self) -> None:
        """Raise ``Cancelled`` in the protocol at its next request or in its current sleep."""
        self.stopped.set()
        if uwsgi.is_loading() and self._thread is not threading.current_thread():
            self._thread.join(_END_BEFORE_FORK)

    def join(self) -> Any:
        self._thread.join()
        if self._error is not None:
            raise self._error
        return self._result


class _Current(threading.local):
    """The background protocol that the current thread is running, if any.

    Attributes:
        stopped: Its stop signal.
        in_call: Whether it has called a function, which may call fencepost again.
    """

    stopped: threading.Event | None = None
    in_call = False


_current = _Current()


def _follow_patch() -> None:
    global _current
    _current = forks.repatched(_current)


forks.after_fork(_follow_patch)


def run_in_background[T](work: Coroutine[Any, Any, T], stopped: threading.Event) -> T:
    """Run a protocol in this background thread. After ``stopped``, its port raises ``Cancelled``."""
    _current.stopped = stopped
    try:
        return run_sync(work)
    finally:
        _current.stopped = None


@contextlib.contextmanager
def shielded() -> Iterator[None]:
    """Keep the stop of this thread's protocol from cancelling work that nothing would repeat."""
    stopped = _current.stopped
    _current.stopped = None
    try:
        yield
    finally:
        _current.stopped = stopped


def _call_from_background(fn: Callable[..., Any], args: Sequence[Any]) -> Any:
    """Call a function, and then close Django's connections unless its caller is using them."""
    # Listeners and log handlers do not come through here, but their own calls do.
    if _current.in_call or any(map(undocumented.in_atomic_block, django_connections())):
        return fn(*args)
    _current.in_call = True
    try:
        return fn(*args)
    finally:
        _current.in_call = False
        close_connections()


def _check_cancelled() -> None:
    stopped = _current.stopped
    if stopped is not None and stopped.is_set():
        raise Cancelled


class SyncPort:
    """The blocking implementation of ``Port``. Run its protocols with ``run_sync``.

    Args:
        run: Sends one call to the server.
        all: Sends several calls in one write.
        server_ms: Returns an estimate of the server's clock.
    """

    def __init__(self, run: _Run, all: _All, server_ms: Callable[[], float]) -> None:
        self._bind(run, all, server_ms)

    def _bind(self, run: _Run, all: _All, server_ms: Callable[[], float]) -> None:
        """Send later calls to another transport. Features keep this port when a client reopens."""
        self._run = run
        self._all = all
        self._server_ms = server_ms

    async def run[T](self, call: Call[T]) -> T:
        _check_cancelled()
        cutoff = current_cutoff()
        result: T = self._run(call) if cutoff is None else cutoff.run(self._run, call)
        return result

    async def all[T](self, calls: Sequence[Call[T]], return_exceptions: bool = False) -> list[T]:
        _check_cancelled()
        if (cutoff := current_cutoff()) is not None:
            return cutoff.run(self._all, calls, return_exceptions)
        return self._all(calls, return_exceptions)

    async def call(self, fn: Callable[..., Any], /, *args: Any) -> Any:
        if current_cutoff() is not None:
            with applying(None):
                return await SyncPort.call(self, fn, *args)
        # Only a marked function needs this slow test. The result of any other shows what it is.
        if not (getattr(fn, "__dict__", None) and inspect.iscoroutinefunction(fn)):
            result = fn(*args) if _current.stopped is None else _call_from_background(fn, args)
            if not inspect.iscoroutine(result):
                return result
            result.close()
        raise Refused(
            f"{fn!r} is a coroutine function: use the async client, or pass a plain function"
        )

    async def sleep(self, seconds: float) -> None:
        stopped = _current.stopped
        if stopped is None:
            time.sleep(seconds)  # noqa: ASYNC251  # This port never suspends.
        elif stopped.wait(seconds):
            raise Cancelled

    def spawn(self, work: Coroutine[Any, Any, Any]) -> Thread:
        return Thread(work)

    async def wait(self, task: Thread) -> Any:
        return task.join()

    token = staticmethod(token)
    chance = staticmethod(random.random)
    now = staticmethod(clock)

    def server_ms(self) -> float:
        return self._server_ms()
