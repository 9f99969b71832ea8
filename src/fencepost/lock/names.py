"""Fill in lock names such as ``"invoice:{number}"`` from the arguments of a decorated function.

Braces are also valid in a literal name. A name that cannot be filled in is therefore used as it is
written, with a warning. That is safe, because the calls then share one lock.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Callable
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

from fencepost._core.call_keys import KeyTemplate, encode_argument, function_name
from fencepost._core.keys import shorten
from fencepost.errors import Refused
from fencepost.observe import log

_FIELD_START: Final = re.compile(r"\{\{|\{(\w+)")
_SCALARS: Final = (str, int, float, UUID, Decimal, Enum, PurePath, datetime.date, datetime.time)


class NameTemplate:
    """The lock name of each call of one function."""

    def __init__(self, name: str, function: Callable[..., Any]) -> None:
        self._name = name
        self._function = function
        self._template = KeyTemplate(function, name, _encode)
        self._warned = False

    def __call__(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        try:
            name = self._template(*args, **kwargs)
            shorten(name)
        except (Refused, TypeError) as error:  # An inner decorator may supply missing arguments.
            if not self._warned:
                self._warned = True
                _warn(self._name, self._function, error)
            return self._name
        return name


def name_template(name: str, function: Callable[..., Any]) -> NameTemplate | None:
    """Return the template in ``name``, or None if the name is the same for every call."""
    if not any(_FIELD_START.findall(name)):
        return None
    try:
        return NameTemplate(name, function)
    except Refused as error:
        _warn(name, function, error)
        return None


def _warn(name: str, function: Callable[..., Any], error: Exception) -> None:
    log.warning(
        "the lock name %r cannot be filled in, so calls of %s share one lock with that name: %s",
        name,
        function_name(function),
        error,
    )


def _encode(value: object) -> str:
    # Unlike a cache key, the name must match `client.lock(f"invoice:{number}")` elsewhere. If two
    # arguments produce the same name, their calls merely wait for each other.
    if value is None or isinstance(value, _SCALARS):
        return f"{value}"
    try:
        return encode_argument(value)
    except Refused as error:
        raise Refused(
            f"a {type(value).__qualname__} cannot be part of a lock name; "
            "pass its id, or build the name in a with block"
        ) from error
