"""Compute a hashable fingerprint of a suspended coroutine.

Two coroutines with the same position and values behave identically, so the search follows only one
of them. The values come from the garbage collector's view of the frame. That view includes the
evaluation stack, such as the iterator of a ``for`` loop, as well as the locals. Opaque objects are
compared by identity, which merges fewer states but never merges different objects.
"""

import dataclasses
import enum
import gc
import types
from collections.abc import Hashable
from typing import Any, Final, cast

from msgspec import Struct

from fencepost._core.script import Call
from fencepost.testing.sim.port import Step

_PLAIN: Final = frozenset((int, str, bytes, type(None), types.CodeType, types.ModuleType))


class Freezer:
    """Computes fingerprints, and keeps opaque objects alive so that their ids stay unique."""

    def __init__(self) -> None:
        self._kept: dict[int, Any] = {}

    def __call__(self, value: Any) -> Hashable:
        """Return the fingerprint of ``value``."""
        return self._freeze(value, ())

    def _freeze(self, value: Any, ancestors: tuple[int, ...]) -> Hashable:
        kind: Any = type(value)
        if kind in _PLAIN or isinstance(value, (type, enum.Enum)):
            return cast("Hashable", value)
        if kind is bool or kind is float:
            return (kind, value)
        if kind is types.FunctionType and value.__closure__ is None and value.__defaults__ is None:
            return cast("Hashable", value.__code__)
        if id(value) in ancestors:
            return ("above", ancestors.index(id(value)))
        path = (*ancestors, id(value))
        if isinstance(value, (types.CoroutineType, types.GeneratorType)):
            return self._suspended(value, path)
        if isinstance(value, (tuple, list)):
            return (type(value), *(self._freeze(item, path) for item in value))
        if isinstance(value, dict):
            return (
                dict,
                *((self._freeze(k, path), self._freeze(v, path)) for k, v in value.items()),
            )
        if isinstance(value, (set, frozenset)):
            return (type(value), frozenset(self._freeze(item, path) for item in value))
        if isinstance(value, Call):
            parts = (value.verb, value.args, value.keys, value.script, value.parse, value.only)
            return (Call, *(self._freeze(item, path) for item in parts))
        if isinstance(value, Step):  # Compare its calls by content instead of identity.
            fields = (value.kind, value.label, value.calls, value.fn, value.args)
            return (Step, *(self._freeze(item, path) for item in fields))
        if isinstance(value, types.FunctionType):
            referents = (value.__closure__, value.__defaults__, value.__kwdefaults__)
            return (value.__code__, *(self._freeze(item, path) for item in referents))
        if isinstance(value, types.MethodType):
            return (value.__func__, self._freeze(value.__self__, path))
        if isinstance(value, types.BuiltinMethodType):
            return (value.__name__, self._freeze(value.__self__, path))
        if isinstance(value, types.CellType):
            return ("cell", *(self._freeze(item, path) for item in gc.get_referents(value)))
        if isinstance(value, BaseException):
            return (kind, self._freeze(value.args, path))
        if (names := _compared_fields(value)) is not None:
            if type(value).__hash__ is not None:
                try:  # A deeply immutable record is its own fingerprint.
                    hash(value)
                    return cast("Hashable", value)
                except TypeError:
                    pass
            return (
                type(value),
                *(self._freeze(getattr(value, name, None), path) for name in names),
            )
        if type(value).__module__ == "builtins" and hasattr(value, "__next__"):
            return self._iterator(value, path)
        self._kept[id(value)] = value
        return ("identity", id(value))

    def _suspended(self, value: Any, path: tuple[int, ...]) -> Hashable:
        frame = value.cr_frame if isinstance(value, types.CoroutineType) else value.gi_frame
        if frame is None:
            return ("ended", value.__qualname__)
        code, position = frame.f_code, frame.f_lasti
        del frame
        referents = [
            item for item in gc.get_referents(value) if not isinstance(item, types.FrameType)
        ]
        return (code, position, *(self._freeze(item, path) for item in referents))

    def _iterator(self, value: Any, path: tuple[int, ...]) -> Hashable:
        try:
            parts = value.__reduce__()
        except TypeError:
            self._kept[id(value)] = value
            return ("identity", id(value))
        kind: Any = type(value)
        return (kind, self._freeze(parts[1:], path))


def _compared_fields(value: Any) -> tuple[str, ...] | None:
    """Return the field names of a dataclass or Struct that is compared by value, or else None."""
    if isinstance(value, Struct):
        return value.__struct_fields__ if value.__struct_config__.eq else None
    if dataclasses.is_dataclass(value) and type(value).__eq__ is not object.__eq__:
        return tuple(field.name for field in dataclasses.fields(value))
    return None
