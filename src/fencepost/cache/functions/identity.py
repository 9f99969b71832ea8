"""Distinguish callables that have the same name.

Two closures from one factory share a name, and so do the bound methods of two objects. They differ in
what they captured. A constant such as a string can be compared across processes. Any other object can
be compared only by identity within one process.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import hashlib
import inspect
import os
import types
from collections.abc import Callable, Iterator
from typing import Any, Final

from fencepost._core.call_keys import encode_argument, function_name
from fencepost._core.codec import ORIGIN_PART
from fencepost.errors import Refused

_MAX_DEPTH: Final = 5


class FunctionIdentity:
    """What a callable runs and what it had captured when it was decorated.

    Attributes:
        name: The dotted name.
        location: The file and qualified name, which are the same if a script is also imported.
        digest: A hash of the code and the captured constants.
        origin: The marker for stored values, or empty if the callable captured no constants.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self.name = function_name(function)
        self._code: list[str] = []
        self._constants: list[str] = []
        self._objects: list[object] = []
        self._visit_callable(function, 0)
        self.digest = _hash(self._code, self._constants).hex()
        self.location = self.name
        unique_name = False
        if inspect.isfunction(function):
            file = getattr(inspect.unwrap(function), "__globals__", {}).get("__file__")
            if file:
                self.location = f"{os.path.realpath(file)}:{function.__qualname__}"
            unique_name = "<" not in function.__qualname__
        if unique_name:
            # Only the decorators of a module-level function capture anything. Their objects differ
            # each time the module is loaded, although the function is the same.
            self._objects.clear()
        has_origin = self._constants and not unique_name
        self.origin = _hash(self.name) + _hash(self._constants) if has_origin else b""

    def has_same_objects(self, other: FunctionIdentity) -> bool:
        """Return whether both callables captured the very same non-constant objects."""
        return list(map(id, self._objects)) == list(map(id, other._objects))

    def _visit_callable(self, function: Any, depth: int) -> None:
        if isinstance(function, functools.partial):
            self._visit_callable(function.func, depth)
            for name, value in (*enumerate(function.args), *sorted(function.keywords.items())):
                if not self._add_constant(str(name), value):
                    self._visit_value(str(name), value, function.func, depth)
        elif inspect.ismethod(function):
            self._visit_callable(function.__func__, depth)
            self._visit_value("self", function.__self__, function, depth)
        elif inspect.isfunction(function):
            code = function.__code__
            fingerprint, _, written = _analyze(code)
            self._code.append(fingerprint)
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
                value = cell  # A variable that is unset or reassigned is not a constant.
                if name not in written:
                    with contextlib.suppress(ValueError):
                        value = cell.cell_contents
                self._visit_value(name, value, function, depth)
        elif inspect.isbuiltin(function):
            self._visit_value("self", function.__self__, function, depth)
        elif hasattr(function, "__wrapped__"):
            self._visit_callable(function.__wrapped__, depth)
        else:
            self._visit_value("self", function, None, depth)

    def _visit_value(self, name: str, value: Any, user: Any, depth: int) -> None:
        """Record a captured value. ``user`` is the function that uses it."""
        if depth < _MAX_DEPTH and (
            inspect.isroutine(value) or isinstance(value, functools.partial)
        ):
            self._constants.append(f"{name}={function_name(value)}")
            if not inspect.isfunction(value) or "<" in value.__code__.co_qualname:
                self._visit_callable(value, depth + 1)
        elif not (_is_immutable(value) and self._add_constant(name, value)):
            self._objects.append(value)
            # Attributes that the code reads, such as self.tenant, identify the object elsewhere.
            users = (user, type(value).__call__)
            codes = [function.__code__ for function in users if hasattr(function, "__code__")]
            for attribute in sorted({name for code in codes for name in _analyze(code)[1]}):
                part = inspect.getattr_static(value, attribute, None)
                if inspect.ismemberdescriptor(part):
                    part = getattr(value, attribute, None)
                if part is not None and _is_immutable(part):
                    self._add_constant(f"{name}.{attribute}", part)

    def _add_constant(self, name: str, value: object) -> bool:
        try:
            self._constants.append(f"{name}={encode_argument(value)}")
        except (Refused, AttributeError):  # An object may still be running its __init__.
            return False
        return True


def _is_immutable(value: object) -> bool:
    return getattr(type(value), "__hash__", None) is not None or hasattr(
        type(value), "__cache_key__"
    )


@functools.lru_cache(maxsize=1024)
def _analyze(code: types.CodeType) -> tuple[str, tuple[str, ...], frozenset[str]]:
    """Return a fingerprint of the code, the names it only reads, and the names it assigns."""
    blocks = list(_nested_code(code))
    written = frozenset(
        instruction.argval
        for block in blocks
        for instruction in dis.get_instructions(block)
        if instruction.opname in ("STORE_DEREF", "STORE_ATTR")
    )
    read = {name for block in blocks for name in block.co_names} - written
    parts = [(b.co_code, b.co_names, list(map(_describe_constant, b.co_consts))) for b in blocks]
    return _hash(parts).hex(), tuple(sorted(read)), written


def _describe_constant(constant: object) -> object:
    """Describe a constant without its memory address or hash order."""
    if isinstance(constant, frozenset):
        return sorted(map(repr, constant))
    return None if inspect.iscode(constant) else constant


def _nested_code(code: types.CodeType) -> Iterator[types.CodeType]:
    yield code
    for constant in code.co_consts:
        if inspect.iscode(constant):
            yield from _nested_code(constant)


def _hash(*parts: object) -> bytes:
    return hashlib.sha256(ascii(parts).encode()).digest()[:ORIGIN_PART]
