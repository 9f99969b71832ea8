"""The tenant of a call, as the ``KEY_FUNCTION`` of a Django cache shows it.

Middleware selects a tenant in the request's thread, which also runs the ORM's async queries. Async
code can select one on the event loop instead. If both have a tenant in an ASGI request, the thread's
applies, because concurrent requests can share the loop's state.

As with Django's own backends, a call waits for that thread. It sends nothing if it is cancelled
meanwhile, and deadlocks if a sync view waits for it through ``run_coroutine_threadsafe()``.
"""

import contextlib
import functools
import importlib
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from fencepost._libraries.django import undocumented
from fencepost._libraries.django.late_connections import outlived_request
from fencepost.observe import log

_MAX_REMEMBERED: Final = 4096
_without_tenant: Final[dict[tuple[int, str], str | None]] = {}
"""For a key function and its sample on the event loop, its sample in a new thread."""
_is_asking: Final = ContextVar("fencepost_asks_for_tenant", default=False)
_warn_once: Final = functools.cache(log.warning)


class _DefaultKeys(NamedTuple):
    """The keys of the default cache. Creating its backend could start a client."""

    key_func: Callable[[str, str, int], object]

    def make_key(self, key: str) -> object:
        with _is_asking.set(True):  # The function may look up its tenant with a cached function.
            return self.key_func(key, "", 1)


@functools.lru_cache(maxsize=16)
def _imported(path: str) -> Any:
    return importlib.import_module("django.utils.module_loading").import_string(path)


def _default_keys(cache: dict[str, Any]) -> _DefaultKeys:
    function = cache["KEY_FUNCTION"]
    return _DefaultKeys(function if callable(function) else _imported(function))


def default_cache() -> dict[str, Any] | None:
    """Return the settings of the default cache if it has a ``KEY_FUNCTION``, and otherwise None."""
    caches = undocumented.setting("CACHES")
    cache: dict[str, Any] | None = caches and caches.get("default")
    return cache if cache and cache.get("KEY_FUNCTION") and not _is_asking.get() else None


def of_thread() -> str:
    """Return the tenant of this thread. It is empty if there is none, as in some commands."""
    cache = default_cache()
    return (cache and _sample(_default_keys(cache))) or ""


async def in_request() -> str:
    """Return the tenant of an async call. Raises if asgiref refuses, because the request has ended."""
    if (cache := default_cache()) is None:
        return ""
    # Django's own backends refuse an unknown option, so it may also stand beside OPTIONS.
    options = {name.lower(): value for name, value in {**cache, **cache.get("OPTIONS", {})}.items()}
    if options.get("thread_local_keys") is False:
        return of_thread()
    return await make_keys(_default_keys(cache), of_thread)


async def of_task() -> str | None:
    """Return the tenant of an async call, or None if its request can no longer be asked."""
    try:
        return await in_request()
    except RuntimeError as error:
        if outlived_request(error):
            return None
        raise


def _sync_to_async[**P, T](function: Callable[P, T], **options: Any) -> Callable[P, Awaitable[T]]:
    return importlib.import_module("asgiref.sync").sync_to_async(function, **options)  # type: ignore[no-any-return]


async def make_keys[T](cache: Any, make: Callable[[], T]) -> T:
    """Call ``make`` in the request's thread, unless only the event loop has the tenant."""
    if await _loop_has_the_tenant(cache):
        return make()
    try:
        return await _in_request_thread(make)
    except RuntimeError as error:
        # The loop's keys are those of no tenant, which all would share.
        if outlived_request(error):
            error.add_note(
                "The cache's KEY_FUNCTION needs the tenant of a request that has ended. If keys have "
                "a tenant, select it in this task. Otherwise set thread_local_keys to False, which "
                "stops looking for one in the request's thread."
            )
        raise


async def _loop_has_the_tenant(cache: Any) -> bool:
    if (on_loop := _sample(cache)) is None:
        return False
    blank = await _sample_without_tenant(cache, on_loop)
    if on_loop == blank:
        return False
    if undocumented.thread_sensitive_context(sys.modules.get("asgiref.sync")) is None:
        return True
    try:
        in_thread = await _in_request_thread(functools.partial(_sample, cache))
    except RuntimeError as error:
        if outlived_request(error):
            return True
        raise
    if in_thread not in (blank, on_loop):
        _warn_once(
            "the event loop and the request's thread have different tenants, so the cache uses the "
            "thread's, as the ORM does; select another tenant inside sync_to_async()"
        )
    return in_thread == blank


def _sample(cache: Any) -> str | None:
    """Return a key as it is made here, or None if that needs a tenant or a query."""
    try:
        return str(cache.make_key("sample"))
    except Exception:
        return None


async def _sample_without_tenant(cache: Any, on_loop: str) -> str | None:
    """Return the sample of a new thread that has the caller's language and context variables."""
    identity = id(cache.key_func), on_loop
    with contextlib.suppress(KeyError):
        return _without_tenant[identity]
    with ThreadPoolExecutor(1) as thread:
        blank = await _sync_to_async(_sample, thread_sensitive=False, executor=thread)(cache)
    if _sample(cache) != on_loop:  # The keys have changed meanwhile, as those with a date do.
        return on_loop
    if len(_without_tenant) >= _MAX_REMEMBERED:
        _without_tenant.clear()
    _without_tenant[identity] = blank
    return blank


async def _in_request_thread[T](function: Callable[[], T]) -> T:
    if undocumented.is_in_sync_to_async():  # A sync view has called asyncio.run().
        return undocumented.call_outside_loop(function)
    return await _sync_to_async(function)()
