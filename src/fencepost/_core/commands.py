"""The plain Redis commands that protocols use, each with a parser for its reply."""

import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import hiredis

from fencepost._core.script import Argument, Call


def _optional_string(reply: Any) -> str | None:
    return None if reply is None else reply.decode()


def _optional_strings(reply: Any) -> list[str | None]:
    return [None if item is None else item.decode() for item in reply]


def unchanged(reply: Any) -> Any:
    """Return a reply unchanged."""
    return reply


# The read commands pass positional arguments, which makes a Call about 30% cheaper to build.


def hmget(key: str, *fields: str) -> Call[list[str | None]]:
    """Read fields of a hash. A missing field is None."""
    return Call("hmget", ("HMGET", key, *fields), _optional_strings, (key,), None, True)


def get(key: str) -> Call[bytes | None]:
    """Read a key as bytes."""
    return Call("get", ("GET", key), unchanged, (key,), None, True)


def mget(keys: Sequence[str], only: str = "") -> Call[list[bytes | None]]:
    """Read keys at one instant. A key that is missing or is not a string gives None."""
    return Call("mget", ("MGET", *keys), unchanged, (keys[0],), None, True, False, only)


@dataclass
class ScanTrail:
    """What the transport finds out during one pass of SCAN.

    A cursor is valid only in the server process that returned it, and a key that moves to another
    cluster node can escape the pass.

    Attributes:
        is_broken: Whether a server or the slot map has changed between two pages.
        sent_to: The keys of the latest request and the process that got it. A process that has only
            redirected the request must not count, so the reader notes this after the reply.
        migrations: On a cluster, returns its unfinished migrations, or None if a slot has moved.
    """

    _first: dict[object, object] = field(default_factory=dict)
    is_broken: bool = False
    sent_to: tuple[object, object] = (None, None)
    migrations: Callable[[Any], Awaitable[bytes | None]] | None = None

    def note(self, subject: object, state: object) -> None:
        """Record the state of something that must not change during the pass."""
        self.is_broken |= self._first.setdefault(subject, state) != state

    def follow[T](self, call: Call[T]) -> Call[T]:
        """Return a copy of a command or a script call, as a page of this pass."""
        page = Scan.__new__(Scan)
        for name in Call.__slots__:
            setattr(page, name, getattr(call, name))
        page.trail = self
        return page


class Scan(Call[Any]):
    """One page of SCAN, or of ZSCAN if a ``zset`` is named. ``ScanTrail.follow`` makes other pages.

    Attributes:
        next_node: The cursor that skips the rest of this cluster node, or 0 if no node follows.
            The transport sets it when it routes the call.
        trail: Shared by the pages of one pass.
    """

    __slots__ = ("next_node", "trail")

    def __init__(
        self, cursor: int, pattern: str, count: int, trail: ScanTrail | None = None, zset: str = ""
    ) -> None:
        name, keys = ("ZSCAN", (zset,)) if zset else ("SCAN", ())
        args = (name, *keys, cursor, "MATCH", pattern, "COUNT", count)
        super().__init__(name.lower(), args, unchanged, keys, resend=True)
        self.next_node = 0
        self.trail = trail or ScanTrail()


class EncodedMget(Call[list[bytes | None]]):
    """An MGET of keys that are already encoded, which costs half as much for a page of likes.

    Args:
        parts: Together, these are the keys as RESP bulk strings.
        count: The number of keys.
        slot_key: A key of the same cluster slot.
        only: The identity of the server.
    """

    __slots__ = ("encoded",)

    def __init__(self, parts: Sequence[str], count: int, slot_key: str, only: str) -> None:
        self.encoded = f"*{count + 1}\r\n$4\r\nMGET\r\n{''.join(parts)}".encode()
        self.verb, self.parse, self.keys, self.only = "mget", unchanged, (slot_key,), only
        self.script, self.packed = None, b""
        self.resend, self.stamped, self.fallback = True, False, False
        self.within = math.inf

    @property
    def args(self) -> tuple[Any, ...]:  # type: ignore[override]
        reader = hiredis.Reader(encoding="utf-8")
        reader.feed(self.encoded)
        return tuple(reader.gets())


def get_text(key: str) -> Call[str | None]:
    """Read a key as a string."""
    return Call("get", ("GET", key), _optional_string, (key,), None, True)


def delete(key: str) -> Call[int]:
    """Delete a key. The call is resent if its reply is lost."""
    return Call("delete", ("DEL", key), unchanged, (key,), resend=True)


def hset(key: str, field: str, value: Argument) -> Call[int]:
    """Set a field of a hash. The call is resent if its reply is lost."""
    return Call("hset", ("HSET", key, field, value), unchanged, (key,), resend=True)


def parse_map(reply: Any) -> dict[bytes, Any]:
    """Parse a map, which RESP2 sends as a flat list."""
    return reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))


def _pairs(reply: Any) -> dict[str, str]:
    return {field.decode(): value.decode() for field, value in parse_map(reply).items()}


def hgetall(key: str) -> Call[dict[str, str]]:
    """Read all fields of a hash."""
    return Call("hgetall", ("HGETALL", key), _pairs, (key,), resend=True)


def _scores(reply: Any) -> dict[str, float]:
    # RESP3 nests the pairs, and RESP2 does not.
    scores = dict(reply) if reply and isinstance(reply[0], list) else parse_map(reply)
    return {member.decode(): float(score) for member, score in scores.items()}


def with_scores(command: str, *args: Argument) -> Call[dict[str, float]]:
    """Read a range of a sorted set, and return the score of each member in the range's order."""
    return Call(command.lower(), (command, *args, "WITHSCORES"), _scores, resend=True)


def _first_score(reply: Any) -> float | None:
    return next(iter(_scores(reply).values()), None)


def least_score(key: str) -> Call[float | None]:
    """Read the least score of a sorted set, which may be 0. An empty set gives None."""
    return Call("zrange", ("ZRANGE", key, 0, 0, "WITHSCORES"), _first_score, resend=True)


def parse_time_ms(reply: Any) -> float:
    """Parse the reply to TIME as a Unix time in milliseconds."""
    return int(reply[0]) * 1000 + int(reply[1]) / 1000


def time_ms() -> Call[float]:
    """Read the server's clock as a Unix time in milliseconds."""
    return Call("time", ("TIME",), parse_time_ms, resend=True)


def read(*args: Argument) -> Call[Any]:
    """Run a read-only command. The call is resent if its reply is lost."""
    return Call(str(args[0]).lower(), args, unchanged, resend=True)


def raw(*args: Argument) -> Call[Any]:
    """Run any command. The call is never resent."""
    return Call(str(args[0]).lower(), args, unchanged)
