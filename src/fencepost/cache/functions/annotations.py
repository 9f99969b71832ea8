"""Find the type of the values that a cached function returns."""

from __future__ import annotations

import contextlib
import functools
import inspect
import operator
import types
import typing
from typing import Any

from fencepost.cache.entry import Loaded, NotModified


def return_type(function: Any) -> Any:
    """Return the value type in a function's return annotation, or ``Any`` if it has none.

    An annotation that cannot be resolved, such as a name imported under ``TYPE_CHECKING``, gives
    ``object``. Standard types then still come back unchanged.
    """
    annotation = inspect.signature(function).return_annotation
    if annotation is inspect.Signature.empty:
        return Any
    while isinstance(function := inspect.unwrap(function), functools.partial):
        function = function.func
    if not inspect.isroutine(function):
        function = type(function).__call__
    local_names = {}
    for index, cell in enumerate(getattr(function, "__closure__", None) or ()):
        with contextlib.suppress(ValueError):
            local_names[function.__code__.co_freevars[index]] = cell.cell_contents
    # Only the return annotation is resolved, so an unresolvable parameter type does no harm.
    holder = types.SimpleNamespace(__annotations__={"return": annotation})
    try:
        hints = typing.get_type_hints(holder, getattr(function, "__globals__", {}), local_names)
        return _value_type(_replace_self(hints["return"], function))
    except (NameError, AttributeError, SyntaxError, TypeError):
        return object


def _replace_self(annotation: Any, function: Any) -> Any:
    """Replace ``Self`` with the class that defines the method."""
    if annotation is typing.Self:
        outer, *inner = function.__qualname__.split(".")[:-1] or [""]
        return functools.reduce(getattr, inner, function.__globals__.get(outer, object))
    args = typing.get_args(annotation)
    replaced = tuple(_replace_self(arg, function) for arg in args)
    if replaced == args:
        return annotation
    origin: Any = typing.get_origin(annotation)
    return (
        functools.reduce(operator.or_, replaced) if origin is types.UnionType else origin[replaced]
    )


def _value_type(annotation: Any) -> Any:
    """Remove the ``Loaded`` and ``NotModified`` wrappers, which are never stored."""
    origin, args = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in (typing.Union, types.UnionType):
        return functools.reduce(operator.or_, map(_value_type, args))
    if Loaded in (origin, annotation):
        return args[0] if args else Any
    return types.NoneType if annotation is NotModified else annotation
