"""Give jobs the cache connections that the requests of a WSGI thread would have.

Django keeps its cache backends in a context variable, and each job has a new context. A job would
therefore connect again, and leave its connection to the garbage collector. A job still creates its
own backends on first use, because they can hold a tenant's state. But the jobs of a thread share the
pools of each ``RedisCache``, and a memcached backend is closed after its job.

Other backends are left alone. Most share a pool, and some are bound to an event loop. This module
does not import Django, and is not in the integration, because native jobs use Django too.
It is frozen: state a further case as a limit in ``docs/reference/rules.md``.
"""

import contextlib
import copy
import inspect
import sys
import threading
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, Final

from fencepost._libraries.django import undocumented
from fencepost.jobs.job import Cancel, Snooze

_REDIS: Final = "django.core.cache.backends.redis"
_MEMCACHED: Final = "django.core.cache.backends.memcached"
_WITHOUT_DJANGO: Final = contextlib.nullcontext()
_current: Final[ContextVar[_JobCaches]] = ContextVar("fencepost_django_caches")


@dataclass(repr=False)  # The URLs and options can hold a password.
class _Pools:
    """A client's pools. They close once neither a thread nor a running job keeps this object."""

    client: object
    urls: str
    call: object = None

    def __del__(self) -> None:
        with contextlib.suppress(Exception):
            undocumented.close_idle_cache_connections(self.client)


class DjangoCaches(threading.local):
    """The pools of each thread that runs jobs, including that of the event loop."""

    def __init__(self) -> None:
        self._shared: dict[str, _Pools] = {}

    def for_job(self, *, on_loop: bool = False) -> contextlib.AbstractContextManager[object, None]:
        """Return the block of one job, which must have its own context."""
        caches = getattr(sys.modules.get("django.core.cache"), "caches", None)
        if not hasattr(type(caches), "create_connection"):  # A package may have replaced it.
            return _WITHOUT_DJANGO
        getattr(caches, "__dict__", {}).setdefault("create_connection", partial(_create, caches))
        return _JobCaches(caches, self._shared, on_loop)


class _JobCaches:
    """Adapts the backends that one job creates, and cleans up after it."""

    def __init__(self, caches: Any, shared: dict[str, _Pools], on_loop: bool) -> None:
        self._caches = caches
        self._shared = shared
        self._thread = None if on_loop else threading.get_ident()
        self._used: dict[str, _Pools] = {}
        self._memcached: set[str] = set()

    def __enter__(self) -> None:
        _current.set(self)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None:
            self._reconnect_after(error)
        self._shared = {}  # The job's context can outlive it, and must keep no pool open.
        self._used = {}
        for alias in list(self._memcached):
            with contextlib.suppress(Exception):  # This must not fail a finished job.
                if undocumented.cache_backend_exists(self._caches, alias):
                    self._caches[alias].close()

    def _reconnect_after(self, error: BaseException) -> None:
        """Follow a failover, after which only a new connection reaches the primary."""
        chain = (error, error.__cause__, error.__context__)
        is_from_redis = any(type(each).__module__ == "redis.exceptions" for each in chain)
        if is_from_redis or not isinstance(error, Snooze | Cancel):
            for alias, pools in list(self._used.items()):
                done = undocumented.disconnect_shared_pools(
                    pools.client, also_of_site=is_from_redis
                )
                # Dropping is the last resort, because each running job keeps its dropped pool open.
                if is_from_redis and not done:
                    self._shared.pop(alias, None)

    def adapt(self, alias: str, backend: Any) -> None:
        modules = [cls.__module__ for cls in type(backend).__mro__]
        # A backend that already exists may belong to the code that started the worker.
        if _MEMCACHED in modules and not undocumented.cache_backend_exists(self._caches, alias):
            self._memcached.add(alias)
        elif _REDIS in modules and not _has_own_coroutines(backend.__class__):
            create = partial(self._client, alias, modules[0] == _REDIS)
            undocumented.wrap_cache_client_class(backend, create)

    def _client(self, alias: str, is_plain: bool, cls: Any, /, *args: Any, **options: Any) -> Any:
        servers = args[0] if args else options.get("servers")
        urls = str(servers)  # The list can change in place.
        is_limited = "max_connections" in options or "max_connections" in urls
        if is_limited and threading.get_ident() != self._thread:
            client = cls(*args, **options)  # Callers that overlap could exhaust a shared pool.
            self._keep_in_job(alias, client, urls)
            return client
        call = urls, cls, args, options
        pools = self._shared.get(alias)
        # Django 6.1 reads package metadata for each new client. The site's code may need a tenant.
        if pools and is_plain and "serializer" not in options and call == pools.call:
            self._used[alias] = pools
            return undocumented.copy_cache_client(pools.client, servers)
        client = cls(*args, **options)
        undocumented.lift_default_pool_limit(client)
        if not (pools and urls == pools.urls and undocumented.reuse_pools(client, pools.client)):
            pools = _Pools(copy.copy(client) if is_plain else client, urls, call)
        self._shared[alias] = self._used[alias] = pools
        return client

    def _keep_in_job(self, alias: str, client: object, urls: str) -> None:
        """Give each further thread of a job one pool, however many coroutines create a backend there."""
        shares = self._thread is not None  # Django gives a native async job's coroutines one each.
        name = f"{alias} {threading.get_ident()}" if shares else alias
        pools = self._used.get(name)
        if pools is None:
            self._used[name] = _Pools(client, urls)
        elif shares and urls == pools.urls:
            undocumented.reuse_pools(client, pools.client)


def _create(caches: Any, alias: str, *args: Any, **kwargs: Any) -> object:
    backend = type(caches).create_connection(caches, alias, *args, **kwargs)
    if job := _current.get(None):
        job.adapt(alias, backend)
    return backend


@lru_cache(maxsize=128)
def _has_own_coroutines(backend_class: type) -> bool:
    """Return whether a subclass may keep a client that is bound to one job's event loop."""
    methods = inspect.getmembers(backend_class, inspect.iscoroutinefunction)
    return any(not method.__module__.startswith("django.") for _, method in methods)
