"""Inspect user values and their declared types, to check that a value survives serialization."""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import functools
import marshal
import typing
from collections import deque
from collections.abc import Iterator
from typing import Any, Final

import msgspec

PLAIN_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes, list, dict})
"""The types that msgpack represents directly."""

_SCALARS: Final = frozenset({type(None), bool, int, str, bytes})
_CONTAINERS: Final = (list, tuple, set, frozenset, dict)


@functools.lru_cache(maxsize=1024)
def field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the fields of a dataclass, attrs class, Struct or pydantic model, or else None."""
    if hasattr(cls, "model_validate"):
        return (*cls.model_fields, "__pydantic_extra__", "__pydantic_private__")
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    if hasattr(cls, "__attrs_attrs__"):
        return tuple(attribute.name for attribute in cls.__attrs_attrs__)
    return cls.__struct_fields__ if issubclass(cls, msgspec.Struct) else None


def differences(original: Any, copy: Any, *, private: bool = True) -> list[tuple[Any, Any]]:
    """Return the pairs of parts in which ``copy`` differs from ``original`` in value or type.

    With ``private=False``, attributes that are not declared fields are ignored.
    """
    try:
        # Version 2 of marshal compares builtin data by exact type at C speed. Nothing is loaded.
        if type(original) is type(copy) and marshal.dumps(original, 2) == marshal.dumps(copy, 2):
            return []
    except ValueError:
        pass
    found: list[tuple[Any, Any]] = []
    _compare(original, copy, found, private)
    return found


def _compare(left: Any, right: Any, found: list[tuple[Any, Any]], private: bool) -> None:
    kind: Any = type(left)
    if type(left) is not type(right):
        equal = False
    elif kind in _SCALARS:
        equal = left == right
    elif (names := field_names(kind)) is not None:
        for name in names:
            if private or name != "__pydantic_private__":
                _compare(getattr(left, name, None), getattr(right, name, None), found, private)
        # model_dump(exclude_unset=True) depends on which fields were set.
        equal = getattr(left, "model_fields_set", 0) == getattr(right, "model_fields_set", 0)
        equal = equal and not (private and _loses_attributes(left, right, names))
    elif isinstance(left, (*_CONTAINERS, deque)):
        if equal := len(left) == len(right):
            for pair in zip(_members(left), _members(right), strict=True):
                _compare(*pair, found, private)
    elif isinstance(left, datetime.datetime | datetime.time):
        equal = repr(left) == repr(right)  # Unlike ==, this compares the time zone.
    elif isinstance(left, float | decimal.Decimal):
        equal = str(left) == str(right)  # This treats NaN as equal to itself.
    else:
        # An object without value equality, such as a lock, is recreated by its owner's class.
        equal = kind.__eq__ is object.__eq__ and not isinstance(left, enum.Enum)
        equal = equal or (left == right) is True
    if not equal:
        found.append((left, right))


def _loses_attributes(left: Any, right: Any, fields: tuple[str, ...]) -> bool:
    """Return whether an attribute that is neither a field nor a cached property differs."""
    attributes = getattr(left, "__dict__", {})
    return len(attributes) > len(fields) and any(
        differences(value, getattr(right, name, None))
        for name, value in attributes.items()
        if name not in fields
        and not name.startswith("__")
        and not hasattr(getattr(type(left), name, None), "__get__")
    )


def _members(container: Any) -> Any:
    if isinstance(container, dict):
        return [*container, *container.values()]
    return sorted(container, key=str) if isinstance(container, set | frozenset) else container


def declared_types(annotation: Any, seen: set[type] | None = None) -> Iterator[tuple[str, Any]]:
    """Yield every type that an annotation mentions, including the types of fields.

    Each type comes with a description that is the same in every process. ``Any`` stands for a part
    whose type is not declared.
    """
    seen = set() if seen is None else seen
    origin, args = typing.get_origin(annotation), typing.get_args(annotation)
    cls = origin or annotation
    if origin is typing.Literal:
        yield from ((repr(value), type(value)) for value in args)
        return
    if origin is typing.Annotated:
        args = args[:1]
    elif cls is object or isinstance(cls, typing.TypeVar) or (cls in _CONTAINERS and not args):
        yield str(cls), Any
    elif isinstance(cls, type):
        yield cls.__qualname__, cls
        if cls not in seen:
            seen.add(cls)
            for name, field_type in _field_types(cls).items():
                yield name, cls
                yield from declared_types(field_type, seen)
    elif hasattr(cls, "__supertype__"):  # It is a NewType.
        args = (cls.__supertype__,)
    elif hasattr(cls, "__value__") and cls not in seen:  # It comes from a type statement.
        seen.add(cls)
        args = (cls.__value__, *args)
    for arg in args:
        yield from declared_types(arg, seen)


def _field_types(cls: Any) -> dict[str, Any]:
    if hasattr(cls, "model_validate"):
        fields = {name: field.annotation for name, field in cls.model_fields.items()}
        return fields | {"__pydantic_extra__": Any}
    if field_names(cls) is None and not issubclass(cls, tuple | dict):
        return {}
    try:
        return typing.get_type_hints(cls, localns={cls.__name__: cls})
    except (NameError, TypeError):
        return dict.fromkeys(field_names(cls) or (), Any)
