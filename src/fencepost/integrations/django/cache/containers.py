"""The set and hash methods of django-redis."""

from __future__ import annotations

import fnmatch
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from fencepost.errors import Refused
from fencepost.integrations.django.cache import protocol, serializer
from fencepost.integrations.django.cache.base import CacheBase
from fencepost.integrations.django.cache.protocol import MISSING

_IN_PYTHON: Final[dict[str, Any]] = {
    "SDIFF": set.difference,
    "SINTER": set.intersection,
    "SUNION": set.union,
}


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
        """Yield the members whose text matches a glob pattern, reading ``count`` at a time."""
        name, cursor = self._key(key, version), 0
        while True:
            cursor, page = self._command((0, ()), "SSCAN", name, cursor, "COUNT", count or 500)
            for member in _members(page):
                if match is None or fnmatch.fnmatchcase(str(member), match):
                    yield member
            if int(cursor) == 0:
                return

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
        return self._count(
            "SDIFFSTORE", self._key(dest, version_dest), self._keys(keys, version_keys)
        )

    def sinterstore(self, dest: Any, *keys: Any, version: int | None = None) -> int:
        """Store the intersection of sets in ``dest``, and return its size."""
        return self._count("SINTERSTORE", self._key(dest, version), self._keys(keys, version))

    def sunionstore(self, destination: Any, *keys: Any, version: int | None = None) -> int:
        """Store the union of sets in ``destination``, and return its size."""
        return self._count(
            "SUNIONSTORE", self._key(destination, version), self._keys(keys, version)
        )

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
        return _members(
            self._command((), name, self._key(key, version), 1 if count is None else count)
        )

    def _combine(self, name: str, keys: tuple[Any, ...], version: int | None) -> set[Any]:
        try:
            return set(_members(self._command((), name, *self._keys(keys, version))))
        except Refused:  # In a cluster, the keys are in different slots.
            return set(_IN_PYTHON[name](*(self.smembers(key, version) for key in keys)))


def _members(stored: Iterable[bytes]) -> Iterator[Any]:
    members = (serializer.load_member(data, MISSING) for data in stored)
    return (member for member in members if member is not MISSING)
