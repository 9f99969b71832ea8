"""Django's cache API, and the most used additions of django-redis."""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import re
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, TypeAlias, TypeVar
from urllib.parse import quote

from django.core.cache.backends.base import DEFAULT_TIMEOUT, MEMCACHE_MAX_KEY_LENGTH, BaseCache

from fencepost.errors import OutcomeUnknown, Overloaded, ServerError, Unavailable
from fencepost.integrations.django.cache import options, protocol, serializer
from fencepost.integrations.django.cache.lock import CacheLock
from fencepost.integrations.django.cache.protocol import MISSING, Expiry
from fencepost.observe import OnceAMinute
from fencepost.port import run_sync

T = TypeVar("T")
F = TypeVar("F")
Timeout: TypeAlias = float | timedelta | None
_Operation: TypeAlias = Callable[..., Coroutine[Any, Any, T]]

log = logging.getLogger("fencepost.django")
_SERVER_FAILURES: Final = (Unavailable, OutcomeUnknown, Overloaded, ServerError)
_failure_warning: Final = OnceAMinute()


class FencepostCache(BaseCache):
    """A Django cache backend on Redis or Valkey, with a fenced ``get_or_set``.

    A timeout is in seconds or a ``timedelta``. None never expires, and 0 expires at once. The async
    methods run on the event loop, without a thread. Unless ``IGNORE_EXCEPTIONS`` is set, a server
    failure raises a ``FencepostError`` such as ``Unavailable`` or ``OutcomeUnknown``.
    """

    def __init__(self, location: str | Path | Sequence[str], params: Mapping[str, Any]) -> None:
        super().__init__(params)
        self._options = options.parse(location, params.get("OPTIONS", {}))
        self._client, async_client = self._options.clients
        self._io, self._aio = self._client.port, async_client.port
        self._prefix = f"{quote(self._client.namespace)}:django:"

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the key's value, or ``default`` if it has none."""
        name = self._key(key, version)
        return serializer.loads(name, self._run(None, protocol.fetch, name), default)

    async def aget(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the key's value, or ``default`` if it has none."""
        name = self._key(key, version)
        return serializer.loads(name, await self._arun(None, protocol.fetch, name), default)

    def get_or_set(
        self, key: Any, default: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the key's value, and store ``default`` or its result on a miss.

        Concurrent callers in all processes wait for one call of ``default``, which runs in its
        caller's thread. The result is not stored if the key is set or deleted during the call.
        """
        if not callable(default) or (expiry := self._expiry(timeout)) == 0:
            return super().get_or_set(key, default, timeout, version)
        if (value := self.get(key, MISSING, version)) is not MISSING:
            return value
        name, load = self._key(key, version), _Load(default)
        try:
            return run_sync(
                protocol.get_or_load(self._io, name, load.run, expiry, self._options.lease)
            )
        except _SERVER_FAILURES as error:
            if load.failed or not self._ignores(error):
                raise
        return load.run()

    async def aget_or_set(
        self, key: Any, default: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the key's value, and store ``default`` or its result on a miss.

        Concurrent callers in all processes wait for one call of ``default``, which runs on the event
        loop and may be async. The result is not stored if the key is set or deleted during the call.
        """
        if not callable(default):
            return await super().aget_or_set(key, default, timeout, version)
        if (value := await self.aget(key, MISSING, version)) is not MISSING:
            return value
        name, load = self._key(key, version), _Load(default)
        if (expiry := self._expiry(timeout)) == 0:
            return await load.arun()
        try:
            return await protocol.get_or_load(
                self._aio, name, load.arun, expiry, self._options.lease, asyncio.CancelledError
            )
        except _SERVER_FAILURES as error:
            if load.failed or not self._ignores(error):
                raise
        return await load.arun()

    def set(
        self, key: Any, value: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Store a value, which no load in progress can overwrite. Return whether it was stored."""
        values = {self._key(key, version): value}
        return self._run(False, protocol.set_many, values, self._expiry(timeout))

    async def aset(
        self, key: Any, value: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Store a value, which no load in progress can overwrite. Return whether it was stored."""
        values = {self._key(key, version): value}
        return await self._arun(False, protocol.set_many, values, self._expiry(timeout))

    def add(
        self, key: Any, value: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Atomically store a value unless the key has one, and return whether it was stored."""
        name = self._key(key, version)
        return self._run(False, protocol.add, name, value, self._expiry(timeout))

    async def aadd(
        self, key: Any, value: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Atomically store a value unless the key has one, and return whether it was stored."""
        name = self._key(key, version)
        return await self._arun(False, protocol.add, name, value, self._expiry(timeout))

    def touch(
        self, key: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Give a value a new timeout, and return whether it exists."""
        return self._run(False, protocol.touch, self._key(key, version), self._expiry(timeout))

    async def atouch(
        self, key: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Give a value a new timeout, and return whether it exists."""
        return await self._arun(
            False, protocol.touch, self._key(key, version), self._expiry(timeout)
        )

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete a value and reject its loads in progress. Return whether it existed."""
        return bool(self._run(0, protocol.delete, [self._key(key, version)]))

    async def adelete(self, key: Any, version: int | None = None) -> bool:
        """Delete a value and reject its loads in progress. Return whether it existed."""
        return bool(await self._arun(0, protocol.delete, [self._key(key, version)]))

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether the key has a value."""
        return self._run(False, protocol.contains, self._key(key, version))

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether the key has a value."""
        return await self._arun(False, protocol.contains, self._key(key, version))

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Atomically add to a number and return the sum. A missing key raises ``ValueError``."""
        return _require(key, self._run(None, protocol.increment, self._key(key, version), delta))

    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Atomically add to a number and return the sum. A missing key raises ``ValueError``."""
        return _require(
            key, await self._arun(None, protocol.increment, self._key(key, version), delta)
        )

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of the keys that exist."""
        return self._run({}, protocol.get_many, {self._key(key, version): key for key in keys})

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of the keys that exist."""
        return await self._arun(
            {}, protocol.get_many, {self._key(key, version): key for key in keys}
        )

    def set_many(
        self,
        data: Mapping[Any, Any],
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> list[Any]:
        """Store values in a pipeline, and return the keys that may not have been stored."""
        values = {self._key(key, version): value for key, value in data.items()}
        stored = self._run(False, protocol.set_many, values, self._expiry(timeout))
        return [] if stored else list(data)

    async def aset_many(
        self,
        data: Mapping[Any, Any],
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
    ) -> list[Any]:
        """Store values in a pipeline, and return the keys that may not have been stored."""
        values = {self._key(key, version): value for key, value in data.items()}
        stored = await self._arun(False, protocol.set_many, values, self._expiry(timeout))
        return [] if stored else list(data)

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete values and reject their loads in progress."""
        self._run(0, protocol.delete, [self._key(key, version) for key in keys])

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete values and reject their loads in progress."""
        await self._arun(0, protocol.delete, [self._key(key, version) for key in keys])

    def clear(self) -> None:
        """Delete all Django cache entries in the namespace. Jobs, locks and other data are kept."""
        self._run(0, protocol.delete_matching, f"{self._prefix}*")

    async def aclear(self) -> None:
        """Delete all Django cache entries in the namespace. Jobs, locks and other data are kept."""
        await self._arun(0, protocol.delete_matching, f"{self._prefix}*")

    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """Return the seconds until a value expires, None if it never does, or 0 if it is missing."""
        return self._run(0, protocol.time_to_live, self._key(key, version))

    async def attl(self, key: Any, version: int | None = None) -> int | None:
        """Return the seconds until a value expires, None if it never does, or 0 if it is missing."""
        return await self._arun(0, protocol.time_to_live, self._key(key, version))

    def delete_pattern(
        self,
        pattern: str,
        version: int | None = None,
        prefix: str | None = None,
        itersize: int | None = None,
    ) -> int:
        """Delete the values whose keys match a Redis glob pattern, and return their number.

        This scans the server, ``itersize`` keys at a time. ``prefix`` overrides ``KEY_PREFIX``.
        """
        glob = self._pattern(pattern, version, prefix)
        return self._run(0, protocol.delete_matching, glob, itersize)

    async def adelete_pattern(
        self,
        pattern: str,
        version: int | None = None,
        prefix: str | None = None,
        itersize: int | None = None,
    ) -> int:
        """Delete the values whose keys match a Redis glob pattern, and return their number.

        This scans the server, ``itersize`` keys at a time. ``prefix`` overrides ``KEY_PREFIX``.
        """
        glob = self._pattern(pattern, version, prefix)
        return await self._arun(0, protocol.delete_matching, glob, itersize)

    def lock(
        self,
        key: Any,
        version: int | None = None,
        timeout: Timeout = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: Timeout = None,
        thread_local: bool = True,
    ) -> CacheLock:
        """Return a lock with the interface of django-redis. It is renewed while it is held.

        Args:
            key: The lock's name. It does not conflict with a cache entry of that name.
            version: Overrides the cache's ``VERSION``.
            timeout: How long the lock outlives a holder that died. None means 10 seconds.
            sleep: Ignored, because waiters are notified.
            blocking: Whether to wait for the lock.
            blocking_timeout: How long to wait. None waits without a limit.
            thread_local: If false, another thread may release the lock.
        """
        name = f"django:{self.make_key(key, version)}"
        ttl = min(max(_seconds(timeout or 10), 0.1), 86_400)  # A lease must be in this range.
        lock = self._client.lock(name, ttl=ttl, max_hold=math.inf)
        return CacheLock(lock, blocking, blocking_timeout, thread_local)

    def validate_key(self, key: str) -> None:
        """Warn about a key that memcached would reject, as Django's own backends do."""
        # Django's check is slow, and this test rules out a warning for ordinary keys.
        if len(key) > MEMCACHE_MAX_KEY_LENGTH or " " in key or not key.isprintable():
            super().validate_key(key)

    def _key(self, key: Any, version: int | None) -> str:
        return f"{self._prefix}{self.make_and_validate_key(key, version)}"

    def _pattern(self, pattern: str, version: int | None, prefix: str | None) -> str:
        prefix = _escape_glob(self.key_prefix if prefix is None else prefix)
        return f"{self._prefix}{self.key_func(pattern, prefix, self.version if version is None else version)}"

    def _expiry(self, timeout: Timeout) -> Expiry:
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        if timeout is None or timeout == math.inf:
            return "never"
        return max(math.ceil(_seconds(timeout) * 1000), 0)

    def _run(self, fallback: F, operation: _Operation[T], *args: Any) -> T | F:
        """Run an operation, and return ``fallback`` after a server failure that is ignored."""
        try:
            return run_sync(operation(self._io, *args))
        except _SERVER_FAILURES as error:
            if not self._ignores(error):
                raise
            return fallback

    async def _arun(self, fallback: F, operation: _Operation[T], *args: Any) -> T | F:
        try:
            return await operation(self._aio, *args)
        except _SERVER_FAILURES as error:
            if not self._ignores(error):
                raise
            return fallback

    def _ignores(self, error: Exception) -> bool:
        if self._options.ignore_exceptions and _failure_warning.due(self._io.now()):
            log.warning("the cache server failed, and IGNORE_EXCEPTIONS is set: %s", error)
        return self._options.ignore_exceptions


class _Load:
    """Calls the function of a ``get_or_set`` at most once, whenever the server fails."""

    def __init__(self, function: Callable[[], Any]) -> None:
        self._function = function
        self._called = False
        self._value: Any = MISSING

    @property
    def failed(self) -> bool:
        """Whether the function raised. Its errors must not be mistaken for the cache's."""
        return self._called and self._value is MISSING

    def run(self) -> Any:
        if not self._called:
            self._called = True
            self._value = self._function()
        return self._value

    async def arun(self) -> Any:
        if not self._called:
            self._called = True
            result = self._function()
            self._value = await result if inspect.isawaitable(result) else result
        return self._value


def _seconds(timeout: float | timedelta) -> float:
    return timeout.total_seconds() if isinstance(timeout, timedelta) else float(timeout)


def _require(key: Any, value: Any) -> Any:
    if value is MISSING:
        raise ValueError(f"Key '{key}' not found.")
    return value


def _escape_glob(text: str) -> str:
    return re.sub(r"[\\*?\[\]]", r"\\\g<0>", text)
