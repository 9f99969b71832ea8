"""Move a live site from another cache backend.

Processes that still run the old settings see only the old cache. It therefore answers all reads until
``switch()`` has copied it and has set a flag, which every process checks on each call. Changes and locks
always go to both caches, the old one first.
"""

# ruff: noqa: SLF001
import builtins
import contextlib
import functools
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from operator import methodcaller
from typing import Any, Final
from urllib.parse import quote

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from redis.exceptions import RedisError, ResponseError

from fencepost._core.iterables import batches
from fencepost._core.keys import escape, escape_glob, incarnation_key
from fencepost._libraries.django import undocumented
from fencepost.errors import Refused
from fencepost.integrations.django.cache import protocol, sessions
from fencepost.integrations.django.cache.backend import FencepostCache
from fencepost.integrations.django.cache.base import Timeout, seconds
from fencepost.integrations.django.cache.extras import DualLock
from fencepost.integrations.django.cache.protocol import MISSING, Expiry
from fencepost.integrations.django.cache.serializer import member_forms
from fencepost.port import command, run_sync

_READS: Final = (
    "get_many", "has_key", "ttl", "pttl", "keys", "iter_keys", "scard", "smembers", "sismember",
    "smismember", "srandmember", "sscan", "sscan_iter", "sdiff", "sinter", "sunion", "hlen", "hkeys",
    "hexists", "zcard", "zcount", "zrange", "zrangebyscore", "zrank", "zrevrange", "zrevrangebyscore",
    "zscore",
)  # fmt: skip
_WRITES: Final = (
    "set_many", "touch", "delete", "delete_many", "delete_pattern", "expire", "pexpire", "expire_at",
    "pexpire_at", "persist", "sadd", "srem", "smove", "sdiffstore", "sinterstore", "sunionstore",
    "hset", "hdel", "zadd", "zincrby", "zrem", "zremrangebyscore",
)  # fmt: skip
_INFO_FIELD: Final = re.compile(rb"^(\w+):(\d+)", re.MULTILINE)
_OVERHEAD: Final = 100  # Bytes per entry for the signature and the longer key.
_COPY_ROUNDS: Final = 20
_USABLE_SHARE: Final = 0.9  # The rest of maxmemory is left for the site's own writes.

_DURABLE: Final = re.compile(r"\{[^:{}]+:(likes|jobs|cache):")
_WORD: Final = re.compile(r"[^\W_]+")
# A name such as example.com, the version with its separators, or another character.
_TOKEN: Final = re.compile(r"[^\W_]+(?:[_.@-][^\W_]+)*|[^\w\0]?\x01[^\w\0]?|.", re.DOTALL)


