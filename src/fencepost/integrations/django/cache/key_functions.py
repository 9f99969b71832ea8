"""Find out what a cache's keys depend on, by reading the code that makes them.

No call can show that a key function is independent of its thread, because the first requests may
have no tenant. So this module follows the names in its code to everything that it can reach. An
import that it cannot follow counts as the state of a thread.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import gc
import importlib.util
import inspect
import sys
from contextvars import ContextVar
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from django.core.cache.backends.base import BaseCache
from django.utils.functional import Promise

_UNKNOWN: Final = "importlib.import_module"  # It stands for all code that cannot be read.
_THREAD_STATE: Final = (
    "_thread._local",
    "_thread.get_",
    "threading.current_thread",
    "threading.currentThread",
    "gevent.local.",
    "gevent._gevent_clocal.",  # The compiled form of gevent.local.
    "greenlet.",
    "django.db.models.manager.",
    "django.db.transaction.",
    "django.db.utils.ConnectionRouter",
    "django.utils.connection.",
    "django.apps.",
    "django.utils.module_loading.",
    _UNKNOWN,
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
_CONTAINERS: Final = (
    "asgiref.",
    "builtins",
    "collections",
    "functools",
    "types",
    "django.utils.functional",
)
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
        with contextlib.suppress(Exception):  # It may need a tenant.
            cache.make_key("sample")  # This runs the imports inside the function.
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
    if issubclass(type(item), Promise):
        return [_UNKNOWN]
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
        code = _read(item.__code__)
        attributes.update(code.attributes)
        found += map(item.__globals__.get, code.variables)
        for statement in code.imports:
            found += _imported(statement, item.__globals__.get("__package__"))
        return found
    if issubclass(kind, ModuleType | type):
        owners = item.__mro__ + inspect.getmro(kind) if issubclass(kind, type) else (item,)
        return [
            scope[name] for scope in map(vars, owners) for name in attributes.intersection(scope)
        ]
    is_container = str(kind.__module__).startswith(_CONTAINERS)
    return gc.get_referents(item) if is_container or _package(kind.__module__) not in _KNOWN else []


class _Import(NamedTuple):
    module: str  # A relative name starts with its dots.
    names: tuple[str, ...]


class _Code(NamedTuple):
    """The names that some code uses. Any of its strings may be an argument of ``getattr()``."""

    attributes: set[str]
    variables: set[str]
    imports: list[_Import]


@functools.lru_cache(maxsize=1024)
def _read(code: CodeType) -> _Code:
    strings = {each for each in code.co_consts if type(each) is str}
    found = _Code({*code.co_names, *strings}, set(), [])
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for position, step in enumerate(steps):
        if step.opname == "LOAD_GLOBAL":
            found.variables.add(step.argval)
        elif step.opname == "IMPORT_NAME":
            level, names = (each.argval for each in steps[position - 2 : position])
            found.imports.append(_Import("." * level + step.argval, names or ()))
            found.attributes.update(step.argval.split("."))
    for inner in (_read(each) for each in code.co_consts if type(each) is CodeType):
        found.attributes.update(inner.attributes)
        found.variables.update(inner.variables)
        found.imports.extend(inner.imports)
    return found


def _imported(statement: _Import, package: str | None) -> list[object]:
    """Return the modules of an import inside a function, without running it."""
    with contextlib.suppress(ImportError):
        name = importlib.util.resolve_name(statement.module, package)
        module = sys.modules.get(name)
        has_run = module is not None and vars(module).keys() >= {*statement.names}
        if has_run or _package(name) in _KNOWN:
            return [module, sys.modules.get(_package(name))]
    return [importlib.import_module]


def _package(module: object) -> str:
    return str(module).partition(".")[0]
