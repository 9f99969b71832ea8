"""What a lock needs to decorate a function: checks that its body runs under the lock, and a name.

Calling an ``async def`` or a generator only creates an object, and the body runs later. A plain
decorator in between, such as a timer, hides the kind of function. It may also run the body to its
end, as ``async_to_sync`` does. So only the result of a call shows whether the body has run.
"""

import asyncio
import functools
import inspect
import typing
from collections.abc import Callable, Coroutine
from enum import Enum
from numbers import Integral
from pathlib import PosixPath, PurePosixPath
from types import AsyncGeneratorType, GeneratorType, NoneType
from typing import Any, Final
from uuid import UUID

from fencepost._core.layers import layers_of
from fencepost._core.load_warnings import warn_after_load
from fencepost._serialization.call_keys import KeyTemplate, function_name
from fencepost._serialization.dates import Standard
from fencepost._serialization.hints import resolve_hints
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


# -- Fill in a decorator's lock name, such as `"invoice:{number}"`, from the arguments of a call.
#
# A field is formatted as in an f-string, so that it matches `client.lock(f"invoice:{number}")`. A
# type is accepted only if its equal values have one text. Two releases must exclude each other during
# a deploy, so a name may be refused, but never changed.

_ACCEPTED: Final = (str, Integral, UUID, Standard.date, PurePosixPath, NoneType)


def name_template(name: str, function: Callable[..., Any]) -> Callable[..., str] | None:
    """Return what makes the name from a call's ``args`` and ``kwargs``, or None without fields.

    Raises:
        Refused: The template is invalid, or a field is annotated with a type that is not accepted.
    """
    if "{" not in name:
        return None
    subject = f"the lock name {name!r} of {function_name(function)} cannot be filled in"
    template = KeyTemplate(function, name, _text)
    hints = resolve_hints(function)
    for field in template.fields:
        if refused := _refused_class(hints.get(field)):
            raise Refused(f"{subject}: {_problem(refused)}")

    def fill_in(args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        try:
            return template(*args, **kwargs)
        except Refused as error:
            raise Refused(f"{subject}: {error}") from None
        except TypeError as error:
            raise Refused(
                f"{subject}: {error}; if another decorator supplies that argument, put the lock "
                "below it. Otherwise correct the call"
            ) from None

    return fill_in if template.fields else None


def _text(value: Any) -> str:
    kind = type(value)
    if kind is not str and kind is not int and not (_is_accepted(kind) and _is_plain(value)):
        raise Refused(_problem(kind))
    return f"{value}"


def _is_accepted(kind: type) -> bool:
    if issubclass(kind, Enum):
        if kind.__eq__ is object.__eq__:
            return True  # A member equals only itself.
        if not all(map(_is_plain, kind)):
            return False
    if issubclass(kind, str):
        return kind.__eq__ is str.__eq__
    # Equal values must give one name. But True equals 1, and a datetime prints differently per zone.
    return issubclass(kind, _ACCEPTED) and not issubclass(kind, bool | Standard.datetime)


def _is_plain(value: Any) -> bool:
    """Return whether a subclass is formatted like the string or integer that it equals."""
    if isinstance(value, str):
        return f"{value}" == str.__str__(value)
    return not isinstance(value, int) or f"{value}" == int.__repr__(value)


def _refused_class(hint: Any) -> type | None:
    """Return a class in an annotation that admits no accepted value."""
    origin = typing.get_origin(hint)
    if origin is typing.Union:
        return next(filter(None, map(_refused_class, typing.get_args(hint))), None)
    kind = origin or hint
    # These say too little. A marker such as pydantic's EmailStr stands for a plain string.
    if (
        not isinstance(kind, type)
        or kind in PosixPath.__mro__
        or kind.__module__.startswith(("typing", "pydantic"))
        or inspect.isabstract(kind)
        or typing.Protocol in kind.__bases__
    ):
        return None
    return None if _is_accepted(kind) else kind


def _problem(kind: type) -> str:
    return (
        f"equal values of {kind.__qualname__} could get different locks; name a parameter that is "
        "a str, an int or a UUID, such as an object's id, an enum's value or a Unix time. "
        "Or build the name from such a value in a with block"
    )
