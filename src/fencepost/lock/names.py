"""Fill in lock names such as ``"invoice:{number}"`` from the arguments of a decorated function."""

from __future__ import annotations

import datetime
import inspect
import re
from collections.abc import Callable
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

from fencepost._core.call_keys import KeyTemplate, encode_argument, function_name
from fencepost.errors import Refused
from fencepost.observe import log

_FIELD_START: Final = re.compile(r"\{\{|\{(\w+)")
_SCALARS: Final = (str, int, float, UUID, Decimal, Enum, PurePath, datetime.date, datetime.time)


def name_template(name: str, function: Callable[..., Any]) -> KeyTemplate | None:
    """Return the template in ``name``, or None if the name is the same for every call."""
    fields = set(_FIELD_START.findall(name)) - {""}
    if not fields:
        return None
    try:
        parameters = set(inspect.signature(function).parameters)
    except ValueError:  # Some built-in functions have no signature.
        parameters = set()
    if fields & parameters:
        return KeyTemplate(function, name, _encode)
    # Literal braces are valid in a name, so a misspelled field cannot be an error.
    log.warning(
        "the lock name %r refers to no parameter of %s, so all calls share one lock",
        name,
        function_name(function),
    )
    return None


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
