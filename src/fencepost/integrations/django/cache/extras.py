"""The methods that django-redis adds for expiry, key patterns, locks, raw access, sets and hashes."""

import contextlib
import fnmatch
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, Self

from django.conf import settings
from django.utils.module_loading import import_string

from fencepost import _lazy
from fencepost._core.outage import ScanCursor
from fencepost._transactions import django as atomic
from fencepost.errors import FencepostError, LockTimeout, Refused
from fencepost.integrations.django.cache import missed, protocol, serializer
from fencepost.integrations.django.cache.base import SERVER_FAILURES, CacheBase, Timeout, seconds
from fencepost.integrations.django.cache.missed import Effect
from fencepost.integrations.django.cache.protocol import MISSING
from fencepost.lock import Lease, Lock
from fencepost.lock.lease.scope import statement_scope, tracked_exit
from fencepost.port import Port, command, run_sync
lazy from fencepost.integrations.django.cache.raw import RawAccess

_IN_PYTHON: Final[dict[str, Any]] = {
    "SDIFF": set.difference,
    "SINTER": set.intersection,
    "SUNION": set.union,
}


class ExtraMethods(CacheBase):
    """The additions of django-redis, other than sets and hashes."""

    @property
    def client(self) -> RawAccess:
        """An object whose ``get_client()`` returns a redis-py client."""
        raw = _lazy.load("fencepost.integrations.django.cache.raw")
        access: RawAccess = raw.RawAccess(self._guard, self._options.raw)
        return access

    def get_master_client(self) -> Any:
        """Return a redis-py client. django-rq calls this if django-redis is not installed."""
        return self.client.get_client()

    def expire(self, key: Any, timeout: Timeout, version: int | None = None) -> bool:
        """Give a value a new timeout in seconds, and return whether it exists."""
        return bool(self.touch(key, timeout, version))

    def pexpire(self, key: Any, timeout: Timeout, version: int | None = None) -> bool:
        """Give a value a new timeout in milliseconds, and return whether it exists."""
        timeout = timeout / 1000 if isinstance(timeout, int | float) else timeout
        return self.expire(key, timeout, version)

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
        """Yield the keys that match a Redis glob pattern, scanning ``itersize`` at a time.

        A key can be yielded twice, because the scan starts again after a restart or a resharding.
        """
        before, _, after = self.make_key("\0", version).partition("\0")
        reverse = self._reverse_key or (lambda key: key.removeprefix(before).removesuffix(after))
        reverse = import_string(reverse) if isinstance(reverse, str) else reverse
        return map(reverse, self._stored_keys(self._pattern(search, version, None), itersize))

    def _stored_keys(self, glob: str, size: int | None = None) -> Iterator[str]:
        cursor = ScanCursor()
        while cursor.has_more:
            names = self._run(None, protocol.list_keys, cursor, glob, _page_size(size))
            if names is None:
                return
            yield from (name.removeprefix(self._prefix) for name in names)

    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """Return the seconds until a value expires, None if it never does, or 0 if it is missing."""
        return self._run(0, protocol.time_to_live, self._key(key, version))

    async def attl(self, key: Any, version: int | None = None) -> int | None:
        """Return the seconds until a value expires, None if it never does, or 0 if it is missing."""
        return await self._arun(0, protocol.time_to_live, await self._akey(key, version))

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
        return self._delete_matching(self._pattern(pattern, version, prefix), _page_size(itersize))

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
        glob = await self._with_tenant(self._pattern, pattern, version, prefix)
        return await self._adelete_matching(glob, _page_size(itersize))

    def _delete_matching(self, glob: str, size: int | None = None) -> int:
        self._revoke_later(self._io, globs={glob: size})
        return self._run(0, protocol.delete_matching, glob, size, effect=Effect(pattern=glob))

    async def _adelete_matching(self, glob: str, size: int | None = None) -> int:
        self._revoke_later(self._aio, globs={glob: size})
        effect = Effect(pattern=glob)
        return await self._arun(0, protocol.delete_matching, glob, size, effect=effect)

    def _revoke_later(
        self, io: Port, *, names: Iterable[str] = (), globs: Mapping[str, int | None] | None = None
    ) -> None:
        """Until the caller's transaction ends, other requests can still load the old rows."""
        for transaction in atomic.of_context(io):
            by_server = transaction.attached(_deleted_by_server)
            if self._io not in by_server:  # One call revokes all the names.
                by_server[self._io] = _Deleted({}, {}, io.token())
                transaction.after_end(partial(self._revoke_loads, by_server[self._io]))
            by_server[self._io].names.update(dict.fromkeys(names))
            by_server[self._io].globs.update(globs or {})

    def _owners(self, io: Port) -> str:
        """Return the tokens of the caller's transactions, whose ends leave what it sets."""
        by_server = (each.attached(_deleted_by_server) for each in atomic.of_context(io))
        return " ".join(deleted.token for each in by_server for deleted in each.values())

    def _revoke_loads(self, deleted: _Deleted) -> None:
        if names := [*deleted.names]:
            self._revoke(Effect(deleted=names), protocol.delete, names, deleted.token)
        for glob, size in deleted.globs.items():
            self._revoke(Effect(pattern=glob), protocol.delete_matching, glob, size, True)

    def _revoke(self, effect: Effect, operation: Callable[..., Any], *args: Any) -> None:
        try:
            with self._deferring(effect):
                self._run(0, operation, *args, effect=effect)
        except SERVER_FAILURES as error:  # The transaction has ended, so it must not fail.
            missed.record(self._guard, effect, error)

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
            timeout: How long the lock outlives a holder that died or discarded it. With None, a
                discarded lock is held until its thread ends, and outlives its holder by 10 s.
            sleep: Ignored, because waiters are notified.
            blocking: Whether to wait for the lock.
            blocking_timeout: How long to wait. None waits without a limit.
            thread_local: If false, another thread may release the lock.

        Examples:
            >>> from django.core.cache import cache
            >>> with cache.lock("rebuild-feeds", timeout=30):
            ...     cache.lock("rebuild-feeds").locked()
            True
        """
        name = f"django:{self.make_key(key, version)}"
        ttl = min(max(seconds(timeout or 10), 0.1), 86_400)  # A lease must be in this range.
        lock = self._native.lock(name, ttl=ttl)
        lock._client = self._guard.wrap(self._native)  # noqa: SLF001
        return CacheLock(lock, blocking, blocking_timeout, thread_local, timeout)


class _Deleted(NamedTuple):
    """The keys that a transaction has deleted, and its patterns with the page size of their scans."""

    names: dict[str, None]
    globs: dict[str, int | None]
    token: str


def _deleted_by_server(_transaction: object) -> dict[Port, _Deleted]:
    return {}


def _page_size(itersize: int | None) -> int | None:
    return itersize or getattr(settings, "DJANGO_REDIS_SCAN_ITERSIZE", None)


class ContainerMethods(CacheBase):
    """Sets and hashes. They have no timeout until ``expire`` or ``touch`` gives them one."""

    def sadd(self, key: Any, *values: Any, version: int | None = None) -> int:
        """Add members to a set, and return how many were new."""
        name, forms = self._key(key, version), [serializer.member_forms(value) for value in values]
        added = self._count("SADD", name, [current for current, *_ in forms])
        return max(added - self._count("SREM", name, [f for _, *old in forms for f in old]), 0)

    def srem(self, key: Any, *members: Any, version: int | None = None) -> int:
        """Remove members from a set, and return how many it had."""
        forms = [form for member in members for form in serializer.member_forms(member)]
        return self._count("SREM", self._key(key, version), forms)

    def scard(self, key: Any, version: int | None = None) -> int:
        """Return the size of a set."""
        return int(self._command(0, "SCARD", self._key(key, version)))

    def smembers(self, key: Any, version: int | None = None) -> set[Any]:
        """Return the members of a set."""
        return set(_members(self._command((), "SMEMBERS", self._key(key, version))))

    def sismember(self, key: Any, member: Any, version: int | None = None) -> bool:
        """Return whether a set contains a member."""
        return self.smismember(key, member, version=version)[0]

    def smismember(self, key: Any, *members: Any, version: int | None = None) -> list[bool]:
        """Return for each member whether a set contains it."""
        forms = [serializer.member_forms(member) for member in members]
        flat = [form for group in forms for form in group]
        replies = self._command((), "SMISMEMBER", self._key(key, version), *flat) if flat else ()
        present = {form for form, reply in zip(flat, replies, strict=False) if reply}
        return [not present.isdisjoint(group) for group in forms]

    def smove(self, source: Any, destination: Any, member: Any, version: int | None = None) -> bool:
        """Move a member to another set, and return whether the source had it."""
        names = self._key(source, version), self._key(destination, version)
        return any(self._command(0, "SMOVE", *names, f) for f in serializer.member_forms(member))

    def spop(self, key: Any, count: int | None = None, version: int | None = None) -> Any:
        """Remove and return a random member or, with ``count``, a set of them."""
        found = self._pick("SPOP", key, count, version)
        return next(found, None) if count is None else set(found)

    def srandmember(self, key: Any, count: int | None = None, version: int | None = None) -> Any:
        """Return a random member or, with ``count``, a list of them."""
        found = self._pick("SRANDMEMBER", key, count, version)
        return next(found, None) if count is None else list(found)

    def sscan(
        self,
        key: Any,
        match: str | None = None,
        count: int | None = None,
        version: int | None = None,
    ) -> set[Any]:
        """Return the members whose text matches a glob pattern."""
        return set(self.sscan_iter(key, match, count, version))

    def sscan_iter(
        self,
        key: Any,
        match: str | None = None,
        count: int | None = None,
        version: int | None = None,
    ) -> Iterator[Any]:
        """Yield the members whose text matches a glob pattern, reading ``count`` at a time.

        A member can be yielded twice, because the scan starts again after a restart or a failover.
        """
        name = self._key(key, version)
        cursor = ScanCursor()
        while cursor.has_more:
            call = command("SSCAN", name, cursor.position, "COUNT", count or 500, resend=True)
            if (page := self._run(None, cursor.read, call)) is None:
                return
            for member in _members(page):
                if match is None or fnmatch.fnmatchcase(str(member), match):
                    yield member

    def sdiff(self, *keys: Any, version: int | None = None) -> set[Any]:
        """Return the members of the first set that are in none of the others."""
        return self._combine("SDIFF", keys, version)

    def sinter(self, *keys: Any, version: int | None = None) -> set[Any]:
        """Return the intersection of sets."""
        return self._combine("SINTER", keys, version)

    def sunion(self, *keys: Any, version: int | None = None) -> set[Any]:
        """Return the union of sets."""
        return self._combine("SUNION", keys, version)

    def sdiffstore(
        self,
        dest: Any,
        *keys: Any,
        version_dest: int | None = None,
        version_keys: int | None = None,
    ) -> int:
        """Store the difference of sets in ``dest``, and return its size."""
        name = self._key(dest, version_dest)
        return self._count("SDIFFSTORE", name, self._keys(keys, version_keys))

    def sinterstore(self, dest: Any, *keys: Any, version: int | None = None) -> int:
        """Store the intersection of sets in ``dest``, and return its size."""
        return self._count("SINTERSTORE", self._key(dest, version), self._keys(keys, version))

    def sunionstore(self, destination: Any, *keys: Any, version: int | None = None) -> int:
        """Store the union of sets in ``destination``, and return its size."""
        name = self._key(destination, version)
        return self._count("SUNIONSTORE", name, self._keys(keys, version))

    def hset(
        self,
        key: Any,
        field: Any = None,
        value: Any = None,
        mapping: Mapping[Any, Any] | None = None,
        version: int | None = None,
    ) -> int:
        """Set one field or a mapping of fields, and return how many were new."""
        name = self._key(key, version)
        fields = {**({} if field is None else {field: value}), **(mapping or {})}
        pairs = [(field, serializer.dumps(name, value)) for field, value in fields.items()]
        return self._count("HSET", name, [part for pair in pairs for part in pair])

    def hdel(self, key: Any, field: Any, version: int | None = None) -> int:
        """Delete a field, and return 1 if it existed."""
        return self._count("HDEL", self._key(key, version), [field])

    def hlen(self, key: Any, version: int | None = None) -> int:
        """Return the number of fields of a hash."""
        return int(self._command(0, "HLEN", self._key(key, version)))

    def hkeys(self, key: Any, version: int | None = None) -> list[str]:
        """Return the field names of a hash."""
        return [field.decode() for field in self._command((), "HKEYS", self._key(key, version))]

    def hexists(self, key: Any, field: Any, version: int | None = None) -> bool:
        """Return whether a hash has a field."""
        return bool(self._command(0, "HEXISTS", self._key(key, version), field))

    def _command(self, fallback: Any, name: str, *args: Any) -> Any:
        return self._run(fallback, protocol.send, name, *args)

    def _count(self, name: str, key: str, args: list[Any]) -> int:
        return int(self._command(0, name, key, *args)) if args else 0

    def _pick(self, name: str, key: Any, count: int | None, version: int | None) -> Iterator[Any]:
        reply = self._command((), name, self._key(key, version), 1 if count is None else count)
        return _members(reply)

    def _combine(self, name: str, keys: tuple[Any, ...], version: int | None) -> set[Any]:
        try:
            return set(_members(self._command((), name, *self._keys(keys, version))))
        except Refused:  # In a cluster, the keys are in different slots.
            return set(_IN_PYTHON[name](*(self.smembers(key, version) for key in keys)))


def _members(stored: Iterable[bytes]) -> Iterator[Any]:
    members = (serializer.load_member(data, MISSING) for data in stored)
    return (member for member in members if member is not MISSING)


# -- A fencepost lock behind the interface and the exceptions that users of django-redis know.


def _redis_errors() -> Any:
    return _lazy.load("redis").exceptions


class CacheLock:
    """The result of ``cache.lock()``. Use it in a ``with`` block, or acquire and release it.

    Attributes:
        name: The lock's key, with the cache's prefix and version.
        timeout: The ``timeout`` that was passed to ``cache.lock()``.
    """

    def __init__(
        self, lock: Lock, blocking: bool, wait: Timeout, thread_local: bool, timeout: Timeout
    ) -> None:
        self.name = lock.name.removeprefix("django:")
        self.timeout = timeout
        self._lock = lock
        self._blocking = blocking
        self._wait = math.inf if wait is None else wait
        self._holder = threading.local() if thread_local else SimpleNamespace()

    @property
    def lease(self) -> Lease:
        """The current lease, whose ``fence`` is the fencing token. Without one, raises ``LockError``."""
        lease: Lease | None = getattr(self._holder, "lease", None)
        if lease is None:
            raise _redis_errors().LockError(f"lock {self._lock.name!r} has not been acquired")
        return lease

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: Timeout = None,
    ) -> bool:
        """Return whether the lock was acquired. The arguments override those of ``cache.lock()``."""
        blocking = self._blocking if blocking is None else blocking
        wait = self._wait if blocking_timeout is None else blocking_timeout
        try:
            # A request may wait for the holder, but never for the server. Its thread outlives it,
            # so a discarded lock must still expire after its timeout, if it has one.
            attempt = self._lock._acquire(  # noqa: SLF001
                wait=wait if blocking else 0, retry_errors=False, retain=not self.timeout
            )
            self._holder.lease = run_sync(attempt)
        except LockTimeout as error:
            if blocking and wait == math.inf:  # Such a caller does not look at the result.
                raise _redis_errors().LockError(str(error)) from error
            return False
        return True

    def release(self) -> None:
        """Release the lock, or raise ``LockNotOwnedError`` if it was lost."""
        lease, self._holder.lease = self.lease, None
        if not lease.release():
            raise _redis_errors().LockNotOwnedError(
                f"lock {self._lock.name!r} was lost before its release"
            )

    def locked(self) -> bool:
        """Return whether any process holds the lock."""
        return self._lock.locked_by() is not None

    def owned(self) -> bool:
        """Ask the server whether the caller holds the lock. In an outage, the last renewal decides.

        This waits for a stalled server, like any cache call. ``lock.lease.check()`` does no I/O.
        """
        lease: Lease | None = getattr(self._holder, "lease", None)
        return lease is not None and self._is_held(lease)

    def _is_held(self, lease: Lease) -> bool:
        if lease.remaining():
            with contextlib.suppress(FencepostError):
                holder = self._lock.locked_by()
                if holder is None or holder.fence != lease.fence:
                    lease._lose("it was force-released, or the server lost it")  # noqa: SLF001
        return lease.remaining() > 0

    def reacquire(self) -> bool:
        """Return True, or raise ``LockNotOwnedError`` if the lock was lost. Renewal is automatic."""
        if not self._is_held(self.lease):
            raise _redis_errors().LockNotOwnedError(f"lock {self._lock.name!r} was lost")
        return True

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Check that the lock is still held. The arguments are ignored, as renewal is automatic."""
        return self.reacquire()

    def __enter__(self) -> Self:
        scope = statement_scope(self)
        if not self.acquire():
            raise _redis_errors().LockError(f"lock {self._lock.name!r} was not free in time")
        self.lease._bind(scope)  # noqa: SLF001
        return self

    @tracked_exit
    def __exit__(self, *exc: object) -> None:
        self.release()


