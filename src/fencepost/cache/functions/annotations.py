"""Find the type of the values that a cached function returns."""

from __future__ import annotations

import functools
import operator
import types
import typing
from typing import Any

from fencepost._core.hints import resolve_hints
from fencepost.cache.entry import Loaded, NotModified


def return_type(function: Any) -> Any:
    """Return the value type in a function's return annotation, or ``Any`` if it has none.

    An annotation that cannot be resolved, such as a name imported under ``TYPE_CHECKING``, gives
    ``object``. Standard types then still come back unchanged.
    """
    try:
        return _value_type(resolve_hints(function, unresolved=object).get("return", Any))
    except TypeError:
        return object


def _value_type(annotation: Any) -> Any:
    """Remove the ``Loaded`` and ``NotModified`` wrappers, which are never stored."""
    origin, args = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in (typing.Union, types.UnionType):
        return functools.reduce(operator.or_, map(_value_type, args))
    if Loaded in (origin, annotation):
        return args[0] if args else Any
    return types.NoneType if annotation is NotModified else annotation
