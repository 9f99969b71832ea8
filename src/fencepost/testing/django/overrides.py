"""Keep a Redis cache from ``override_settings`` from deleting the jobs and likes of a real server.

Such a cache is not redirected, because its test may inspect that server or depend on its options.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final
from unittest import mock

from django.core.cache import caches

from fencepost._core.iterables import batches
from fencepost.integrations.django.cache.old_cache import is_fenceposts
from fencepost.testing.django.shared import is_foreign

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
