"""The methods that django-redis adds for sorted sets."""

from collections.abc import Callable, Iterable, Mapping
from itertools import batched
from typing import Any, Final

from fencepost.errors import Refused
from fencepost.integrations.django.cache import serializer
from fencepost.integrations.django.cache.extras import ContainerMethods
from fencepost.integrations.django.cache.protocol import MISSING, read_script

type Bound = float | str
type Cast = Callable[[Any], Any]

_RENAME: Final = read_script("rename_member")


class SortedSetMethods(ContainerMethods):
    """Sorted sets. They have no timeout until ``expire`` or ``touch`` gives them one."""

    def zadd(
        self,
        key: Any,
        mapping: Mapping[Any, float],
        nx: bool = False,
        xx: bool = False,
        ch: bool = False,
        incr: bool = False,
        gt: bool = False,
        lt: bool = False,
        version: int | None = None,
    ) -> int | float | None:
        """Set the scores of members, and return how many were new. The flags are those of ``ZADD``."""
        if (nx and xx) or nx + gt + lt > 1 or (incr and len(mapping) != 1):
            raise Refused("zadd() cannot combine these flags, and incr needs exactly one member")
        name = self._key(key, version)
        given = {"NX": nx, "XX": xx, "CH": ch, "INCR": incr, "GT": gt, "LT": lt}
        flags = [flag for flag, is_set in given.items() if is_set]
        pairs = self._scored_members(name, mapping.items())
        if incr:
            return _score(self._command(None, "ZADD", name, *flags, *pairs))
        return self._count("ZADD", name, pairs and [*flags, *pairs])

    def zincrby(
        self, key: Any, amount: float, value: Any, version: int | None = None
    ) -> float | None:
        """Add to a member's score, and return the sum."""
        name = self._key(key, version)
        return _score(self._command(None, "ZINCRBY", name, amount, self._writable(name, value)))

    def zrem(self, key: Any, *values: Any, version: int | None = None) -> int:
        """Remove members from a sorted set, and return how many it had."""
        forms = [form for value in values for form in serializer.member_forms(value)]
        return self._count("ZREM", self._key(key, version), forms)

    def zremrangebyscore(self, key: Any, min: Bound, max: Bound, version: int | None = None) -> int:
        """Remove the members whose scores are in a range, and return their number."""
        return self._count("ZREMRANGEBYSCORE", self._key(key, version), [min, max])

    def zcard(self, key: Any, version: int | None = None) -> int:
        """Return the size of a sorted set."""
        return int(self._command(0, "ZCARD", self._key(key, version)))

    def zcount(self, key: Any, min: Bound, max: Bound, version: int | None = None) -> int:
        """Return the number of members whose scores are in a range."""
        return self._count("ZCOUNT", self._key(key, version), [min, max])

    def zscore(self, key: Any, value: Any, version: int | None = None) -> float | None:
        """Return a member's score, or None if it is missing."""
        return _score(self._look_up("ZSCORE", key, value, version))

    def zrank(
        self, key: Any, value: Any, withscore: bool = False, version: int | None = None
    ) -> Any:
        """Return a member's position from the lowest score, or None. ``withscore`` needs Redis 7.2."""
        reply = self._look_up("ZRANK", key, value, version, *["WITHSCORE"] * withscore)
        return [reply[0], float(reply[1])] if isinstance(reply, list) else reply

    def zpopmin(self, key: Any, count: int | None = None, version: int | None = None) -> Any:
        """Remove and return the lowest member with its score or, with ``count``, a list of them."""
        return self._pop("ZPOPMIN", key, count, version)

    def zpopmax(self, key: Any, count: int | None = None, version: int | None = None) -> Any:
        """Remove and return the highest member with its score or, with ``count``, a list of them."""
        return self._pop("ZPOPMAX", key, count, version)

    def zrange(
        self,
        key: Any,
        start: int,
        end: int,
        desc: bool = False,
        withscores: bool = False,
        score_cast_func: Cast = float,
        version: int | None = None,
    ) -> list[Any]:
        """Return the members from position ``start`` up to and including ``end``."""
        args = [start, end, *["REV"] * desc]
        return self._range(key, version, args, withscores, score_cast_func)

    def zrevrange(
        self,
        key: Any,
        start: int,
        end: int,
        withscores: bool = False,
        score_cast_func: Cast = float,
        version: int | None = None,
    ) -> list[Any]:
        """Return the members in a range of positions, counted from the highest score."""
        return self.zrange(key, start, end, True, withscores, score_cast_func, version)

    def zrangebyscore(
        self,
        key: Any,
        min: Bound,
        max: Bound,
        start: int | None = None,
        num: int | None = None,
        withscores: bool = False,
        score_cast_func: Cast = float,
        version: int | None = None,
    ) -> list[Any]:
        """Return the members whose scores are in a range. ``start`` and ``num`` select a page."""
        args = [min, max, "BYSCORE", *_limit(start, num)]
        return self._range(key, version, args, withscores, score_cast_func)

    def zrevrangebyscore(
        self,
        key: Any,
        max: Bound,
        min: Bound,
        start: int | None = None,
        num: int | None = None,
        withscores: bool = False,
        score_cast_func: Cast = float,
        version: int | None = None,
    ) -> list[Any]:
        """Return the members whose scores are in a range, highest first."""
        args = [max, min, "BYSCORE", "REV", *_limit(start, num)]
        return self._range(key, version, args, withscores, score_cast_func)

    def _scored_members(self, name: str, pairs: Iterable[tuple[Any, float]]) -> list[Any]:
        return [part for member, score in pairs for part in (score, self._writable(name, member))]

    def _writable(self, name: str, member: Any) -> bytes:
        """Return a member's bytes. One that a fallback key has signed keeps its score."""
        current, *old = serializer.member_forms(member)
        if old:
            self._run(None, lambda io: io.run(_RENAME((name,), (current, *old))))
        return current

    def _look_up(self, name: str, key: Any, member: Any, version: int | None, *flags: str) -> Any:
        forms = serializer.member_forms(member)
        replies = (self._command(None, name, self._key(key, version), f, *flags) for f in forms)
        return next((reply for reply in replies if reply is not None), None)

    def _pop(self, name: str, key: Any, count: int | None, version: int | None) -> Any:
        reply = self._command((), name, self._key(key, version), 1 if count is None else count)
        found = _scored(reply, float)
        return next(iter(found), None) if count is None else found

    def _range(
        self, key: Any, version: int | None, args: list[Any], withscores: bool, cast: Cast
    ) -> list[Any]:
        reply = self._command((), "ZRANGE", self._key(key, version), *args, "WITHSCORES")
        pairs = _scored(reply, cast if withscores else float)
        return pairs if withscores else [member for member, _ in pairs]


def _limit(start: int | None, num: int | None) -> list[Any]:
    if (start is None) != (num is None):
        raise Refused(f"start and num must be given together, got {start} and {num}")
    return [] if start is None else ["LIMIT", start, num]


def _score(reply: bytes | float | None) -> float | None:
    return None if reply is None else float(reply)


def _scored(reply: Any, cast: Cast) -> list[tuple[Any, Any]]:
    """Return the readable members with their scores. RESP3 nests the pairs, and RESP2 does not."""
    pairs = reply if reply and isinstance(reply[0], list) else batched(reply, 2, strict=True)
    found = ((serializer.load_member(data, MISSING), cast(score)) for data, score in pairs)
    return [pair for pair in found if pair[0] is not MISSING]