class DualLock:
    """The lock of a ``TransitionCache``. It acquires the old backend's lock first."""

    def __init__(self, old: Any, new: CacheLock) -> None:
        self._old, self._new = old, new
        self.name = new.name
        self.timeout = new.timeout

    @property
    def lease(self) -> Lease:
        """The lease of the new lock."""
        return self._new.lease

    def acquire(self, *args: Any, **kwargs: Any) -> bool:
        """Acquire both locks and return True, or acquire neither."""
        acquired = False
        if self._old.acquire(*args, **kwargs):
            try:
                if self._new.acquire(*args, **kwargs):
                    try:
                        acquired = self._old.owned()  # It may have expired during the second wait.
                    finally:
                        if not acquired:
                            self._new.release()
            finally:
                if not acquired:
                    with contextlib.suppress(_redis_errors().RedisError):
                        self._old.release()
        return acquired

    def release(self) -> None:
        """Release both locks, and raise ``LockNotOwnedError`` if one was lost."""
        try:
            self._new.release()
        finally:
            self._old.release()

    def locked(self) -> bool:
        """Return whether any process holds either lock."""
        return bool(self._old.locked() or self._new.locked())

    def owned(self) -> bool:
        """Return whether the caller holds both locks."""
        return bool(self._old.owned() and self._new.owned())

    def reacquire(self) -> bool:
        """Restart the old lock's timeout."""
        return bool(self._old.reacquire() and self._new.reacquire())

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Extend the old lock's timeout."""
        return bool(self._old.extend(additional_time, replace_ttl) and self._new.reacquire())

    def __enter__(self) -> Self:
        if not self.acquire():
            raise _redis_errors().LockError(f"lock {self._old.name!r} was not free in time")
        return self

    def __exit__(self, *exc: object) -> None:
        self.release()
