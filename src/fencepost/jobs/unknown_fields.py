"""Find the fields of a job's arguments that were dropped by the conversion to their annotations.

If the sender's task declared such a field, a newer release of the application has added it, or it was
removed since the job was sent. A worker cannot tell which, so it leaves the job to other workers for
a while. After that, it logs the fields and adds them to the job's ``ignored`` metadata. A sender adds
the fields that its own annotations drop, such as the extra keys of a dict.

Any other job, such as one sent by name, waits only if a live worker declares the field, or if the
queue sets ``deploy_wait``. Workers publish their fields in ``worker/maintenance.py``.
"""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from fencepost._core.hints import declared_types, field_names
from fencepost.jobs.record import from_plain


def unknown_fields(stored: Iterable[Any], converted: Iterable[Any]) -> set[str]:
    """Return each dropped field as ``Class.field``, or as ``field`` for a ``TypedDict``."""
    found: set[str] = set()
    for plain, value in zip(stored, converted, strict=False):
        if plain is not value and isinstance(plain, dict | list):
            found |= _dropped(plain, value)
    return found


def declared_fields(annotations: Iterable[Any]) -> set[str]:
    """Return the stored names of the fields in annotations, as ``Class.field`` and as ``field``."""
    found: set[str] = set()
    for cls in {cls for annotation in annotations for _, cls in declared_types(annotation)}:
        is_typed_dict = hasattr(cls, "__required_keys__")
        for name in cls.__annotations__ if is_typed_dict else _attributes(cls) or ():
            found |= {name, f"{cls.__name__}.{name}"}
    return found


def _dropped(plain: Any, value: Any) -> set[str]:
    cls: Any = type(value)
    if getattr(cls, "__pydantic_root_model__", False):
        return unknown_fields([plain], [value.root])
    if (attributes := _attributes(cls)) is not None:
        return _dropped_from_object(plain, value, attributes)
    if isinstance(plain, dict) and isinstance(value, Mapping):
        if len(plain) == len(value) and plain.keys() != value.keys():  # The keys were converted.
            return unknown_fields(plain.values(), value.values())
        missing = {str(key) for key in plain if key not in value}
        return missing | unknown_fields(map(plain.get, value), value.values())
    if isinstance(value, set | frozenset):
        classes = set(map(type, value))
        return {name for item in plain for name in _dropped_from_member(item, classes)}
    return unknown_fields(plain, value) if isinstance(value, list | tuple | deque) else set()


def _dropped_from_object(plain: Any, value: Any, attributes: dict[str, str]) -> set[str]:
    if isinstance(plain, list):  # An array-like Struct stores its fields by position.
        names = [*attributes, *map(str, range(len(attributes), len(plain)))]
        plain = dict(zip(names, plain, strict=False))
    extra = getattr(value, "__pydantic_extra__", None) or ()
    found: set[str] = set()
    for key, item in plain.items():
        if key not in attributes:
            if key not in extra:
                found.add(f"{type(value).__name__}.{key}")
        elif isinstance(item, dict | list):
            found |= unknown_fields([item], [getattr(value, attributes[key], None)])
    return found


def _dropped_from_member(plain: Any, classes: set[type]) -> set[str]:
    """A set has lost the order of its members, so convert this one again to the class that fits."""
    candidates = []
    for cls in classes if isinstance(plain, dict | list) else ():
        with contextlib.suppress(Exception):  # An application's validator may raise anything.
            candidates.append(_dropped(plain, msgspec.convert(plain, cls, dec_hook=from_plain)))
    return min(candidates, key=len, default=set())


@functools.lru_cache(maxsize=1024)
def _attributes(cls: Any) -> dict[str, str] | None:
    """Map the stored names of a class's fields to attributes, or return None if it has no fields."""
    names = field_names(cls)
    if names is None:
        return None
    if issubclass(cls, msgspec.Struct):
        tag = cls.__struct_config__.tag_field
        fields = dict(zip(cls.__struct_encode_fields__, names, strict=True))
        return fields if tag is None else {tag: "", **fields}
    attributes = {name: name for name in names}
    for name, field in getattr(cls, "model_fields", {}).items():
        choices = getattr(field.validation_alias, "choices", [field.validation_alias])
        for alias in (field.alias, field.serialization_alias, *choices):
            if isinstance(alias, str):
                attributes[alias] = name
            elif alias is not None:  # An AliasPath selects only a part of the stored value.
                attributes.setdefault(alias.path[0], "")
    return attributes
