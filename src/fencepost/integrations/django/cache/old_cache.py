"""List the entries of the backend that a site is leaving, which Django's cache API cannot do."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from django.conf import settings

from fencepost.integrations.django.cache import sessions
from fencepost.integrations.django.cache.base import escape_glob


def parse_key(cache: Any, stored: str) -> tuple[str, Any] | None:
    """Return the key and the version from which a cache made ``stored``, if it did."""
    pattern = re.escape(cache.make_key("\0", "\1")).replace("\0", "(?P<key>.*)")
    match = re.fullmatch(pattern.replace("\1", "(?P<version>[^:]*)"), stored, re.DOTALL)
    return (match["key"], match.groupdict().get("version")) if match else None


class OldCache:
    """Wraps django-redis or ``RedisCache``. Another backend appears to have no keys.

    Args:
        cache: The backend.
        namespace: The prefix of fencepost's keys, which may be in the same database.
    """

    def __init__(self, cache: Any, namespace: str) -> None:
        self._cache = cache
        self._own_prefixes = (f"{namespace}:", f"{{{namespace}:", f"{{{namespace}}}")
        client: Any = getattr(cache, "client", None) or getattr(cache, "_cache", None)
        self._redis: Any = client.get_client(write=True) if hasattr(client, "get_client") else None

    @property
    def listable(self) -> bool:
        """Whether the keys can be listed. A ``KEY_FUNCTION`` that hashes them prevents that."""
        return self._redis is not None and "\0" in self._cache.make_key("\0")

    def stored_keys(self) -> Iterator[str]:
        """Yield the Redis keys of all versions of the cache's entries."""
        if self.listable:
            glob = re.sub("[\0\1]", "*", escape_glob(self._cache.make_key("\0", "\1")))
            names = (name.decode(errors="replace") for name in self._redis.scan_iter(glob, 1000))
            yield from (name for name in names if not name.startswith(self._own_prefixes))

    def size(self, names: list[str]) -> int:
        """Return the bytes that some Redis keys use, as far as the server reports them."""
        pipeline = self._redis.pipeline(transaction=False)
        for name in names:
            pipeline.memory_usage(name)
        return sum(size for size in pipeline.execute(raise_on_error=False) if type(size) is int)

    def kind(self, key: str, version: Any) -> str:
        """Return the Redis type of an entry. An absent one counts as a string."""
        kind = (
            b"none" if self._redis is None else self._redis.type(self._cache.make_key(key, version))
        )
        return "string" if kind == b"none" else kind.decode()

    def fields(self, key: str, version: Any) -> dict[bytes, Any]:
        """Return the contents of a django-redis hash."""
        stored = self._redis.hgetall(self._cache.make_key(key, version))
        return {field: self._cache.client.decode(value) for field, value in stored.items()}

    def ttl(self, key: str, version: Any) -> Any:
        """Return an entry's remaining seconds or None. Outside Redis, assume its usual timeout."""
        if self._redis is None:
            return (
                settings.SESSION_COOKIE_AGE
                if sessions.is_session(key)
                else self._cache.default_timeout
            )
        ttl_ms = self._redis.pttl(self._cache.make_key(key, version))
        return None if ttl_ms == -1 else ttl_ms / 1000

    def clear(self) -> None:
        """Delete the entries. The Redis backends' own ``clear()`` would delete jobs and likes too."""
        if self._redis is None:
            self._cache.clear()
        elif not self.listable:
            raise NotImplementedError("the old cache hashes its keys, so clear() cannot find them")
        for name in self.stored_keys():
            self._redis.delete(name)
