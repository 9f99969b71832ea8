"""The middleware and lifecycle hooks that an application registers on a queue."""

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Final, TypeAlias

from fencepost._core.aio import call_function
from fencepost.errors import Refused
from fencepost.jobs.job import Job
from fencepost.jobs.logs.log import log

Middleware: TypeAlias = Callable[
    [Job],
    Iterator[Any]
    | AsyncIterator[Any]
    | AbstractContextManager[Any]
    | AbstractAsyncContextManager[Any],
]
SendHook: TypeAlias = Callable[[str, dict[str, str]], object]
LifecycleHook: TypeAlias = Callable[[], object]

MAX_HEADER_LENGTH: Final = 16_384


class Hooks:
    """The hooks of one queue, each kind in registration order."""

    def __init__(self) -> None:
        self.before_send: list[SendHook] = []
        self.sync_middleware: list[Callable[[Job], AbstractContextManager[Any]]] = []
        self.async_middleware: list[Callable[[Job], AbstractAsyncContextManager[Any]]] = []
        self.startup: list[LifecycleHook] = []
        self.shutdown: list[LifecycleHook] = []
        self.passive_count = 0  # The sync middleware that does nothing after the handler.
        self.dead_count = 0  # The on_dead hooks themselves are registered as tasks.

    def add_middleware(self, function: Callable[[Job], Any]) -> None:
        """Register a generator function, or a callable that returns a context manager."""
        if callable(function) and _is_callable_object(function):
            function = function.__call__  # type: ignore[operator]  # inspect ignores callable objects.
        if not callable(function) or inspect.iscoroutinefunction(function):
            raise Refused(
                f"middleware must yield once or return a context manager, got {function!r}"
            )
        if inspect.isasyncgenfunction(function):
            self.async_middleware.append(contextlib.asynccontextmanager(function))
        elif inspect.isgeneratorfunction(function):
            self.sync_middleware.append(contextlib.contextmanager(function))
        elif inspect.isasyncgenfunction(inspect.unwrap(function)) or hasattr(
            function, "__aenter__"
        ):
            self.async_middleware.append(function)
        else:
            self.sync_middleware.append(function)

    def headers_for(self, task: str) -> dict[str, str]:
        """Run the ``before_send`` hooks, and return the headers that they set."""
        headers: dict[str, str] = {}
        for hook in self.before_send:
            hook(task, headers)
        strings = [*headers, *headers.values()]
        if not all(isinstance(string, str) for string in strings):
            raise Refused(f"the names and values of the headers of {task!r} must be str")
        if sum(map(len, strings)) > MAX_HEADER_LENGTH:
            raise Refused(f"the headers of {task!r} exceed {MAX_HEADER_LENGTH} characters")
        return headers

    async def run_startup(self) -> None:
        """Run the start-up hooks. An exception prevents the worker from starting."""
        for hook in self.startup:
            await call_sync_or_async(hook)

    async def run_shutdown(self) -> None:
        """Run the shutdown hooks in reverse order, and log their exceptions."""
        for hook in reversed(self.shutdown):
            try:
                await call_sync_or_async(hook)
            except Exception:
                log.exception("shutdown hook %r failed", hook)


def _is_callable_object(function: object) -> bool:
    return not isinstance(function, type) and inspect.isfunction(type(function).__call__)


async def call_sync_or_async(function: Callable[[], object]) -> object:
    """Await a coroutine function, or run any other function in a thread."""
    is_async = inspect.iscoroutinefunction(function)
    result = function() if is_async else await asyncio.to_thread(call_function, function)
    return await result if inspect.isawaitable(result) else result
