"""Keep Django's caches away from the other data of a shared server."""

# ruff: noqa: SLF001

from __future__ import annotations

import functools
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock
from urllib.parse import quote

from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.locmem import LocMemCache
from django.utils.module_loading import import_string

from fencepost.integrations.django.cache import raw
from fencepost.integrations.django.cache.base import CacheBase
from fencepost.integrations.django.cache.transition import TransitionCache
from fencepost.testing.confine import check_packed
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
    except (ImportError, AttributeError):  # Django reports an invalid backend.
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
