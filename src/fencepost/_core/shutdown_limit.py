"""Ends a shutdown's wait for a silent Redis at the shutdown's own limit, instead of at ``timeout``.

The ports apply the cutoff to fencepost's calls, and lift it while they run the application's code. A call
that is cut off may still be applied, like one that has timed out.
"""

import asyncio
import contextlib
import math
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextvars import ContextVar, copy_context
from functools import partial
from time import monotonic
from typing import Any, Final

from fencepost._core.threads import settle
from fencepost._libraries.asyncio import running_loop
from fencepost.errors import OutcomeUnknown

GRACE = 1.0
"""The seconds that a call gets even after the limit, so that finished work is acknowledged."""
_current: Final[ContextVar[Cutoff | None]] = ContextVar("fencepost_cutoff", default=None)
current_cutoff: Final = _current.get


@contextlib.contextmanager
def applying(cutoff: Cutoff | None) -> Iterator[None]:
    """Apply a cutoff, or none, to this thread or task. The work that it starts is not affected."""
    token = _current.set(cutoff)
    caller = _caller()
    if cutoff is not None:
        cutoff.callers.add(caller)
    try:
        yield
    finally:
        if cutoff is not None:
            cutoff.callers.discard(caller)
        with contextlib.suppress(ValueError):  # A discarded coroutine is closed in another context.
            _current.reset(token)


def _caller() -> object:
    return (running_loop() and asyncio.current_task()) or threading.get_ident()


class Cutoff:
    """The time that a shutdown has for Redis. There is no limit until one is set.

    Args:
        timeout: The seconds after which a call ends anyway.

    Attributes:
        has_cut: Whether a call has been given up. All later calls then fail at once.
        callers: The threads and tasks that the cutoff applies to.
    """

    def __init__(self, timeout: float) -> None:
        self.has_cut = False
        self.callers: set[object] = set()
        self._timeout = timeout
        self._per_call = math.inf
        self._limited_at = math.inf
        self._end = math.inf
        self._sent_at = math.inf

    def limit_each_call(self, seconds: float) -> None:
        """Limit each wait, while the application's code may take any time between them."""
        self._limited_at = monotonic()
        self._per_call = seconds

    def end_in(self, seconds: float) -> None:
        """Limit all waits together."""
        self._end = monotonic() + seconds

    def abandon_if_late(self) -> bool:
        """Give up on a late call that another thread sent before the limit. Return ``has_cut``."""
        if monotonic() - max(self._sent_at, self._limited_at) > self._allowance():
            self.has_cut = True
        return self.has_cut

    def run[T](self, send: Callable[..., T], *args: Any) -> T:
        """Make a blocking call."""
        if _caller() not in self.callers:
            return send(*args)
        self._check()
        if (seconds := self._allowance()) < self._timeout:
            return self._run_in_thread(lambda: send(*args), seconds)
        self._sent_at = monotonic()
        try:
            reply = send(*args)
        finally:
            self._sent_at = math.inf
        self._check()  # A thread that was abandoned must not go on to the application's code.
        return reply

    async def run_async[T](self, send: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Make a call on an event loop."""
        if (seconds := self._allowance()) >= self._timeout or _caller() not in self.callers:
            return await send(*args)
        self._check()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                return await send(*args)
        raise self._cut()

    def _run_in_thread[T](self, send: Callable[[], T], seconds: float) -> T:
        """Leave the wait to a thread, which the call's own timeout ends.

        A shorter timeout would reset the connection. A slow server could then lose the acknowledgement
        of a finished save, and the whole client would treat that server as down.
        """
        reply = Future[T]()
        run = partial(copy_context().run, settle, reply, send)
        thread = threading.Thread(target=run, name="fencepost-last-call", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # No thread is available.
            return send()
        thread.join(seconds)
        if not reply.done():
            raise self._cut()
        return reply.result()

    def _allowance(self) -> float:
        return max(min(self._per_call, self._end - monotonic()), GRACE)

    def _check(self) -> None:
        if self.has_cut:
            raise self._cut()

    def _cut(self) -> OutcomeUnknown:
        self.has_cut = True
        return OutcomeUnknown("the server did not reply within the time that the shutdown had left")
