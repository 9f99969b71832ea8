"""Check that a decorated function runs its body while the lock is held.

Calling an ``async def`` or a generator only creates an object, and the body runs later. A plain
decorator in between, such as a timer, hides the kind of function. It may also run the body to its
end, as ``async_to_sync`` does. So only the result of a call shows whether the body has run.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable, Coroutine
from types import AsyncGeneratorType, GeneratorType
from typing import Any

from fencepost._core.layers import layers_of
from fencepost._core.load_warnings import warn_after_load
from fencepost._core.serialization.call_keys import function_name
from fencepost.errors import Refused
from fencepost.observe import log


class _Check:
    """The checks of one decorated function. It refuses a generator at once."""

    def __init__(self, function: Callable[..., Any]) -> None:
        if is_generator(function):
            raise _generator_error(function)
        self._function = function
        self._layers = layers_of(function, undeclared=True)
        self._wraps_generator = any(map(is_generator, self._layers))

    def refuse_generator(self, result: object) -> None:
        """Raise ``Refused`` if the result is the wrapped generator, or a context manager of it."""
        if self._wraps_generator and (
            isinstance(result, GeneratorType | AsyncGeneratorType)
            or type(result).__module__ == "contextlib"
        ):
            raise _generator_error(self._function)

    def _warn_once(self, problem: str) -> None:
        _warn_once(function_name(self._function), problem)


class AsyncCheck(_Check):
    """The checks of a function under an async lock.

    Raises:
        Refused: The function is a generator, or neither is nor wraps an ``async def``.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__(function)
        layers = layers_of(function)
        if any(map(inspect.iscoroutinefunction, layers)):
            return
        if any(map(is_generator, layers)):
            raise _generator_error(function)
        raise Refused(
            f"{function!r} is not a coroutine function; if it returns a coroutine, put the lock "
            "directly on the async def, or await the call in an `async with` block. If it has "
            "finished its work when it returns, use Client to decorate it"
        )

    def note_plain_result(self) -> None:
        """Warn about a wrapper that returned nothing to await. It is too late to refuse the call."""
        self._warn_once(
            "returned nothing to await, so the lock does not cover work that it left running; "
            "if a decorator starts the async def in the background, put the lock below it. If the "
            "decorator runs the async def to its end, use Client"
        )


class SyncCheck(_Check):
    """The checks of a function under a sync lock.

    Raises:
        Refused: The function is a generator or a coroutine function.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__(function)
        if inspect.iscoroutinefunction(function):
            raise Refused(f"{function!r} is a coroutine function; use AsyncClient to decorate it")
        self._wraps_async = any(map(inspect.iscoroutinefunction, self._layers))

    def check_result(self, result: Any) -> None:
        """Raise ``Refused`` if the result is a body that has not run. Warn of a task that runs."""
        if isinstance(result, Coroutine):
            result.close()
            raise Refused(
                f"{function_name(self._function)} returned a coroutine, whose body would run "
                "after the release; if the lock must cover it, use AsyncClient to decorate the "
                "async def. Otherwise replace the decorator with a with block"
            )
        self.refuse_generator(result)
        if self._wraps_async and (
            not result.done() if asyncio.isfuture(result) else inspect.isawaitable(result)
        ):
            self._warn_once(
                "returned an awaitable, which runs after the lock's release; if the lock must cover "
                "it, await it in an `async with` block of AsyncClient's lock. Otherwise replace "
                "the decorator with a `with` block, which does not warn"
            )


@functools.lru_cache(maxsize=1024)  # Each request may decorate its own closure.
def _warn_once(function: str, problem: str) -> None:
    warn_after_load("%s %s", function, problem, logger=log)


def is_generator(function: object) -> bool:
    """Return whether calling a function only creates a sync or async generator."""
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _generator_error(function: object) -> Refused:
    return Refused(
        f"{function_name(function)} is a generator, so its body would run after the release; "
        "acquire the lock in a with block inside it, around its yield"
    )
