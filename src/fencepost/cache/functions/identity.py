"""Distinguish callables that have the same name.

Two closures from one factory share a name, and so do the bound methods of two objects. They differ in
what they captured. A constant such as a string can be compared across processes. Any other object can
be compared only by identity within one process.

A cache remembers identities for longer than a request lasts, so they refer to objects weakly.
"""

from __future__ import annotations

import contextlib
import copy
import dis
import functools
import hashlib
import inspect
import os
import types
import weakref
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final

from fencepost._core.layers import innermost
from fencepost._core.serialization.call_keys import encode_without_addresses, function_name
from fencepost._core.serialization.codec import ORIGIN_PART
from fencepost.cache.functions.main_module import is_interactive, name_with_page
from fencepost.errors import Refused

_MAX_DEPTH: Final = 5
_MAX_ITEMS: Final = 200
"""A captured container with more items is treated as a data source and not as configuration."""
_CONTAINERS: Final = (list, tuple, set, dict)
_MUTATORS: Final = frozenset({"append", "extend", "add", "update", "setdefault", "pop"})


class FunctionIdentity:
    """What a callable runs and what it had captured when it was decorated.

    Args:
        function: The callable.
        in_key: The parameters that are always part of the key, so that their defaults do not matter.
        captures: Whether to analyze what the callable captured. Otherwise its name identifies it.
        default_key: Whether it has default keys. Only those depend on a page's path or a notebook's code.

    Attributes:
        name: The dotted name.
        location: The file and qualified name, which are the same if a script is also imported.
        digest: A hash of the code and the captured constants.
        constants_digest: A hash of the captured constants alone.
        origin: The marker for stored values, or empty if the name identifies the callable.
        is_interactive: Whether it runs code from a notebook, so that only the digest identifies it.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        in_key: Collection[str] = (),
        *,
        captures: bool = True,
        default_key: bool = False,
    ) -> None:
        self._default_key = default_key
        self.name = self.location = self._name_of(function)
        self.is_interactive = False
        self._code: list[str] = []
        self._constants: list[str] = []
        self._contents: list[str] = []
        self._objects: list[object] = []
        self._in_key = in_key
        self._inner = inner = inspect.unwrap(function, stop=inspect.ismethod)
        if captures:
            self._visit_callable(function, 0)
            self._visit_interactive(function)
        del self._inner, self._in_key
        self.digest = _hash(self._code, self._constants).hex()
        self.constants_digest = _hash(self._constants)
        # Code is otherwise left out of the origin, so that entries survive a deployment.
        code = self._code if self.name.endswith("<lambda>") else []
        captured = [*self._constants, *self._contents, *code]
        self.origin = _hash(self.name) + _hash(captured) if captured else b""
        if not inspect.isfunction(inner):
            return
        if file := inner.__globals__.get("__file__"):
            self.location = f"{os.path.realpath(file)}:{inner.__qualname__}"
        wrapped_later = function is not inner and inner.__globals__.get(inner.__name__) is inner
        if "<" not in inner.__code__.co_qualname and not wrapped_later:
            # Only the decorators of a module-level function capture anything. Their objects differ
            # each time the module is loaded, although the function is the same.
            self._objects, self._contents, self.origin = [], [], b""

    @property
    def has_objects(self) -> bool:
        """Whether the callable captured anything that cannot be compared across processes."""
        return bool(self._objects)

    def has_same_objects(self, other: FunctionIdentity) -> bool:
        """Return whether both callables captured the very same non-constant objects."""
        return list(map(id, self._objects)) == list(map(id, other._objects))

    def resembles(self, other: FunctionIdentity) -> bool:
        """Return whether the callables differ at most in opaque objects, such as their sessions."""
        return self is other or (
            (self.location, self.digest) == (other.location, other.digest)
            and (self._contents == other._contents or self.has_same_objects(other))
        )

    def without_strong_references(self) -> FunctionIdentity:
        """Return an identity to remember for one key, without the objects that have no weak reference.

        They stay if the callable reads a small container, which must be recognized after it changes.
        """
        if self._contents or all(type(each) is weakref.ref for each in self._objects):
            return self
        identity = copy.copy(self)
        identity._objects = [object()]  # noqa: SLF001
        return identity

    def _name_of(self, function: Any) -> str:
        return name_with_page(function) if self._default_key else function_name(function)

    def _visit_interactive(self, function: Any) -> None:
        """Record the code of a notebook's function, even if it is below a decorator."""
        if self._default_key and is_interactive(inner := inspect.unwrap(innermost(function))):
            self.is_interactive = True
            self._code.append(analyze(inner.__code__)[0])

    def _visit_callable(self, function: Any, depth: int) -> None:
        if isinstance(function, functools.partial):
            self._visit_callable(function.func, depth)
            for name, value in (*enumerate(function.args), *sorted(function.keywords.items())):
                self._visit_value(str(name), value, function.func, depth)
        elif inspect.ismethod(function):
            self._visit_callable(function.__func__, depth)
            self._visit_value("self", function.__self__, function, depth)
        elif inspect.isfunction(function):
            code = function.__code__
            fingerprint, _, written = analyze(code)
            self._code.append(fingerprint)
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
                value = cell  # A variable that is unset or reassigned is not a constant.
                if name not in written:
                    with contextlib.suppress(ValueError):
                        value = cell.cell_contents
                self._visit_value(name, value, function, depth)
            for name, value in _defaults(function).items():
                if name not in self._in_key or function is not getattr(
                    self._inner, "__func__", self._inner
                ):
                    self._visit_value(name, value, function, depth)
        elif inspect.isbuiltin(function):
            self._visit_value("self", function.__self__, function, depth)
        elif hasattr(function, "__wrapped__"):
            self._visit_callable(function.__wrapped__, depth)
            self._visit_state("self", function, [type(function).__call__], depth)
        else:
            self._visit_value("self", function, type(function).__call__, depth)

    def _visit_value(self, name: str, value: Any, user: Any, depth: int) -> None:
        """Record a captured value. ``user`` is the function that uses it."""
        if depth < _MAX_DEPTH and (
            inspect.isroutine(value) or isinstance(value, functools.partial)
        ):
            self._constants.append(f"{name}={self._name_of(value)}")
            self._visit_interactive(value)
            if not inspect.isfunction(value) or "<" in value.__code__.co_qualname:
                self._visit_callable(value, depth + 1)
        elif not (_is_immutable(value) and _record(self._constants, name, value)):
            self._objects.append(_reference(value))
            self._visit_state(name, value, [user, type(value).__call__], depth)

    def _visit_state(self, name: str, value: Any, users: list[Any], depth: int) -> None:
        """Record what ``users`` read from an object, such as ``self.settings.tenant``."""
        users = _with_helpers(type(value), users)
        analyses = [analyze(user.__code__) for user in users]
        if type(value) in _CONTAINERS:
            variable = name.rpartition(".")[2]
            if _is_small(value) and not any(variable in mutated_names(u.__code__) for u in users):
                _record(self._contents, name, value)
            return
        read = {attribute for _, names, _ in analyses for attribute in names}
        for attribute in sorted(read.difference(*(written for _, _, written in analyses))):
            part, path = _stored_attribute(value, attribute), f"{name}.{attribute}"
            if part is None or (_is_immutable(part) and _record(self._constants, path, part)):
                continue
            if depth < _MAX_DEPTH and not (inspect.isroutine(part) or inspect.ismodule(part)):
                self._visit_state(path, part, users, depth + 1)


