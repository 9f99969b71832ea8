"""Find out what a cache's keys depend on, by reading the code that makes them.

No call can show that a key function is independent of its thread, because the first requests may
have no tenant. So this module follows the names in its code to everything that it can reach. What
it cannot follow, such as an import inside a function, counts as the state of a thread.
"""

from __future__ import annotations

import dis
import gc
import importlib
import inspect
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final

from django.core.cache.backends.base import BaseCache

_THREAD_STATE: Final = (
    "_thread._local",
    "_thread.get_",
    "threading.current_thread",
    "gevent.local.",
    "django.db.",
    "django.utils.connection.",
    "django.apps.",
    "django.utils.functional.Promise",
    "django.utils.module_loading.",
    "importlib.import_module",
)
_CONTEXT_STATE: Final = (
    f"{ContextVar.__module__}.ContextVar",
    "django.utils.timezone.",
    "django.utils.translation.",
)
# The two lists describe these packages, so their code is not read.
_KNOWN: Final = frozenset(
    {*sys.stdlib_module_names, "asgiref", "django", "django_redis", "django_valkey", "fencepost"}
)
_CONTAINERS: Final = frozenset({"asgiref", "builtins", "collections", "functools", "types"})
_IMPLICIT_NAMES: Final = (
    *("make_key", "make_and_validate_key", "key_prefix", "version", "__call__", "__enter__"),
    *("__format__", "__get__", "__getattr__", "__getitem__", "__init__", "__str__"),
)
_MAX_REMEMBERED: Final = 100
_remembered: Final[dict[object, tuple[object, bool]]] = {}


def reads_thread(cache: BaseCache) -> bool:
    """Return whether a cache's keys may depend on Django's connection or on other state of a thread."""
    identity = id(cache.key_func), type(cache), type(cache.key_prefix)
    if (known := _remembered.get(identity)) is None:
        if len(_remembered) >= _MAX_REMEMBERED:
            _remembered.clear()
        # The entry keeps the function alive, so that no other object gets its id.
        known = _remembered[identity] = cache.key_func, _reaches(cache, _THREAD_STATE)
    return known[1]


def reads_context(cache: BaseCache) -> bool:
    """Return whether a cache's keys may depend on a context variable, such as the language."""
    return _reaches(cache, _CONTEXT_STATE)


def _reaches(cache: BaseCache, prefixes: tuple[str, ...]) -> bool:
    roots = cache.key_func, type(cache), cache.key_prefix, cache.version
    attributes = set(_IMPLICIT_NAMES)
    searched_with = 0
    while searched_with < len(attributes):  # A function can name attributes of earlier objects.
        searched_with = len(attributes)
        pending: list[object] = [*roots]
        seen: dict[int, object] = {}
        while pending:
            item = pending.pop()
            if type(item) in (str, bytes, int) or id(item) in seen:
                continue
            seen[id(item)] = item
            if any(name.startswith(prefixes) for name in _qualified_names(item)):
                return True
            pending += _neighbours(item, attributes)
    return False


def _qualified_names(item: Any) -> list[str]:
    """Name a function, or an object's classes. ``isinstance()`` would evaluate a lazy object."""
    if type(item) in (FunctionType, BuiltinFunctionType):
        return [f"{item.__module__}.{item.__name__}"]
    kind = item if issubclass(type(item), type) else type(item)
    return [f"{base.__module__}.{base.__name__}" for base in kind.__mro__]


def _neighbours(item: Any, attributes: set[str]) -> list[object]:
    """Return what code can reach through an object. A function adds its names to ``attributes``."""
    kind = type(item)
    if kind is FunctionType:
        found = [item.__closure__, item.__defaults__, item.__kwdefaults__, vars(item)]
        if _package(item.__globals__.get("__name__")) in _KNOWN:
            return found
        return [*found, *_used_by(item.__code__, item.__globals__, attributes)]
    if issubclass(kind, ModuleType | type):
        return [inspect.getattr_static(item, name, None) for name in attributes]
    package = _package(kind.__module__)
    return gc.get_referents(item) if package in _CONTAINERS or package not in _KNOWN else []


def _used_by(code: CodeType, variables: dict[str, Any], attributes: set[str]) -> Iterator[object]:
    """Yield the global variables and the modules that some code loads."""
    attributes.update(code.co_names)
    for constant in code.co_consts:
        if type(constant) is str:  # It may be an argument of getattr().
            attributes.add(constant)
        elif type(constant) is CodeType:
            yield from _used_by(constant, variables, attributes)
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for position, step in enumerate(steps):
        if step.opname == "LOAD_GLOBAL":
            yield variables.get(step.argval)
        elif step.opname == "IMPORT_NAME":
            is_relative = steps[position - 2].argval != 0
            if is_relative or _package(step.argval) not in _KNOWN:
                yield importlib.import_module
            else:
                yield sys.modules.get(step.argval)
                yield sys.modules.get(_package(step.argval))


def _package(module: object) -> str:
    return str(module).partition(".")[0]
