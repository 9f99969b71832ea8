"""The parameters of a cached function: their classes, and calls that give only those in the key."""

from __future__ import annotations

import contextlib
import decimal
import enum
import functools
import inspect
import types
import typing
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final

from fencepost._core.serialization.call_keys import CallSignature, encode_without_addresses
from fencepost._core.serialization.dates import Standard, replaced_class
from fencepost._core.serialization.hints import deferred_hints
from fencepost.cache.views.sessions import view_factory
from fencepost.errors import Refused

Arguments = tuple[tuple[Any, ...], dict[str, Any]]
_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
_MAX_CLASSES: Final = 16
PARSERS: Final[dict[type, Callable[[str], Any]]] = {
    **{cls: cls for cls in (str, int, float, uuid.UUID, decimal.Decimal)},
    Standard.date: Standard.date.fromisoformat,
}


class Parameters:
    """The classes of a function's parameters, from its annotations and from its loads.

    Args:
        function: The cached function.
        signature: Its signature.
        in_key: The parameters that its key may depend on.
    """

    def __init__(
        self, function: Callable[..., Any], signature: CallSignature, in_key: Collection[str]
    ) -> None:
        self.hints = deferred_hints(function, signature.signature)
        self._signature = signature
        self._in_key = in_key
        self._seen: dict[str, set[type]] = {name: set() for name in signature.parameters}
        self.enums: frozenset[type] = frozenset()

    @functools.cached_property
    def _declared(self) -> dict[str, set[type]]:
        return {name: _classes(hint) for name, hint in self.hints().items()}

    def classes(self, name: str) -> set[type]:
        """Return the known classes of a parameter, apart from that of None."""
        return (self._declared.get(name, set()) | self._seen[name]) - {types.NoneType}

    def observe(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        """Record the classes of a call's arguments."""
        for name, value in (*zip(self._seen, args, strict=False), *kwargs.items()):
            if (seen := self._seen.get(name)) is not None and len(seen) < _MAX_CLASSES:
                seen.add(replaced_class(type(value)) or type(value))

    def observe_enums(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> None:
        """Record the enums among some arguments. A key alone does not show how a member prints."""
        self.enums |= {
            type(each) for each in (*args, *kwargs.values()) if isinstance(each, enum.Enum)
        }

    def has_one_meaning(self, name: str) -> bool:
        """Return whether the annotation rules out that 42 is an id while "42" is a name."""
        declared = self._declared.get(name, set()) - {types.NoneType}
        return bool(declared) and not declared > {str}

    def is_string(self, name: str) -> bool:
        """Return whether the annotation allows only strings, apart from None."""
        return self._declared.get(name, set()) - {types.NoneType} == {str}

    def is_variadic(self, name: str) -> bool:
        """Return whether a parameter collects several arguments."""
        return self._signature.parameters[name].kind in _VARIADIC

    def is_session(self, name: str) -> bool:
        """Return whether a parameter is known to receive a database session."""
        return any(map(view_factory, self.classes(name)))

    def takes(self, keyword: str) -> bool:
        """Return whether a keyword argument names a parameter or can be part of the key."""
        return any(
            name == keyword or (parameter.kind is parameter.VAR_KEYWORD and name in self._in_key)
            for name, parameter in self._signature.parameters.items()
        )

    def complete(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], warn: Callable[[str], None]
    ) -> Arguments:
        """Return a full call, with None for each omitted argument that is not in the key.

        Positional arguments fill the first of these lists that they fit: all parameters, all but
        the sessions, or only those in the key.
        """
        unused = self._signature.parameters.keys() - self._in_key
        if not unused or (not kwargs and len(args) == self._signature.arity):
            return args, kwargs
        sessions = set(filter(self.is_session, unused))
        forms = [
            form
            for omitted in (set(), sessions, unused)
            if (form := self._bind(omitted - kwargs.keys(), args, kwargs)) is not None
        ]
        if not forms:
            return args, kwargs  # Building the key reports the mistake.
        given = next((f for f in forms if not any(_is_data(f.get(s)) for s in sessions)), forms[0])
        if any(_is_data(given.get(name)) for name in unused - kwargs.keys()) and any(
            given.get(name) != forms[-1].get(name) for name in self._in_key
        ):
            warn(
                f"key() and invalidate() of {self._signature.name} matched positional arguments to "
                "parameters that are not in the key; pass the key's arguments by name"
            )
        bound = self._signature.signature.bind_partial()
        bound.apply_defaults()
        bound.arguments.update(dict.fromkeys(unused - bound.arguments.keys()) | given)
        return bound.args, bound.kwargs

    def check_types(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], warn: Callable[[str], None]
    ) -> None:
        """Warn about an argument such as ``"42"`` if the function is called with ``42`` instead."""
        for name, value in self._scalars(args, kwargs):
            declared = self._declared.get(name, set())
            seen = self._seen[name].copy()
            if others := _other_forms(value, declared if seen <= declared else seen):
                warn(
                    f"key() of {self._signature.name} may miss its entry in a read or write, because "
                    f"{name} is {type(value).__name__} here, but {type(others[0]).__name__} in its "
                    "calls; pass the same type"
                )

    def _scalars(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[tuple[str, Any]]:
        for name, value in self._signature.arguments(args, kwargs).items():
            if name in self._in_key and type(value) in PARSERS:
                yield name, value

    def _bind(
        self, omitted: Collection[str], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> dict[str, Any] | None:
        """Bind to the parameters that are not omitted. Returns None if that leaves the key open."""
        kept = [p for p in self._signature.parameters.values() if p.name not in omitted]
        try:
            given = inspect.Signature(kept).bind_partial(*args, **kwargs).arguments
        except TypeError:
            return None
        required = {p.name for p in kept if p.default is p.empty and p.kind not in _VARIADIC}
        return given if required.intersection(self._in_key) <= given.keys() else None


def printing_as(text: str, classes: Collection[type]) -> list[Any]:
    """Return the values of ``classes`` for which ``str()`` gives ``text``."""
    values = []
    for cls, parse in PARSERS.items():
        if cls in classes:
            with contextlib.suppress(ValueError, ArithmeticError):
                values.append(parse(text))
    return [value for value in values if str(value) == text]


def _other_forms(value: object, classes: Collection[type]) -> list[Any]:
    if type(value) not in classes:
        with contextlib.suppress(ValueError):  # An integer can have too many digits to print.
            return printing_as(str(value), classes)
    return []


def _is_data(value: object) -> bool:
    """Return whether a value could be part of a key, unlike a session or a placeholder for one."""
    with contextlib.suppress(Refused):
        return value is not None and bool(encode_without_addresses(value))
    return False


def _classes(hint: Any) -> set[type]:
    origin, args = typing.get_origin(hint), typing.get_args(hint)
    if origin in (typing.Union, types.UnionType):
        return {cls for arg in args for cls in _classes(arg)}
    cls = origin or replaced_class(hint) or hint
    return {cls} if isinstance(cls, type) and cls not in (Any, object) else set()
