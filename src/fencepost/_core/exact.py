"""A type-preserving format for the values that plain msgpack would change.

The format is the msgpack array ``[schema, node]``. A node is a msgpack scalar or an array that starts
with a tag, such as ``["Decimal", "1.50"]``. ``schema`` is a hash of the writer's declared type.

Unlike pickle, decoding never imports a module or calls a function that the data names. It builds only
the standard types listed here, the classes in the declared type and their subclasses, and classes that
a cached function has returned in this process. If the reader has a different schema, it decodes
instances as plain data and validates that against its own type.
"""

from __future__ import annotations

import collections
import copy
import datetime
import decimal
import enum
import fractions
import functools
import hashlib
import ipaddress
import pathlib
import uuid
import weakref
import zoneinfo
from collections.abc import Callable
from typing import Any, Final

import msgspec

from fencepost._core.call_keys import function_name
from fencepost._core.values import declared_types, field_names
from fencepost.observe import log

_PARSED_TYPES: Final = (
    *(int, complex, decimal.Decimal, fractions.Fraction, uuid.UUID),
    *(pathlib.PosixPath, pathlib.PurePosixPath, ipaddress.IPv4Address, ipaddress.IPv6Address),
)
_SEQUENCES: Final = (list, tuple, set, frozenset)
_MAPPINGS: Final = (dict, collections.OrderedDict, collections.Counter)
_TIMES: Final = (datetime.datetime, datetime.time)
_OTHER_TYPES: Final = (
    datetime.date,
    datetime.timedelta,
    bytearray,
    collections.defaultdict,
    collections.deque,
)
_BY_TAG: Final[dict[str, Any]] = {
    cls.__name__: cls
    for cls in (*_PARSED_TYPES, *_SEQUENCES, *_MAPPINGS, *_TIMES, *_OTHER_TYPES, float, str)
}
_SCALAR_BASES: Final[dict[Any, Callable[[Any], Any]]] = {
    str: str.__str__,
    bytes: bytes.__bytes__,
    int: int.__int__,
    float: float.__float__,
}
_PYDANTIC_STATE: Final = "__pydantic_"
_learned: weakref.WeakValueDictionary[tuple[bytes, str], type] = weakref.WeakValueDictionary()
"""The undeclared classes that this process has encoded, by schema and dotted name."""


