"""Rebuild the exact copy of an argument whose classes have changed since the job was sent.

Only the exact copy has the class of a union member or of a subclass instance, and the excluded fields
of a model. A cache can discard a copy of other classes and load the value again. A job cannot.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from fencepost._core import instances
from fencepost._core.columns import Column
from fencepost._core.exact import ExactFormat, _Decoder
from fencepost._core.hints import field_names


def rebuild(format: ExactFormat, data: bytes, dropped: set[str]) -> Any:
    """Decode a copy with the current classes, and add the fields that they lack to ``dropped``.

    Fields that the copy lacks get their defaults.

    Raises:
        Exception: A class is unknown, or its constructor rejects the stored fields.
    """
    _schema, node = msgspec.msgpack.decode(data)
    [value] = _Rebuilder(format, dropped).values([node])
    return value


class _Rebuilder(_Decoder):
    def __init__(self, format: ExactFormat, dropped: set[str]) -> None:
        self._find = format._class_named  # noqa: SLF001
        self._dropped = dropped
        super().__init__(self._find)

    def _instances(self, name: str, nodes: Column) -> Iterable[Any]:
        cls = self._find(name)
        if field_names(cls) is None or getattr(cls, "__pydantic_root_model__", False):
            return super()._instances(name, nodes)
        build = self._model if hasattr(cls, "model_validate") else self._record
        return [build(cls, state) for state in self.values([node[3] for node in nodes])]

    def _model(self, cls: Any, state: dict[str, Any]) -> Any:
        stored = instances.as_plain(None, state)
        model = cls.model_construct(**stored)
        if missing := cls.model_fields.keys() - vars(model).keys():
            raise TypeError(f"{cls.__name__} lacks the fields {sorted(missing)}")
        model.model_fields_set.intersection_update(state["__pydantic_fields_set__"])
        for name, value in (state["__pydantic_private__"] or {}).items():
            if name in cls.__private_attributes__:
                model.__pydantic_private__[name] = value
        self._note_dropped(model, stored)
        return model

    def _record(self, cls: Any, state: dict[str, Any]) -> Any:
        names = field_names(cls) or ()
        stored_names = getattr(cls, "__struct_encode_fields__", names)
        if state.keys() == set(stored_names):
            return instances.build(cls, [None], [state])[0]
        renamed = dict(zip(stored_names, names, strict=True))
        stored = {renamed.get(name, name): value for name, value in state.items()}
        record = cls(**{name: stored[name] for name in names if name in stored})
        self._note_dropped(record, stored)
        return record

    def _note_dropped(self, instance: Any, stored: Iterable[str]) -> None:
        owner = type(instance).__name__
        self._dropped.update(f"{owner}.{name}" for name in stored if not hasattr(instance, name))
