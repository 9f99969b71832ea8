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
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final

from fencepost._core.layers import layers_of
from fencepost._core.load_warnings import warn_after_load
from fencepost._core.serialization.call_keys import function_name
from fencepost.errors import Refused
from fencepost.observe import log

_GENERATOR_ADVICE: Final = (
    "so its body would run after the release; "
    "use a with block inside it, and set max_hold if its caller may never close it"
)


class _Check:
    """The checks of one decorated function. It refuses a generator at once."""

    def __init__(self, function: Callable[..., Any]) -> None:
        if _is_generator(function):
            raise _generator_error(function)
        self._function = function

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
        if any(map(_is_generator, layers)):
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
        layers = layers_of(function, undeclared=True)
        self._wraps_async = any(map(inspect.iscoroutinefunction, layers))
        self._wraps_generator = any(map(_is_generator, layers))

    def check_result(self, result: object) -> None:
        """Raise ``Refused`` if the result is the wrapped coroutine, and warn of other late work."""
        if self._wraps_async and isinstance(result, Coroutine):
            result.close()
            raise Refused(
                f"{function_name(self._function)} wraps a coroutine function, whose body would "
                "run after the release; use AsyncClient to decorate it"
            )
        if self._may_run_later(result):
            self._warn_once(
                "returned an awaitable, which runs after the lock's release; if the lock must cover "
                "it, await it in an `async with` block of AsyncClient's lock. Otherwise replace "
                "the decorator with a `with` block, which does not warn"
            )
        elif self._wraps_generator:
            if isinstance(result, GeneratorType | AsyncGeneratorType):
                self._warn_once(f"returned a generator, {_GENERATOR_ADVICE}")
            elif type(result).__module__ == "contextlib":
                self._warn_once(
                    "returned a context manager, which is entered after the lock's release; "
                    "acquire the lock in a block inside the function, around its yield"
                )

    def _may_run_later(self, result: Any) -> bool:
        """Return whether the result is a coroutine, or the unfinished task of a wrapped one."""
        if self._wraps_async:
            return not result.done() if asyncio.isfuture(result) else inspect.isawaitable(result)
        return type(result) is CoroutineType


@functools.lru_cache(maxsize=1024)  # Each request may decorate its own closure.
def _warn_once(function: str, problem: str) -> None:
    warn_after_load("%s %s", function, problem, logger=log)


def _is_generator(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _generator_error(function: object) -> Refused:
    return Refused(f"{function_name(function)} is a generator, {_GENERATOR_ADVICE}")