class ExactFormat:
    """Encodes and decodes the values of one declared type.

    Args:
        annotation: The declared type.
        convert: Validates plain data that was written with another schema.
        learn: Also encode undeclared classes. Another process can decode such a value only after it
            has encoded that class itself, so this suits only values that can be loaded again.
    """

    def __init__(
        self, annotation: Any, convert: Callable[[Any], Any], *, learn: bool = False
    ) -> None:
        self._learn = learn
        types = list(declared_types(annotation))
        self._convert = convert
        self._schema = hashlib.sha256(repr([name for name, _ in types]).encode()).digest()[:8]
        self._declared = {cls for _, cls in types}
        self._classes: dict[str, Any] = {}
        self.is_open = Any in self._declared
        """Whether some part of a value has no declared type."""

    def encode(self, value: Any) -> bytes:
        """Serialize a value. It raises TypeError for a class that a reader could not rebuild."""
        return msgspec.msgpack.encode([self._schema, self._to_node(value)])

    def decode(self, data: bytes) -> Any:
        """Deserialize a value. It raises ValueError for malformed data."""
        try:
            schema, node = msgspec.msgpack.decode(data)
            if schema == self._schema:
                return self._from_node(node, self._build_instance)
            return self._convert(self._from_node(node, _plain_instance))
        except (LookupError, AttributeError, ArithmeticError, TypeError, OSError) as error:
            raise ValueError(f"malformed value: {error!r}") from error

    def _to_node(self, value: Any) -> Any:
        kind = type(value)
        tag = kind.__name__
        if value is None or kind in (bool, float, str, bytes):
            return value
        if kind is int and -(2**63) <= value < 2**64:
            return value
        if kind in _SEQUENCES:
            return [tag, *map(self._to_node, value)]
        if kind in _MAPPINGS:
            return [tag, *(self._to_node(part) for item in value.items() for part in item)]
        if kind in _PARSED_TYPES or kind is datetime.date:
            return [tag, str(value)]
        if kind in _TIMES:
            zone = value.tzinfo.key if isinstance(value.tzinfo, zoneinfo.ZoneInfo) else None
            return [tag, value.isoformat(), zone, value.fold]
        if kind is datetime.timedelta:
            return [tag, value.days, value.seconds, value.microseconds]
        if kind is bytearray:
            return [tag, value]
        if kind is collections.defaultdict and value.default_factory in _BY_TAG.values():
            return [tag, value.default_factory.__name__, self._to_node(dict(value))]
        if kind is collections.deque:
            return [tag, value.maxlen, *map(self._to_node, value)]
        return self._instance_to_node(value)

    def _instance_to_node(self, value: Any) -> Any:
        kind = type(value)
        name, base = kind.__qualname__, _container_base(value)
        content, attributes = _split_instance(value)
        content = self._to_node(content)
        try:
            if base is not None and _has_hidden_state(value):
                raise TypeError(f"{name} cannot be rebuilt")
            attributes = self._to_node(attributes)
            if self._find_class(name) is not kind:
                name = self._learn_class(kind)
        except TypeError:
            if base is None or content is None or not self._learn:
                raise
            _warn_about_container(name, base.__name__)
            return content
        return ["instance", name, content, attributes]

    def _learn_class(self, cls: type) -> str:
        """Permit an undeclared class in this process, and return its stored name."""
        name = function_name(cls)
        if self._learn and (self._schema, name) not in _learned:
            _learned.setdefault((self._schema, name), cls)
            log.warning(
                "a cached function returned a %s, which its return annotation does not declare at "
                "run time; each process must load one such value before it can read cached ones",
                name,
            )
        if not self._learn or _learned.get((self._schema, name)) is not cls:
            raise TypeError(f"{name} is not part of the declared type")
        return name

    def _from_node(self, node: Any, build: Callable[..., Any]) -> Any:
        if type(node) is not list:
            return node
        parts = [self._from_node(part, build) for part in node[1:]]
        if node[0] == "instance":
            return build(*parts)
        kind = _BY_TAG[node[0]]
        if kind in _SEQUENCES:
            return kind(parts)
        if kind in _MAPPINGS:
            return kind(dict(zip(parts[::2], parts[1::2], strict=True)))
        if kind in _TIMES:
            text, zone, fold = parts
            value = kind.fromisoformat(text)
            return value.replace(
                tzinfo=zoneinfo.ZoneInfo(zone) if zone else value.tzinfo, fold=fold
            )
        if kind is datetime.date:
            return kind.fromisoformat(*parts)
        if kind is datetime.timedelta:
            return kind(*parts)
        if kind is collections.defaultdict:
            return kind(_BY_TAG[parts[0]], parts[1])
        if kind is collections.deque:
            return kind(parts[1:], parts[0])
        # The checks stop corrupt data from requesting a huge allocation.
        if kind is fractions.Fraction:
            return kind(*map(int, parts[0].split("/")))
        if not isinstance(parts[0], str | bytes):
            raise TypeError(f"expected a string for {node[0]}")
        return kind(parts[0])

    def _find_class(self, name: str) -> Any:
        """Return the one permitted class with this name, or None.

        The module is not part of the name, because a script's module has a different name in a
        process that imports it.
        """
        if name not in self._classes:
            candidates = self._declared - {Any} | {str}
            while candidates:
                if matches := [cls for cls in candidates if cls.__qualname__ == name]:
                    if len(matches) == 1:
                        self._classes[name] = matches[0]
                    break
                candidates = {sub for cls in candidates for sub in type.__subclasses__(cls)}
        return self._classes.get(name)

    def _build_instance(self, name: str, content: Any, attributes: dict[str, Any]) -> Any:
        cls: Any = _learned.get((self._schema, name)) or self._find_class(name)
        if cls is None:
            raise TypeError(f"{name} is not part of the declared type")
        if issubclass(cls, enum.Enum) or _is_pydantic_url(cls):
            return cls(content)
        if issubclass(cls, msgspec.Struct):
            fields = {f.name: attributes[f.encode_name] for f in msgspec.structs.fields(cls)}
            if not hasattr(cls, "__post_init__"):
                return cls(**fields)
            # A Struct cannot be created without __post_init__, so undo what that changes.
            struct = cls(**copy.deepcopy(fields))
            for field, value in fields.items():
                msgspec.structs.force_setattr(struct, field, value)
            return struct
        if (names := field_names(cls)) is not None:
            if (
                missing := {n for n in names if not n.startswith(_PYDANTIC_STATE)}
                - attributes.keys()
            ):
                raise TypeError(f"{name} lacks the fields {sorted(missing)}")
            # Validators and __post_init__ have already run once, and may not be idempotent.
            instance = object.__new__(cls)
        elif type(content) in (*_SCALAR_BASES, tuple):
            instance = type(content).__new__(cls, content)
        elif (base := _container_base(content)) is not None:
            instance = base.__new__(cls)
            base.__init__(instance, content)
        else:
            raise TypeError(f"{name} cannot be rebuilt")
        for attribute, value in attributes.items():
            object.__setattr__(instance, attribute, value)
        return instance


