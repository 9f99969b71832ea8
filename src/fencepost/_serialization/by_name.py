"""Describe the objects that are rebuilt from a name: time zones, sentinels and default factories.

Each ``describe_`` function returns data for its ``build_`` function, or raises ``Inexact``.
"""

import builtins
import collections
import contextlib
import copy
import datetime as dt
import decimal
import functools
import inspect
import re
import sys
import time
from importlib import import_module
from types import CodeType, FunctionType
from typing import Any, Final

from fencepost._serialization.columns import Inexact

_EMPTY: Final = (list, tuple, set, dict, int, float, str, decimal.Decimal, dt.timedelta)
_FACTORIES: Final = {
    cls.__name__: cls
    for cls in (*_EMPTY, collections.Counter, collections.OrderedDict, collections.deque)
}
_PURE: Final = (*_FACTORIES.values(), collections.defaultdict, bool, bytes, frozenset)
_NAMED_ZONE: Final = re.compile(
    r"tz(?:file|str)\('(?:.*zoneinfo/)?(\w[\w/+,:-]*(?:\.\d[\w/,:]*)*)'\)"
)


def describe_factory(mapping: Any) -> Any:
    """Return the name of a ``defaultdict``'s standard factory, or a list with its constant."""
    factory = mapping.default_factory
    if factory is None:
        return None
    if factory in _FACTORIES.values():
        return factory.__name__
    with contextlib.suppress(Exception):  # The factory would raise for a missing key too.
        if _gives_constant(factory):
            return [factory()]
    raise Inexact("the factory of a defaultdict gives no constant; use a dict")


def build_factory(described: Any) -> Any:
    """Return a factory. Each call of it gives a new copy of a constant."""
    if type(described) is list:
        return functools.partial(copy.deepcopy, *described)
    return described and _FACTORIES[described]


def _gives_constant(factory: Any) -> bool:
    if type(factory) is functools.partial:
        return factory.func is copy.deepcopy or factory.func in _PURE
    if type(factory) is FunctionType:
        return _is_literal(factory.__code__, factory)
    return factory in _PURE


def _is_literal(code: CodeType, function: FunctionType) -> bool:
    """Return whether code has no input, and names nothing but the standard types."""
    names = collections.ChainMap(function.__globals__, vars(builtins), _FACTORIES)
    known = (*_PURE, collections, decimal, dt)  # A type may be the attribute of its module.
    inner = [each for each in code.co_consts if type(each) is CodeType]
    return (
        not (code.co_freevars or code.co_varnames or inspect.isgeneratorfunction(function))
        and all(any(names.get(name) is each for each in known) for name in code.co_names)
        and all(_is_literal(each, function) for each in inner)
    )


def describe_sentinel(value: Any) -> list[str]:
    """Return the module and the name under which a sentinel is found."""
    described = [value.__module__, value.__name__]
    with contextlib.suppress(LookupError):
        if build_sentinel(described) is value:
            return described
    raise Inexact(f"the sentinel {value.__name__} must be defined under that name in its module")


def build_sentinel(described: list[str]) -> Any:
    """Find a sentinel in a module that is already imported, or raise LookupError."""
    module, name = described
    found: Any = sys.modules[module]
    for part in name.split("."):
        found = inspect.getattr_static(found, part, None)
    if type(found) is not sentinel:
        raise LookupError(f"{module} has no sentinel {name}")
    return found


def describe_zone(zone: Any) -> list[Any]:
    """Return the kind and the arguments of a zone of pytz or dateutil."""
    cls = type(zone)
    described: list[Any] = [cls.__name__]
    with contextlib.suppress(Exception):  # It is of another kind, or its file has no name.
        if cls.__module__.partition(".")[0] == "pytz":
            kind = cls.__name__ if cls.__module__ == "pytz" else "pytz"
            described = [kind, *zone.__reduce__()[1]]
        elif named := _NAMED_ZONE.fullmatch(repr(zone)):
            described.append(named[1])
        elif cls.__name__ == "tzoffset":
            described += zone.tzname(None), zone.utcoffset(None).total_seconds()
        elif cls.__name__ == "tzlocal":
            described += _local_zone()
        if type(rebuilt := build_zone(described)) is cls and rebuilt == zone:
            return described
    raise Inexact(f"its time zone is a {cls.__name__}; use a zone of zoneinfo")


def build_zone(described: list[Any]) -> Any:
    """Build a zone of pytz or dateutil."""
    match described:
        case ["UTC"]:
            return import_module("pytz").utc
        case ["_FixedOffset", minutes]:
            return import_module("pytz").FixedOffset(minutes)
        case ["pytz", *arguments]:
            return import_module("pytz.tzinfo").unpickler(*arguments)
        case ["tzutc" | "tzoffset" | "tzstr" as kind, *arguments]:
            return getattr(import_module("dateutil.tz"), kind)(*arguments)
        case ["tzlocal", *local] if local == _local_zone():
            return import_module("dateutil.tz").tzlocal()
        case ["tzfile", name] if re.fullmatch(r"\w[\w/+-]*", name):  # It must be no path.
            if zone := import_module("dateutil.tz").gettz(name):
                return zone
    raise LookupError(f"this process has no time zone {described}")


def _local_zone() -> list[Any]:
    return [*time.tzname, time.timezone, time.altzone]
