"""Lists what determines a function's behaviour.

The digest of a cached function and the stamp of a job's limits are both made from that list.
"""

import contextlib
import dis
import functools
import inspect
from collections.abc import Iterator
from types import CodeType
from typing import Any, Literal

from fencepost._core.layers import FUNCTION_TYPES
from fencepost._serialization.call_keys import function_name

Role = Literal["name", "code", "default", "held", "global", "repeat"]
"""What a part is to its function.

A name and a code are strings. A default belongs to the outermost function. A held value is a captured
variable, a bound argument, a callable object or an inner function's default. A global is a variable
of the module that the code, or code nested in it, may name. A repeat stands for a function that was
listed before, and is its position among the listed functions.
"""


def parts_of(function: Any, *, skips_state: bool = False) -> Iterator[tuple[Role, Any]]:
    """Yield the parts of a callable, and of the functions that it holds.

    Args:
        function: Any callable.
        skips_state: Whether to omit the captured data that a function assigns with ``nonlocal``,
            such as the time of a throttle's last call.
    """
    return _parts(function, skips_state, [])


def _parts(function: Any, skips_state: bool, seen: list[Any]) -> Iterator[tuple[Role, Any]]:
    attributes = vars(function) if inspect.isfunction(function) else {}
    if attributes.get("uncached", ...) is attributes.get("__wrapped__"):
        function = attributes["uncached"]  # One cached function calls another.
    if positions := [position for position, each in enumerate(seen) if each is function]:
        yield "repeat", positions[0]
        return
    seen.append(function)
    yield "name", function_name(function)
    if isinstance(function, functools.partial):
        held = [function.func, *function.args, *function.keywords, *function.keywords.values()]
    elif inspect.ismethod(function):
        held = [function.__func__, function.__self__]
    elif inspect.isfunction(function):
        code, scope = function.__code__, function.__globals__
        yield "code", _of_code(code)
        if scope.get("__name__") == "__main__" and scope.get("__loader__") is None:
            # Each page of Streamlit has this name, and no loader.
            yield "name", str(scope.get("__file__"))
        yield from (("global", scope.get(name)) for name in _names(code))
        state = _assigned(code) if skips_state else ()
        cells = zip(code.co_freevars, map(_contents, function.__closure__ or ()), strict=True)
        held = [value for name, value in cells if name not in state or callable(value)]
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        if len(seen) > 1:
            held += defaults
        else:
            yield from (("default", value) for value in defaults)
    else:
        held = [getattr(function, "__wrapped__", type(function).__call__)]
        held = [each for each in held if not inspect.ismethoddescriptor(each)]
        yield "held", function.__self__ if inspect.isbuiltin(function) else function
    for value in held:
        if type(value) in FUNCTION_TYPES:
            yield from _parts(value, skips_state, seen)
        else:
            yield "held", value


def _contents(cell: Any) -> Any:
    with contextlib.suppress(ValueError):  # The variable is not set yet.
        return cell.cell_contents
    return cell


def _names(code: CodeType) -> tuple[str, ...]:
    nested = (name for each in code.co_consts if type(each) is CodeType for name in _names(each))
    return (*code.co_names, *nested)


def _assigned(code: CodeType) -> set[str]:
    return {step.argval for step in dis.get_instructions(code) if step.opname == "STORE_DEREF"}


@functools.lru_cache(maxsize=1024)
def _of_code(code: Any) -> str:
    """Describe code or one of its constants, without line numbers, addresses or hash order."""
    if isinstance(code, frozenset):
        return ascii(sorted(map(repr, code)))
    if not inspect.iscode(code):
        return ascii(code)
    constants = [*map(_of_code.__wrapped__, code.co_consts)]
    return ascii((code.co_code, code.co_names, code.co_varnames, code.co_exceptiontable, constants))
