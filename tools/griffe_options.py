"""A Griffe extension that shows the constructors of option classes in the API reference.

Griffe reads the source. It knows neither that ``option.group`` generates a constructor, nor that a
client replaces some of its defaults.
"""

import dataclasses
import pkgutil
from typing import Any

import griffe

from fencepost._core.defaults import Defaults, Feature

VERSION = "1.0"
"""The version of the defaults that the manual describes."""
FEATURES: dict[str, Feature] = {
    "BehindOptions": "write_behind",
    "CacheOptions": "cache",
    "ElectionOptions": "election",
    "LeaseOptions": "lock",
    "LikeOptions": "likes",
    "LockOptions": "lock",
    "SemaphoreOptions": "lock",
    "TaskOptions": "task",
}
_ACCEPTED = {"Seconds": "Duration", "OptionalSeconds": "Duration | None"}


class OptionGroups(griffe.Extension):
    """Gives each option class its parameters, with the defaults of the manual's version."""

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        """Complete a class after Griffe has read its members."""
        if any(str(decorator.value) == "option.group" for decorator in cls.decorators):
            _add_constructor(cls)
        if cls.name in FEATURES:
            _show_versioned_defaults(cls)


def _add_constructor(cls: griffe.Class) -> None:
    parameters = [griffe.Parameter("self")]
    for field in dataclasses.fields(pkgutil.resolve_name(cls.path)):
        default = field.default_factory() if callable(field.default_factory) else field.default
        declared = cls.attributes[field.name].annotation
        if str(declared).startswith("Converted["):
            declared = declared.slice.elements[1]
        parameters.append(
            griffe.Parameter(
                field.name,
                annotation=_ACCEPTED.get(str(declared), declared),
                kind=griffe.ParameterKind.keyword_only,
                default=repr(default),
            )
        )
    init = griffe.Function("__init__", parameters=griffe.Parameters(*parameters), parent=cls)
    cls.set_member("__init__", init)


def _show_versioned_defaults(cls: griffe.Class) -> None:
    values = Defaults(VERSION).of(FEATURES[cls.name])
    for name, value in values.items():
        cls.members["__init__"].parameters[name].default = repr(value)
    names = ", ".join(f"`{name}`" for name in values)
    note = (
        f'This entry shows the defaults that a client with `defaults="{VERSION}"` applies. '
        f"These have [other values without that version](../defaults.md): {names}."
    )
    summary, _, rest = cls.docstring.value.partition("\n\n")
    cls.docstring.value = f"{summary}\n\n{note}\n\n{rest}"
