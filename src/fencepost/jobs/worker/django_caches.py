"""Give jobs the cache connections that the requests of a WSGI thread would have.

Django keeps its cache backends in a context variable, and each job has a new context. A job would
therefore connect again, and leave its connection to the garbage collector. Instead, the jobs of a
thread share each ``RedisCache``, and a memcached backend is closed after its job.

Other backends are left alone. Most share a pool, and some are bound to an event loop. This module
does not import Django, and is not in the integration, because native jobs use Django too.
"""

from __future__ import annotations

import contextlib
import pkgutil
import sys
import threading
from typing import Any, Final

from fencepost._core.undocumented import cache_backend_exists

_REDIS: Final = "django.core.cache.backends.redis"
_MEMCACHED: Final = "django.core.cache.backends.memcached"
_WITHOUT_DJANGO: Final = contextlib.nullcontext()


class DjangoCaches(threading.local):
    """The cache backends of each thread that runs jobs, including that of the event loop."""

    def __init__(self) -> None:
        self._settings: object = None
        self._redis_backends: dict[str, object] = {}
        self._memcached_aliases: list[str] = []

    def for_job(self) -> contextlib.AbstractContextManager[object, None]:
        """Put the backends into a job's context, and return the cleanup for its end."""
        caches = getattr(sys.modules.get("django.core.cache"), "caches", None)
        if caches is None or not sys.modules["django.conf"].settings.configured:
            return _WITHOUT_DJANGO
        if caches.settings is not self._settings:  # A test can override them.
            self._configure(caches)
        # A backend that already exists belongs to the code that started the worker.
        for alias, backend in self._redis_backends.items():
            if not cache_backend_exists(caches, alias):
                caches[alias] = backend
        cleanup: contextlib.ExitStack[None] = contextlib.ExitStack()
        for alias in self._memcached_aliases:
            if not cache_backend_exists(caches, alias):
                cleanup.callback(_close, caches, alias)
        return cleanup

    def _configure(self, caches: Any) -> None:
        self._settings = caches.settings
        self._redis_backends = {}
        self._memcached_aliases = []
        for alias, config in caches.settings.items():
            with contextlib.suppress(Exception):  # Only a job that uses a broken cache may fail.
                modules = {cls.__module__ for cls in pkgutil.resolve_name(config["BACKEND"]).mro()}
                if _REDIS in modules:
                    self._redis_backends[alias] = caches.create_connection(alias)  # It is lazy.
                elif _MEMCACHED in modules:
                    self._memcached_aliases.append(alias)


def _close(caches: Any, alias: str) -> None:
    if cache_backend_exists(caches, alias):
        with contextlib.suppress(Exception):  # This must not fail a finished job.
            caches[alias].close()
