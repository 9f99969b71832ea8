"""Find the functions below a callable's decorators."""

import contextlib
import functools
import inspect
from collections.abc import Callable
from types import FunctionType, MethodType
from typing import Any, Final

_MAX_LAYERS: Final = 200
"""This ends the search if wrappers refer to each other, or if a proxy invents attributes."""
_ANY_ARGUMENTS: Final = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS
FUNCTION_TYPES: Final = (FunctionType, MethodType, functools.partial)


def layers_of(function: Callable[..., Any], *, undeclared: bool = False) -> list[Any]:
    """Return a callable and all that it wraps.

    With ``undeclared``, this includes what a decorator without ``functools.wraps`` may wrap.
    """
    layers: list[Any] = [function]
    for layer in layers:
        call = type(layer).__call__
        inner = [getattr(layer, "__wrapped__", None)]
        if isinstance(layer, functools.partial):
            inner.append(layer.func)
        elif inspect.ismethod(layer):
            inner.append(layer.__func__)
        elif inspect.isfunction(call):
            inner.append(call)
        if undeclared and inner[0] is None:
            inner += _held_by_wrapper(layer)
        if len(layers) < _MAX_LAYERS:
            layers += filter(callable, inner)
    return layers


def innermost(function: Any) -> Any:
    """Return the function below all decorators and partials, or a callable object's method."""
    while isinstance(function := inspect.unwrap(function), functools.partial):
        function = function.func
    return function if inspect.isroutine(function) else type(function).__call__


def _held_by_wrapper(layer: Any) -> list[Any]:
    """Return the variables or attributes of a callable that takes ``*args`` and ``**kwargs``."""
    function = layer if inspect.isfunction(layer) else type(layer).__call__
    if not inspect.isfunction(function):
        return []
    if function.__code__.co_flags & _ANY_ARGUMENTS != _ANY_ARGUMENTS:
        return []
    held = list(getattr(layer, "__dict__", {}).values())
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # The variable is not set yet.
            held.append(cell.cell_contents)
    # Other objects may be lazy proxies, which load their target when they are inspected.
    return [value for value in held if type(value) in FUNCTION_TYPES]
