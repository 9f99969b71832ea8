"""Keep Django's caches away from the other data of a real server."""

# ruff: noqa: SLF001

import contextlib
import functools
import inspect
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final
from unittest import mock
from urllib.parse import quote

from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.locmem import LocMemCache
from django.utils.module_loading import import_string

from fencepost._core.iterables import batches
from fencepost.integrations.django.cache import raw
from fencepost.integrations.django.cache.base import CacheBase
from fencepost.integrations.django.cache.transition import TransitionCache, is_fenceposts
from fencepost.testing.attach import check_packed
from fencepost.testing.rename import RULES, Rule


@functools.cache
def confine_backends() -> None:
    """Let cache backends follow their client's namespace, and check their redis-py clients."""
    RULES.append(Rule(CacheBase, "_native", "_prefix", _backend))
    RULES.append(Rule(TransitionCache, "new._native", "_flag", _transition))
    raw.before_send = check_packed


def foreign_caches() -> set[str]:
    """Return the aliases of all other Redis backends. Any host name could be the shared server's."""
    return {alias for alias, config in settings.CACHES.items() if is_foreign(config["BACKEND"])}


def replace_later_caches(
    prefix: str, created: dict[str, LocMemCache]
) -> AbstractContextManager[object]:
    """Give local memory to the other Redis backends that ``override_settings`` adds.

    Their ``clear()`` would send ``FLUSHDB``. The replacements are added to ``created``, by alias.
    """
    create = caches.create_connection

    def create_or_replace(alias: str) -> Any:
        config = caches.settings[alias]
        if not is_foreign(config["BACKEND"]):
            return create(alias)
        created[alias] = LocMemCache(f"{prefix} {alias}", config)
        return created[alias]

    return mock.patch.object(caches, "create_connection", create_or_replace)


def is_foreign(path: str) -> bool:
    """Return whether a ``BACKEND`` is another library's backend for Redis or Valkey."""
    try:
        bases = import_string(path).__mro__
    except ImportError, AttributeError:  # Django reports an invalid backend.
        return False
    if CacheBase in bases or TransitionCache in bases:
        return False
    return any("redis" in base.__module__ or "valkey" in base.__module__ for base in bases)


def _backend(cache: CacheBase, namespace: str) -> None:
    cache._prefix = _with_namespace(cache._prefix, namespace)


def _transition(cache: TransitionCache, namespace: str) -> None:
    cache._flag = _with_namespace(cache._flag, namespace)


def _with_namespace(key: str, namespace: str) -> str:
    return f"{quote(namespace)}:{key.partition(':')[2]}"


# -- Keep a Redis cache from `override_settings` from deleting the jobs and likes of a real server.
#
# Such a cache is not redirected, because its test may inspect that server or depend on its options.

_COMMAND_MODULES: Final = ("redis.commands.core", "valkey.commands.core")
_patch_lock: Final = threading.RLock()


def spare_own_keys(
    scratch_url: str, namespaces: Callable[[], Iterable[str]]
) -> AbstractContextManager[object]:
    """Make ``clear()`` of other Redis backends keep fencepost's keys, except on the test's server."""
    create = caches.create_connection

    def create_sparing(alias: str) -> Any:
        cache = create(alias)
        config = caches.settings[alias]
        is_redirected = str(config.get("LOCATION")).startswith(scratch_url)
        if is_foreign(config["BACKEND"]) and not is_redirected:
            vars(cache)["clear"] = partial(_clear, cache, namespaces)
        return cache

    return mock.patch.object(caches, "create_connection", create_sparing)


def _clear(cache: Any, namespaces: Callable[[], Iterable[str]], *args: Any, **kwargs: Any) -> Any:
    """Run the backend's own method, which chooses its servers and handles their errors."""
    spared = {*namespaces()}

    def flushdb(client: Any, *_: object, **__: object) -> bool:
        for batch in batches(client.scan_iter(count=1000)):
            if names := [name for name in batch if not is_fenceposts(_text(name), spared)]:
                client.delete(*names)
        return True

    with _patch_lock, contextlib.ExitStack() as stack:
        for module in filter(None, map(sys.modules.get, _COMMAND_MODULES)):
            stack.enter_context(mock.patch.object(module.ManagementCommands, "flushdb", flushdb))
        method = type(cache).clear  # A test may have replaced it with a mock.
        return (partial(method, cache) if inspect.isfunction(method) else method)(*args, **kwargs)


def _text(name: str | bytes) -> str:
    return name.decode(errors="replace") if isinstance(name, bytes) else name
