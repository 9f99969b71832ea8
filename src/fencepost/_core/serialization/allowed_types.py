"""Find the types that an annotation allows for a value, and for each of the value's parts."""

from __future__ import annotations

import functools
import types
import typing
from collections.abc import Iterable, Mapping
from typing import Any, Final

from fencepost._core.serialization.hints import field_names, field_types

_UNIONS: Final = (typing.Union, types.UnionType)


class AllowedType:
    """One member of a union: a class and its type arguments. ``object`` allows any value."""

    def __init__(self, cls: Any, args: tuple[Any, ...] = ()) -> None:
        self.cls = cls
        self._args = args

    @functools.cached_property
    def fields(self) -> dict[str, list[AllowedType]]:
        """The types of each field of a dataclass, model, named tuple or ``TypedDict``."""
        variables = _variables(self.cls, self._args)
        hints = field_types(self.cls)
        return {
            name: allowed_types(_substitute(hints.get(name, Any), variables))
            for name in record_fields(self.cls)
        }

    @functools.cached_property
    def _arguments(self) -> list[list[AllowedType]]:
        return [allowed_types(arg) for arg in self._args if arg is not Ellipsis]

    def part(self, key: Any) -> list[AllowedType]:
        """Return the types that are allowed at a field's name, a mapping's key or an index."""
        if self.fields:
            if type(key) is int and issubclass(self.cls, tuple) and key < len(self.fields):
                key = [*self.fields][key]
            return self.fields.get(key, [])
        if not issubclass(self.cls, Iterable) or issubclass(self.cls, str | bytes):
            return []
        if not self._arguments:
            return ANYTHING
        if issubclass(self.cls, Mapping):
            return self._arguments[-1]
        if type(key) is not int:
            return []
        if self.cls is tuple and Ellipsis not in self._args:
            return self._arguments[key] if key < len(self._arguments) else []
        return self._arguments[0]


ANYTHING: Final = [AllowedType(object)]


def allowed_types(annotation: Any) -> list[AllowedType]:
    """Return the members of an annotation. What cannot be checked, like a protocol, allows anything."""
    origin, args = typing.get_origin(annotation), typing.get_args(annotation)
    cls: Any = types.NoneType if annotation is None else origin or annotation
    if origin in _UNIONS:
        return [member for arg in args for member in allowed_types(arg)]
    if origin is typing.Annotated:
        return allowed_types(args[0])
    if origin is typing.Literal:
        return [AllowedType(type(value)) for value in args]
    if hasattr(cls, "__supertype__"):  # It is a NewType.
        return allowed_types(cls.__supertype__)
    if isinstance(cls, typing.TypeVar):
        return allowed_types(cls.__bound__ or Any)
    if not isinstance(cls, type) and hasattr(cls, "__value__"):  # It comes from a type statement.
        variables = dict(zip(cls.__type_params__, args, strict=False))
        return allowed_types(_substitute(cls.__value__, variables))
    if cls is Any or not isinstance(cls, type) or vars(cls).get("_is_protocol"):
        return ANYTHING
    return [AllowedType(cls, args)]


def allows_anything(allowed: list[AllowedType]) -> bool:
    """Return whether a value needs no check against these types."""
    return any(each.cls is object for each in allowed)


def record_fields(cls: Any) -> list[str]:
    """Return the fields of a dataclass, model, named tuple or ``TypedDict``, and else nothing."""
    if hasattr(cls, "__required_keys__"):
        return [*cls.__annotations__]
    names = getattr(cls, "_fields", ()) if issubclass(cls, tuple) else field_names(cls) or ()
    return [name for name in names if not name.startswith("__pydantic_")]


def field_aliases(cls: Any) -> dict[str, str]:
    """Map each other attribute that a pydantic model can read to the field that it fills."""
    aliases = {}
    for name, field in getattr(cls, "__pydantic_fields__", {}).items():
        for choice in getattr(field.validation_alias, "choices", [field.validation_alias]):
            if choice is not None:
                aliases[getattr(choice, "path", [choice])[0]] = name
    return aliases


def _variables(cls: Any, args: tuple[Any, ...]) -> dict[Any, Any]:
    """Return the value of each type variable of a generic class and of its bases."""
    variables = dict(zip(getattr(cls, "__parameters__", ()), args, strict=False))
    for base in vars(cls).get("__orig_bases__", ()):
        if isinstance(origin := typing.get_origin(base), type):
            base_args = tuple(_substitute(arg, variables) for arg in typing.get_args(base))
            variables = _variables(origin, base_args) | variables
    return variables


def _substitute(hint: Any, variables: dict[Any, Any]) -> Any:
    if isinstance(hint, typing.TypeVar):
        return variables.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ()) if typing.get_origin(hint) else ()
    return hint[tuple(variables.get(each, each) for each in parameters)] if parameters else hint
