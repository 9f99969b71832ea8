"""Checks for arguments and options. Each error names the parameter and the rejected value."""

import math
from collections.abc import Collection, Iterable
from datetime import timedelta
from itertools import islice
from typing import Final, TypeAlias
from uuid import UUID

from fencepost._core.text import brief
from fencepost.errors import Refused

Duration: TypeAlias = float | timedelta
"""A number of seconds or a ``timedelta``."""

Key: TypeAlias = str | int | UUID
"""A key or a name. Integers and UUIDs are converted with ``str()``."""

MAX_PER_CALL: Final = 1_000_000
MAX_NAME_CHARS: Final = 10_000


def total_seconds(duration: Duration) -> float:
    """Return a duration in seconds, without validating it."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def seconds(name: str, value: object, minimum: float = 0, maximum: float = math.inf) -> float:
    """Return a duration in seconds, after checking that it is within inclusive bounds."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise _rejected(name, "a number of seconds or a timedelta", value)
    if not minimum <= value <= maximum:  # This also rejects NaN.
        raise _rejected(name, f"{_bounds(minimum, maximum)} seconds", value)
    return value


def number(name: str, value: object, minimum: float = 0, maximum: float = math.inf) -> float:
    """Return a number, after checking that it is within inclusive bounds."""
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise _rejected(name, "a number", value)
    if not minimum <= value <= maximum:
        raise _rejected(name, _bounds(minimum, maximum), value)
    return value


def integer(name: str, value: object, minimum: int = 0, maximum: float = math.inf) -> int:
    """Return an integer, after checking that it is within inclusive bounds."""
    if isinstance(value, bool) or not isinstance(value, int):
        raise _rejected(name, "an integer", value)
    number(name, value, minimum, maximum)
    return value


def choice[T](name: str, value: T, choices: Collection[object]) -> T:
    """Return ``value``, after checking that it is one of ``choices``."""
    if value not in list(choices):  # A list also accepts an unhashable value.
        raise _rejected(name, f"one of {', '.join(map(repr, choices))}", value)
    return value


def per_call[T](name: str, values: Iterable[T]) -> list[T]:
    """Return the keys or tags of one call. An endless iterator is refused too."""
    listed = list(islice(values, MAX_PER_CALL + 1))
    if len(listed) > MAX_PER_CALL:
        raise Refused(
            f"one call takes at most {MAX_PER_CALL:,} {name}; split them over several calls"
        )
    return listed


def short[T](name: str, value: T) -> T:
    """Return a name, after checking its length."""
    if isinstance(value, str) and len(value) > MAX_NAME_CHARS:
        raise Refused(f"{name} must have at most {MAX_NAME_CHARS:,} characters, got {len(value):,}")
    return value


def key(name: str, value: object) -> str:
    """Return a key as a plain ``str``. The keys ``1`` and ``"1"`` are the same key."""
    if type(value) is str:
        return value
    if isinstance(value, str):
        return str.__str__(value)  # A subclass, such as an enum, may override __str__.
    if isinstance(value, int) and not isinstance(value, bool):
        try:
            return str(int(value))
        except ValueError:
            raise _rejected(name, "a shorter integer", value) from None
    if isinstance(value, UUID):
        return str(value)
    raise _rejected(name, "a str, an int or a UUID", value)


def _bounds(minimum: float, maximum: float) -> str:
    return f"at least {minimum}" if maximum == math.inf else f"between {minimum} and {maximum}"


def _rejected(name: str, expected: str, value: object) -> Refused:
    return Refused(f"{name} must be {expected}, got {brief(value)}")