def _reference(value: object) -> object:
    """Return a stand-in with one identity per object. Python reuses an object's weak reference."""
    try:
        return weakref.ref(value)
    except TypeError:  # A dict, for example, must stay alive, or another object could get its id.
        return value


def _record(descriptions: list[str], name: str, value: object) -> bool:
    """Add a value to ``descriptions``, or return false if it cannot be part of a key."""
    try:
        descriptions.append(f"{name}={encode_without_addresses(value)}")
    except (Refused, AttributeError):  # An object may still be running its __init__.
        return False
    return True


def _defaults(function: types.FunctionType) -> dict[str, Any]:
    names = function.__code__.co_varnames[: function.__code__.co_argcount]
    positional = zip(reversed(names), reversed(function.__defaults__ or ()), strict=False)
    return dict(positional) | (function.__kwdefaults__ or {})


def _stored_attribute(value: object, name: str) -> Any:
    """Return an attribute, or None if reading it might run a query or other user code."""
    with contextlib.suppress(AttributeError, KeyError):
        return object.__getattribute__(value, "__dict__")[name]
    part = inspect.getattr_static(value, name, None)
    is_django_key = name == "pk" and hasattr(type(value), "_meta")
    if inspect.ismemberdescriptor(part) or is_django_key:
        return getattr(value, name, None)
    return None if hasattr(type(part), "__get__") else part