def _split_instance(value: Any) -> tuple[Any, dict[str, Any]]:
    """Return the builtin content of an instance, if it has any, and its attributes."""
    cls: Any = type(value)
    attributes = dict(getattr(value, "__dict__", {}))
    if isinstance(value, enum.Enum):
        return value.value, {}
    if _is_pydantic_url(cls):
        return str(value), {}
    if isinstance(value, msgspec.Struct):
        return None, {f.encode_name: getattr(value, f.name) for f in msgspec.structs.fields(cls)}
    if (names := field_names(cls)) is not None:
        if hasattr(value, "model_fields_set"):
            attributes["__pydantic_fields_set__"] = value.model_fields_set
        if getattr(cls, "__pydantic_root_model__", False):
            return value.root, attributes
        return None, attributes | {name: getattr(value, name) for name in names}
    for base, to_builtin in _SCALAR_BASES.items():
        if isinstance(value, base):
            return to_builtin(value), attributes
    if isinstance(value, tuple):
        return tuple(value), attributes
    if (base := _container_base(value)) is not None:
        # A multi-valued dict hides values from items(), and only an OrderedDict knows its order.
        raw = base is dict and not isinstance(value, collections.OrderedDict)
        return base(dict.items(value) if raw else value), attributes
    raise TypeError(f"{cls.__qualname__} is not a dataclass, Struct, attrs class or pydantic model")


def _container_base(value: object) -> Any:
    return next((base for base in (dict, list, set) if isinstance(value, base)), None)


def _has_hidden_state(container: object) -> bool:
    """Return whether a container has state besides its items and its ``__dict__``."""
    builtin_state = isinstance(container, collections.OrderedDict | collections.defaultdict)
    return builtin_state or bool(getattr(type(container), "__slots__", ()))


@functools.lru_cache(maxsize=100)
def _warn_about_container(name: str, base: str) -> None:
    log.warning("a cached %s comes back as a plain %s; convert it with %s()", name, base, base)


def _plain_instance(name: str, content: Any, attributes: dict[str, Any]) -> Any:
    if content is not None:
        return content
    fields = {key: item for key, item in attributes.items() if not key.startswith(_PYDANTIC_STATE)}
    return fields | (attributes.get("__pydantic_extra__") or {})


def _is_pydantic_url(cls: type) -> bool:
    return cls.__module__.startswith("pydantic") and hasattr(cls, "unicode_string")
