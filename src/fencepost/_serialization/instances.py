"""Take instances of an application's classes apart, and rebuild them without their constructors."""

import collections
import copy
import enum
from collections.abc import Callable, Iterable
from itertools import repeat
from operator import contains
from typing import Any, Final

import msgspec

from fencepost._serialization.columns import Column
from fencepost._serialization.hints import field_names, pydantic_v1_problem

SCALAR_BASES: Final[dict[Any, Callable[[Any], Any]]] = {
    str: str.__str__,
    bytes: bytes.__bytes__,
    int: int.__int__,
    float: float.__float__,
}
_PYDANTIC_STATE: Final = "__pydantic_"
_ALIAS: Final = "__orig_class__"


def _is_model(cls: Any) -> bool:
    return hasattr(cls, "model_validate") and not cls.__pydantic_root_model__


def model_state(model: Any) -> dict[str, Any]:
    """Return the state that a pydantic model keeps outside its ``__dict__``."""
    return {
        "__pydantic_fields_set__": model.__pydantic_fields_set__,
        "__pydantic_extra__": model.__pydantic_extra__,
        "__pydantic_private__": model.__pydantic_private__,
    }


def split(cls: Any, values: Column) -> tuple[Column, Column]:
    """Return the builtin content and the attributes of each instance of one class."""
    if _is_model(cls):
        return [None] * len(values), [model.__dict__ | model_state(model) for model in values]
    contents, attributes = zip(*map(_split_instance, values), strict=True)
    return contents, without_type_arguments(cls, attributes)


def without_type_arguments[C: Column](cls: Any, attributes: C) -> C | list[Any]:
    """Omit the alias that ``Box[int](1)`` leaves in an instance, which is no part of its value."""
    is_generic = hasattr(cls, "__class_getitem__") and not hasattr(cls, "model_validate")
    if not is_generic or not any(map(contains, attributes, repeat(_ALIAS))):
        return attributes
    return [{name: each[name] for name in each if name != _ALIAS} for each in attributes]


def build(cls: Any, contents: Column, attributes: Column) -> Column:
    """Rebuild the instances that ``split`` took apart."""
    names = field_names(cls)
    if names is None or issubclass(cls, msgspec.Struct | enum.Enum):
        return [_build_instance(cls, *parts) for parts in zip(contents, attributes, strict=True)]
    required = {name for name in names if not name.startswith(_PYDANTIC_STATE)}
    records, assign, is_model = [], object.__setattr__, _is_model(cls)
    for state in attributes:
        if not state.keys() >= required:
            raise TypeError(f"{cls.__name__} lacks the fields {sorted(required - state.keys())}")
        # Validators and __post_init__ have already run once, and may not be idempotent.
        records.append(record := object.__new__(cls))
        if is_model:
            assign(record, "__pydantic_fields_set__", state.pop("__pydantic_fields_set__"))
            assign(record, "__pydantic_extra__", state.pop("__pydantic_extra__"))
            assign(record, "__pydantic_private__", state.pop("__pydantic_private__"))
            assign(record, "__dict__", state)
        else:
            for name, value in state.items():
                assign(record, name, value)
    return records


def _build_instance(cls: Any, content: Any, attributes: dict[str, Any]) -> Any:
    if issubclass(cls, enum.Enum) or is_pydantic_url(cls):
        return cls(content)
    if issubclass(cls, msgspec.Struct):
        fields = {name: attributes[stored] for name, stored in _struct_names(cls)}
        if not hasattr(cls, "__post_init__"):
            return cls(**fields)
        # A Struct cannot be created without __post_init__, so undo what that changes.
        struct = cls(**copy.deepcopy(fields))
        for field, value in fields.items():
            msgspec.structs.force_setattr(struct, field, value)
        return struct
    instance: Any
    if not issubclass(cls, type(content)):
        raise TypeError(f"{cls.__name__} cannot be rebuilt")
    if type(content) in (*SCALAR_BASES, tuple):
        try:
            instance = type(content).__new__(cls, content)
        except TypeError:  # A class that is written in C, such as numpy's float, allocates itself.
            instance = cls(content)
    elif (base := container_base(content)) is not None:
        instance = base.__new__(cls)
        base.__init__(instance, content)
    else:
        raise TypeError(f"{cls.__name__} cannot be rebuilt")
    if attributes:  # An assignment could run a property.
        instance.__dict__.update(attributes)
    return instance


def _split_instance(value: Any) -> tuple[Any, dict[str, Any]]:
    """Return the builtin content of an instance, if it has any, and its attributes."""
    cls: Any = type(value)
    attributes = dict(getattr(value, "__dict__", {}))
    if isinstance(value, enum.Enum):
        return value.value, {}
    if is_pydantic_url(cls):
        return str(value), {}
    if isinstance(value, msgspec.Struct):
        return None, {stored: getattr(value, name) for name, stored in _struct_names(cls)}
    if (names := field_names(cls)) is not None:
        if hasattr(value, "model_fields_set"):
            attributes["__pydantic_fields_set__"] = value.model_fields_set
        if getattr(cls, "__pydantic_root_model__", False):
            return value.root, attributes
        return None, attributes | {name: getattr(value, name) for name in names}
    for base, to_builtin in SCALAR_BASES.items():
        if isinstance(value, base):
            return to_builtin(value), attributes
    if isinstance(value, tuple):
        return tuple(value), attributes
    if (base := container_base(value)) is not None:
        # A multi-valued dict hides values from items(), and only an OrderedDict knows its order.
        raw = base is dict and not isinstance(value, collections.OrderedDict)
        return base(dict.items(value) if raw else value), attributes
    raise TypeError(
        pydantic_v1_problem(cls)
        or f"{cls.__qualname__} is not a dataclass, Struct, attrs class or pydantic model"
    )


def _struct_names(cls: Any) -> Iterable[tuple[str, str]]:
    """Pair each field with its stored name. ``structs.fields()`` would evaluate the annotations."""
    return zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True)


def container_base(value: object) -> Any:
    """Return ``dict``, ``list`` or ``set`` if the value is an instance of one, or else None."""
    return next((base for base in (dict, list, set) if isinstance(value, base)), None)


def has_hidden_state(container: object) -> bool:
    """Return whether a container has state besides its items and its ``__dict__``."""
    builtin_state = isinstance(container, collections.OrderedDict | collections.defaultdict)
    return builtin_state or bool(getattr(type(container), "__slots__", ()))


def as_plain(content: Any, attributes: dict[str, Any]) -> Any:
    """Return the parts of an instance as plain data, for a reader that lacks its class."""
    if content is not None:
        return content
    fields = {key: item for key, item in attributes.items() if not key.startswith(_PYDANTIC_STATE)}
    return fields | (attributes.get("__pydantic_extra__") or {})


def is_pydantic_url(cls: type) -> bool:
    """Return whether a class is one of pydantic's URLs, which are built from their text."""
    return cls.__module__.startswith("pydantic") and hasattr(cls, "unicode_string")