def _with_helpers(cls: type, users: list[Any]) -> list[Any]:
    """Add the methods and properties of ``cls`` that ``users`` call within their own package.

    Methods of other packages are skipped, because they read internal state such as a session's id.
    """
    found = [inner for inner in map(inspect.unwrap, users) if hasattr(inner, "__code__")]
    for user in found:
        for name in analyze(user.__code__)[1]:
            member: Any = inspect.getattr_static(cls, name, None)
            if isinstance(member, property):
                member = member.fget
            elif isinstance(member, functools.cached_property):
                member = member.func
            is_helper = inspect.isfunction(member) and _package(member) == _package(user)
            if is_helper and member not in found:
                found.append(member)
    return found


def _package(function: Any) -> str:
    return str(function.__module__).partition(".")[0]


def _is_small(container: Any) -> bool:
    items = [container]
    for item in items:
        if type(item) in _CONTAINERS:
            if len(items) + len(item) > _MAX_ITEMS:
                return False
            items += item.values() if type(item) is dict else item
    return True


def _is_immutable(value: object) -> bool:
    return getattr(type(value), "__hash__", None) is not None or hasattr(
        type(value), "__cache_key__"
    )


def _hash(*parts: object) -> bytes:
    return hashlib.sha256(ascii(parts).encode()).digest()[:ORIGIN_PART]


@functools.lru_cache(maxsize=1024)
def mutated_names(code: types.CodeType) -> frozenset[object]:
    """Return the names in statements like ``calls.append(x)`` and ``counts[x] += 1``."""
    names = set()
    for block in _nested_code(code):
        steps = list(dis.get_instructions(block))
        # A subscript or attribute expression starts at the same place as the name that it follows.
        starts = {
            _start(step)
            for step in steps
            if step.opname == "STORE_SUBSCR"
            or (step.opcode in dis.hasname and step.argval in _MUTATORS)
        }
        names |= {step.argval for step in steps if _start(step) in starts}
    return frozenset(names)


@functools.lru_cache(maxsize=1024)
def used_variables(code: types.CodeType) -> frozenset[str]:
    """Return the parameters and local variables that the code refers to."""
    names = set(code.co_cellvars)
    for step in dis.get_instructions(code):
        if step.opcode in dis.haslocal:  # One instruction can load two variables.
            names.update(step.argval if isinstance(step.argval, tuple) else [step.argval])
    return frozenset(names)


def _start(step: dis.Instruction) -> object:
    return step.positions and (step.positions.lineno, step.positions.col_offset)


@functools.lru_cache(maxsize=1024)
def analyze(code: types.CodeType) -> tuple[str, tuple[str, ...], frozenset[str]]:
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
    return hashlib.sha256(ascii(parts).encode()).hexdigest(), tuple(sorted(read)), written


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