class TransitionCache(BaseCache):
    """A ``FencepostCache`` that works together with the alias in ``OPTIONS["OLD_CACHE"]``.

    Calls take extra round trips, and the old backend's timeouts apply in an outage.
    """

    def __init__(self, location: Any, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = dict(params.get("OPTIONS", {}))
        alias = self._alias = options.pop("OLD_CACHE", None)
        if alias not in settings.CACHES or "OLD_CACHE" in settings.CACHES[alias].get("OPTIONS", {}):
            raise ImproperlyConfigured(
                f"OLD_CACHE must be the alias of the previous backend, got {alias!r}; keep the "
                'previous entry of CACHES unchanged under another alias, such as "old", and put '
                '"OLD_CACHE": "old" in the OPTIONS of the TransitionCache entry'
            )
        if (version := settings.CACHES[alias].get("VERSION", 1)) != self.version:
            raise ImproperlyConfigured(
                f"VERSION must be {version!r} as in {alias!r}, or the copied entries would be misses"
            )
        self.new = FencepostCache(location, {**params, "OPTIONS": options})
        self.new._near = (
            None  # Django's own get_or_set() would store what its loader got from a copy.
        )
        self._flag = f"{self.new._prefix.removesuffix(':')}-switched:{alias}"

    @functools.cached_property
    def old(self) -> Any:
        """The previous backend."""
        return caches[self._alias]

    @property
    def client(self) -> Any:
        """Raw access to the old server, where the keys of raw commands are."""
        return getattr(self.old, "client", self.new.client)

    def get_master_client(self) -> Any:
        """Return a redis-py client. django-rq calls this if django-redis is not installed."""
        return self.client.get_client()

    def switched(self) -> bool:
        """Return whether the new cache answers reads."""
        with contextlib.suppress(RedisError):  # The old cache has every change, and may be up.
            return bool(run_sync(self.new._io.run(command("EXISTS", self._flag, resend=True))))
        return False

    def switch(self, *, check_memory: bool = True) -> tuple[int, list[str]]:
        """Copy the old cache and let the new one answer reads. Return the count and the skipped keys.

        Raises:
            Refused: The copy does not fit. A full server would evict sessions or reject all writes.
                A sorted set that changes too fast to be copied raises it too.
        """
        # A failure that is taken for a miss would lose entries.
        self.new._options = self.new._options._replace(ignore_exceptions=False)
        undocumented.stop_ignoring_exceptions(self.old)
        source, skipped = self.source, []
        copied: list[tuple[str, Any]] = []
        # Keys that exist only in the new cache were deleted by a process with the old settings.
        keys = {parse_key(self.new, name) for name in self._new_keys()}
        old_keys = {name: parse_key(self.old, name) for name in source.stored_keys()}
        missing = [name for name, key in old_keys.items() if key not in keys]
        free = self._free_memory() if check_memory else math.inf
        if free < math.inf:
            size = sum(map(source.size, batches(missing, 1000))) + _OVERHEAD * len(missing)
            if size > max(free, 0):
                raise _no_room(f"needs about {size / 2**20:.1f} MB", free)
        for key, version in filter(None, keys | {*old_keys.values()}):
            # A copy can be larger than its compressed original, and the site keeps writing.
            if free < math.inf and missing and (free := self._free_memory()) <= 0:
                for each in copied:
                    self.new.delete(*each)
                raise _no_room("grew larger than its original, and was removed", free)
            try:
                self._copy_any(key, version)
            except RedisError, _KeptChanging:
                raise
            except Exception:  # For example, the key is a lock, or its class no longer exists.
                skipped.append(key)
            else:
                copied.append((key, version))
        run_sync(self.new._io.run(command("SET", self._flag, 1, resend=True)))
        return len(copied), skipped

    def _new_keys(self) -> builtins.set[str]:
        return set(self.new._stored_keys(f"{self.new._prefix}*"))

    def _left_behind(self, *, has_tenants: bool) -> builtins.set[str]:
        """Return the Redis keys of other tenants that only the old cache has. No switch copies them."""
        source = self.source
        if not source.listable:
            return set()
        found = of_other_tenants(self.old, source.scan(), has_tenants=has_tenants)
        # The new cache may have a session under another prefix.
        present = {sessions.session_in(name) or name for name in self._new_keys()} if found else ()
        return {name for name in found if (sessions.session_in(name) or name) not in present}

    def _free_memory(self) -> float:
        """Return the bytes that the new cache may still use. In a cluster, one node stands for all."""
        try:
            fields = dict(_INFO_FIELD.findall(self.new._command(b"", "INFO", "memory")))
        except ResponseError:  # A managed server may forbid the command.
            return math.inf
        if not (limit := int(fields.get(b"maxmemory", 0))):
            return math.inf
        return (limit * _USABLE_SHARE - int(fields[b"used_memory"])) * self._primaries

    @functools.cached_property
    def _primaries(self) -> int:
        with contextlib.suppress(ResponseError):
            info = self.new._command(b"", "CLUSTER", "INFO")
            return int(dict(_INFO_FIELD.findall(info))[b"cluster_size"])
        return 1

    def switch_back(self) -> None:
        """Let the old cache answer reads again."""
        run_sync(self.new._io.run(command("DEL", self._flag, resend=True)))

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the key's value, or ``default``. Before the switch, this also fills the new cache."""
        if self.switched():
            return self.new.get(key, default, version)
        try:
            value = self.old.get(key, MISSING, version)
        except RedisError as error:
            return self.new._unread(key, default, error)
        with contextlib.suppress(RedisError):  # switch() repeats the copy.
            if self.new.has_key(key, version) != (value is not MISSING):
                self._copy(key, version)
        return default if value is MISSING else value

    def set(
        self,
        key: Any,
        value: Any,
        timeout: Timeout = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> bool:
        """Store a value in both caches, and return whether it was stored."""
        if sessions.is_placeholder(key, value) or (nx and xx):
            return self.new.set(key, value, timeout, version, nx=nx, xx=xx)
        if nx:
            return self.add(key, value, timeout, version)
        if not xx:
            self.old.set(key, value, self._seconds(timeout), version)
        elif not self.old.set(key, value, self._seconds(timeout), version, xx=True):
            return self.switched() and self.new.set(key, value, timeout, version, xx=True)
        return self.new.set(key, value, timeout, version)

    def add(
        self, key: Any, value: Any, timeout: Timeout = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Store a value unless the key has one. This excludes the users of either cache."""
        if not self.old.add(key, value, self._seconds(timeout), version):
            return False
        added = False
        try:
            added = self.new.set(key, value, timeout, version, nx=self.switched())
        finally:
            if not added:
                self.old.delete(key, version)
        return added

    def incr(self, key: Any, delta: Any = 1, version: int | None = None, **options: Any) -> Any:
        """Add to a number and return the sum. A missing key raises ``ValueError``."""
        if self.switched():
            with contextlib.suppress(ValueError):
                self.old.incr(key, delta, version, **options)
            return self.new.incr(key, delta, version, **options)
        total = self.old.incr(key, delta, version, **options)
        self._copy(key, version)
        return total

    def spop(self, key: Any, count: int | None = None, version: int | None = None) -> Any:
        """Remove and return a random member or, with ``count``, a set of them."""
        first, second = (self.new, self.old) if self.switched() else (self.old, self.new)
        members = first.spop(key, 1 if count is None else count, version) or set()
        if members:
            second.srem(key, *members, version=version)
        return next(iter(members), None) if count is None else members

    def _pop_sorted(
        self, name: str, /, key: Any, count: int | None = None, version: int | None = None
    ) -> Any:
        first, second = (self.new, self.old) if self.switched() else (self.old, self.new)
        if pairs := getattr(first, name)(key, 1 if count is None else count, version):
            second.zrem(key, *(member for member, _ in pairs), version=version)
        return next(iter(pairs), None) if count is None else pairs

    zpopmin = functools.partialmethod(_pop_sorted, "zpopmin")
    zpopmax = functools.partialmethod(_pop_sorted, "zpopmax")

    def clear(self) -> None:
        """Delete the entries of both caches, without flushing a database that they share."""
        self.source.clear()
        self.new.clear()

    def lock(self, *args: Any, **kwargs: Any) -> Any:
        """Return a lock that is held in both caches."""
        lock = self.new.lock(*args, **kwargs)
        return DualLock(self.old.lock(*args, **kwargs), lock) if hasattr(self.old, "lock") else lock

    @property
    def source(self) -> OldCache:
        """The keys and timeouts of the previous backend."""
        return OldCache(self.old, self.new._native.namespace)

    def _read(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        cache = self.old if hasattr(self.old, name) and not self.switched() else self.new
        return getattr(cache, name)(*args, **kwargs)

    def _write(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        args, kwargs = tuple(map(_reusable, args)), {k: _reusable(v) for k, v in kwargs.items()}
        results = [getattr(cache, name)(*args, **kwargs) for cache in (self.old, self.new)]
        return results[self.switched()]

    def _seconds(self, timeout: Timeout) -> float | None:
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if timeout is None else seconds(timeout)

    def _copy(self, key: Any, version: int | None) -> None:
        def read() -> tuple[Any, Expiry]:
            value = self.old.get(key, MISSING, version)
            return value, 0 if value is MISSING else self.new._expiry(self.source.ttl(key, version))

        name = self.new._key(key, version)
        self.new._run(None, protocol.mirror, name, read, self.new._compressor)

    def _copy_any(self, key: str, version: Any) -> None:
        kind, name = self.source.kind(key, version), self.new._key(key, version)
        if kind != "string" or self.new._command(b"", "TYPE", name) in (b"set", b"hash", b"zset"):
            self.new.delete(key, version)
        if kind == "string":
            self._copy(key, version)
            return
        if kind == "set":
            members = self.old.smembers(key, version=version)
            self.new.sadd(key, *members, version=version)
            removed = members - self.old.smembers(key, version=version)
            self.new.srem(key, *removed, version=version)
        elif kind == "zset":
            self._copy_sorted(key, version)
        elif kind == "hash":
            self.new.hset(key, mapping=self.source.fields(key, version), version=version)
        else:
            raise TypeError(f"a {kind} cannot be copied")
        self.new.expire(key, self.source.ttl(key, version), version)

    def _copy_sorted(self, key: str, version: Any) -> None:
        """Copy a sorted set once, and then repair the members that the site changed meanwhile."""
        name = self.new._key(key, version)
        read = methodcaller("zrange", key, 0, -1, withscores=True, version=version)

        def scores(cache: Any) -> dict[tuple[bytes, float], Any]:  # A member may be unhashable.
            return {(member_forms(member)[0], score): member for member, score in read(cache)}

        def repair(member: Any) -> bool:
            score = methodcaller("zscore", key, member, version=version)
            before, copied, current = map(score, (self.old, self.new, self.old))
            if before == copied == current:
                return False
            if current is None:
                self.new.zrem(key, member, version=version)
            else:
                self.new._count("ZADD", name, self.new._scored_members(name, [(member, current)]))
            return True

        for page in batches(read(self.old), 1000):
            self.new._count("ZADD", name, self.new._scored_members(name, page))
        for _ in range(_COPY_ROUNDS):
            old, new = scores(self.old), scores(self.new)
            members = old | new
            # A repair can race with a write too, so only a round without one ends the copy.
            if not sum(repair(members[each]) for each in old.keys() ^ new.keys()):
                return
        raise _KeptChanging(
            f"the sorted set {key!r} changed faster than it could be copied; if every process has "
            "the TransitionCache settings, run the command again at a quieter time. Otherwise "
            "finish that deployment first"
        )


class _KeptChanging(Refused):
    """The copy of a key never agreed with its original."""


def _no_room(problem: str, free: float) -> Refused:
    return Refused(
        f"the copy {problem}, but the new cache's server has only {max(free, 0) / 2**20:.1f} MB to "
        "spare; if its host has free memory, raise maxmemory. Otherwise use another server, or "
        "delete old entries that you can do without, which for a session signs its user out"
    )


def _reusable(argument: Any) -> Any:
    return list(argument) if isinstance(argument, Iterator) else argument


def _in_thread(name: str) -> Any:
    async def method(self: TransitionCache, /, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(getattr(self, name))(*args, **kwargs)

    return method


for _name in (*_READS, *_WRITES):
    _method = TransitionCache._read if _name in _READS else TransitionCache._write
    setattr(TransitionCache, _name, functools.partialmethod(_method, _name))
# BaseCache provides the other async methods.
for _name in ("set", "incr", "ttl", "delete_pattern"):
    setattr(TransitionCache, f"a{_name}", _in_thread(_name))


# -- The keys and timeouts of the old backend, whose database may hold fencepost's keys too.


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
        if self._redis is None:
            return "string"
        kind = self._redis.type(self._cache.make_key(key, version))
        return "string" if kind == b"none" else kind.decode()

    def fields(self, key: str, version: Any) -> dict[bytes, Any]:
        """Return the contents of a django-redis hash."""
        stored = self._redis.hgetall(self._cache.make_key(key, version))
        return {field: self._cache.client.decode(value) for field, value in stored.items()}

    def ttl(self, key: str, version: Any) -> Any:
        """Return an entry's remaining seconds or None. Outside Redis, assume its usual timeout."""
        if self._redis is None:
            if sessions.is_session(key):
                return settings.SESSION_COOKIE_AGE
            return self._cache.default_timeout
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
