"""Call the function that computes a job's unique key, or its key within a limit."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from inspect import BoundArguments, Parameter
from typing import Any

from fencepost._core.serialization.hints import lazy_signature
from fencepost._core.validate import Key


def compute_key(
    key: Callable[..., Key],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    parameters: Iterable[Parameter],
) -> Key:
    """Call ``key`` with a job's arguments, and with the defaults of ``parameters`` that it requires.

    It gets no other defaults, because they would change the keys of stored jobs.
    """
    try:
        return key(*args, **kwargs)
    except TypeError:
        call = _with_defaults(key, args, kwargs, list(parameters))
        if call is None:
            raise
    return key(*call.args, **call.kwargs)


def _with_defaults(
    key: Callable[..., Key],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    parameters: Sequence[Parameter],
) -> BoundArguments | None:
    """Complete a call of ``key``, or return None if it has not failed for lack of a default."""
    try:
        call = lazy_signature(key).bind_partial(*args, **kwargs)
    except (TypeError, ValueError):  # Some builtins have no signature.
        return None
    call.apply_defaults()
    positional = [parameter.name for parameter in parameters if _is_positional(parameter)]
    values = {each.name: each.default for each in parameters if each.default is not each.empty}
    values.update(zip(positional, args, strict=False))
    values.update(kwargs)
    missing = {}
    for position, wanted in enumerate(call.signature.parameters.values()):
        if wanted.name in call.arguments:
            continue
        name = wanted.name
        if name not in values and _is_positional(wanted) and position < len(positional):
            name = positional[position]
        if name not in values:
            return None
        missing[wanted.name] = values[name]
    call.arguments.update(missing)
    return call if missing else None


def _is_positional(parameter: Parameter) -> bool:
    return parameter.kind <= parameter.POSITIONAL_OR_KEYWORD
