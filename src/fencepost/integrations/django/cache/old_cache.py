"""The keys and timeouts of another cache backend, whose database may hold fencepost's keys too."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final
from urllib.parse import quote

from django.conf import settings

from fencepost._core.keys import escape, escape_glob, incarnation_key
from fencepost.integrations.django import undocumented
from fencepost.integrations.django.cache import sessions

_DURABLE: Final = re.compile(r"\{[^:{}]+:(likes|jobs|cache):")
_WORD: Final = re.compile(r"[^\W_]+")
# A name such as example.com, the version with its separators, or another character.
_TOKEN: Final = re.compile(r"[^\W_]+(?:[_.@-][^\W_]+)*|[^\w\0]?\x01[^\w\0]?|.", re.DOTALL)


def is_fenceposts(name: str, namespaces: Iterable[str]) -> bool:
    """Return whether a Redis key is in one of the namespaces, or holds likes, jobs or a native cache.

    Another backend's ``KEY_PREFIX`` may equal a namespace, so more than that name must match.
    """
    return bool(_DURABLE.match(name)) or any(
        name.startswith(_prefixes(each)) for each in namespaces
    )


@functools.cache
def _prefixes(namespace: str) -> tuple[str, ...]:
    django = f"{quote(namespace)}:django"
    return f"{{{escape(namespace)}:", incarnation_key(namespace), f"{django}:", f"{django}-"


def parse_key(cache: Any, stored: str) -> tuple[str, Any] | None:
    """Return the key and the version from which a cache made ``stored``, if it did."""
    pattern = re.escape(cache.make_key("\0", "\1")).replace("\0", "(?P<key>.*)")
    match = re.fullmatch(pattern.replace("\1", "(?P<version>[^:]*)"), stored, re.DOTALL)
    return (match["key"], match.groupdict().get("version")) if match else None


def of_other_tenants(cache: Any, names: Iterable[str], *, has_tenants: bool) -> set[str]:
    """Return the keys that differ from those that a cache makes now only in a tenant or a language.

    Args:
        cache: The backend.
        names: The Redis keys. They are not read if the cache's own keys have no part that can vary.
        has_tenants: Whether the key function reads the state of a request. A constant in its code
            may then be the default tenant.
    """
    code = None if has_tenants else getattr(cache.key_func, "__code__", None)
    constants = [each for each in code.co_consts if type(each) is str] if code else []
    fixed = _WORD.findall(" ".join([str(cache.key_prefix), *constants]))
    version = rf"(\d+|{re.escape(str(cache.version))})"
    template = cache.make_key("\0", "\1")
    if not has_tenants and {*_WORD.findall(template)} <= {*fixed}:
        return set()
    parts = []
    for piece in _TOKEN.findall(template):
        if words := _WORD.findall(piece):
            parts += [rf"(?<![^\W_]){word}(?![^\W_])" for word in words if word in fixed]
        elif piece != "\0":
            parts.append(re.escape(piece).replace("\1", version))
    # A tenant can add text anywhere. Atomic groups keep the search linear.
    pattern = re.compile("".join(f"(?>.*?{part})" for part in parts), re.DOTALL)
    return {name for name in names if pattern.match(name) and not parse_key(cache, name)}


class OldCache:
    """Wraps django-redis or ``RedisCache``. Another backend appears to have no keys.

    Args:
        cache: The backend.
        namespace: The prefix of fencepost's keys, which may be in the same database.
    """

    def __init__(self, cache: Any, namespace: str) -> None:
        self._cache = cache
        self._namespace = namespace
        client = undocumented.redis_client_factory(cache)
        self._redis: Any = client.get_client(write=True) if hasattr(client, "get_client") else None

    @property
    def listable(self) -> bool:
        """Whether the keys can be listed. A ``KEY_FUNCTION`` that hashes them prevents that."""
        return self._redis is not None and "\0" in self._cache.make_key("\0")

    def stored_keys(self) -> Iterator[str]:
        """Yield the Redis keys of all versions of the cache's entries."""
        if self.listable:
            glob = re.sub("[\0\1]", "*", escape_glob(self._cache.make_key("\0", "\1")))
            yield from self.scan(glob)

    def scan(self, glob: str = "*") -> Iterator[str]:
        """Yield the matching Redis keys that are not fencepost's."""
        names = (name.decode(errors="replace") for name in self._redis.scan_iter(glob, 1000))
        yield from (name for name in names if not is_fenceposts(name, [self._namespace]))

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
