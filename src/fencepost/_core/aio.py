"""The async port: protocols run on an event loop."""

from __future__ import annotations

import asyncio
import binascii
import inspect
import os
import random
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Coroutine, Sequence

    from fencepost._core.script import Call

T = TypeVar("T")

# A clock that goes on while the machine sleeps: a lease does not wait for a laptop to wake up.
_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
clock: Final[Callable[[], float]] = partial(time.clock_gettime, _CLOCK)
"""Seconds on a clock that never goes back and runs in suspend (Linux, macOS)."""
_URLSAFE: Final = bytes.maketrans(b"+/", b"-_")


def token() -> str:
    """128 unpredictable bits, 22 characters."""
    # As ``secrets.token_urlsafe(16)``, which takes three times as long.
    return binascii.b2a_base64(os.urandom(16))[:22].translate(_URLSAFE).decode()


def call_function(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call what a thread runs for a loop. No future takes a StopIteration: before Python 3.12 who awaits it
    would wait for ever."""
    try:
        return function(*args, **kwargs)
    except StopIteration as error:
        name = getattr(function, "__name__", repr(function))
        raise RuntimeError(f"{name} raised StopIteration") from error
    finally:
        close_connections()


def close_connections() -> None:
    """Close this thread's connections of Django, after somebody's function has run in a thread of ours. Django
    does so as a request ends; here none does, and they would stay open, broken ones too."""
    django = sys.modules.get("django.db")
    if django is not None and sys.modules["django.conf"].settings.configured:
        django.connections.close_all()


def new_task(work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
    """Begin a task at the loop's next turn, also where tasks are eager (``asyncio.eager_task_factory``): before
    its first step, who begins it must have noted it."""
    return asyncio.Task(work, loop=asyncio.get_running_loop(), name=name)


async def run_to_completion(function: Callable[..., Any], *args: Any) -> Any:
    """Run a function in a thread, and wait for its end even if cancelled: work has stopped only then."""
    task = asyncio.ensure_future(asyncio.to_thread(call_function, function, *args))
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancelled = error
    result = task.result()
    if cancelled is not None:
        raise cancelled
    return result


class AsyncPort:
    """See ``Port``.

    Args:
        run: Runs one call on the server.
        all: Runs several in one write.
        server_ms: The server's clock.
    """

    def __init__(
        self,
        run: Callable[[Call[Any]], Coroutine[Any, Any, Any]],
        all: Callable[[Sequence[Call[Any]], bool], Coroutine[Any, Any, list[Any]]],  # its own word
        server_ms: Callable[[], float],
    ) -> None:
        self._run = run
        self._all = all
        self._server_ms = server_ms

    # Not `async def`: one more coroutine around each call would only pass its value on.

    def run(self, call: Call[T]) -> Coroutine[Any, Any, T]:
        return self._run(call)

    def all(
        self, calls: Sequence[Call[T]], return_exceptions: bool = False
    ) -> Coroutine[Any, Any, list[T]]:
        return self._all(calls, return_exceptions)

    async def call(self, fn: Callable[..., Any], /, *args: Any) -> Any:
        if inspect.iscoroutinefunction(fn):
            return await fn(*args)
        answer = await asyncio.to_thread(call_function, fn, *args)
        return await answer if inspect.isawaitable(answer) else answer

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return new_task(work)

    async def wait(self, task: asyncio.Task[Any]) -> Any:
        return await task

    def token(self) -> str:
        return token()

    def chance(self) -> float:
        return random.random()

    now = staticmethod(clock)

    def server_ms(self) -> float:
        return self._server_ms()
