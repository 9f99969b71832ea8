"""The methods that django-redis adds for expiry, key patterns, locks and raw access."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from datetime import datetime
from typing import Any

from django.conf import settings
from django.utils.module_loading import import_string

from fencepost.integrations.django.cache import protocol
from fencepost.integrations.django.cache.base import (
    CacheBase,
    Timeout,
    seconds,
)
from fencepost.integrations.django.cache.lock import CacheLock
from fencepost.integrations.django.cache.raw import RawAccess


class ExtraMethods(CacheBase):
    """The additions of django-redis, other than sets and hashes."""

    @property
    def client(self) -> RawAccess:
        """An object whose ``get_client()`` returns a redis-py client."""
        return RawAccess(self._options.guard, self._options.raw)

    def expire(self, key: Any, timeout: Timeout, version: int | None = None) -> bool:
        """Give a value a new timeout in seconds, and return whether it exists."""
        return self._run(False, protocol.touch, self._key(key, version), self._expiry(timeout))

    def pexpire(self, key: Any, timeout: Timeout, version: int | None = None) -> bool:
        """Give a value a new timeout in milliseconds, and return whether it exists."""
        return self.expire(
            key, timeout / 1000 if isinstance(timeout, int | float) else timeout, version
        )

    def expire_at(self, key: Any, when: datetime | float, version: int | None = None) -> bool:
        """Expire a value at a datetime or a Unix time, and return whether it exists."""
        at = when.timestamp() if isinstance(when, datetime) else when
        return self.expire(key, at - time.time(), version)

    def pexpire_at(self, key: Any, when: datetime | float, version: int | None = None) -> bool:
        """Expire a value at a datetime or a Unix time in milliseconds. Return whether it exists."""
        return self.expire_at(key, when if isinstance(when, datetime) else when / 1000, version)

    def persist(self, key: Any, version: int | None = None) -> bool:
        """Remove a value's timeout, and return whether it had one."""
        return bool(self.pttl(key, version)) and self.expire(key, None, version)

    def pttl(self, key: Any, version: int | None = None) -> int | None:
        """Return a value's remaining milliseconds, None if it never expires, or 0 if it is missing."""
        return self._run(0, protocol.time_to_live, self._key(key, version), 1)

    def keys(self, search: str, version: int | None = None) -> list[str]:
        """Return the keys that match a Redis glob pattern. This scans the server."""
        return list(dict.fromkeys(self.iter_keys(search, version=version)))

    def iter_keys(
        self, search: str, itersize: int | None = None, version: int | None = None
    ) -> Iterator[str]:
        """Yield the keys that match a Redis glob pattern, scanning ``itersize`` at a time."""
        before, _, after = self.make_key("\0", version).partition("\0")
        reverse = self._reverse_key or (lambda key: key.removeprefix(before).removesuffix(after))
        reverse = import_string(reverse) if isinstance(reverse, str) else reverse
        return map(reverse, self._stored_keys(self._pattern(search, version, None), itersize))

    def _stored_keys(self, glob: str, size: int | None = None) -> Iterator[str]:
        cursor = 0
        while True:
            cursor, names = self._run((0, ()), protocol.list_keys, cursor, glob, _page_size(size))
            yield from (name.removeprefix(self._prefix) for name in names)
            if cursor == 0:
                return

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
        return self._run(0, protocol.delete_matching, glob, _page_size(itersize))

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
        return await self._arun(0, protocol.delete_matching, glob, _page_size(itersize))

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
            timeout: How long the lock outlives a holder that died or discarded it. None means 10 s.
            sleep: Ignored, because waiters are notified.
            blocking: Whether to wait for the lock.
            blocking_timeout: How long to wait. None waits without a limit.
            thread_local: If false, another thread may release the lock.
        """
        name = f"django:{self.make_key(key, version)}"
        ttl = min(max(seconds(timeout or 10), 0.1), 86_400)  # A lease must be in this range.
        lock = self._client.lock(name, ttl=ttl, max_hold=math.inf)
        lock._client = self._options.guard.wrap(self._client)  # noqa: SLF001
        return CacheLock(lock, blocking, blocking_timeout, thread_local)


def _page_size(itersize: int | None) -> int | None:
    return itersize or getattr(settings, "DJANGO_REDIS_SCAN_ITERSIZE", None)
