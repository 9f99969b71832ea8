"""The ways to the nodes of a cluster, and which of them a call goes: written once for loops and threads."""

from __future__ import annotations

import random
import threading
from enum import Enum
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar

from fencepost._core import commands
from fencepost._core.script import Call, Script
from fencepost.errors import Refused
from fencepost.wire.cluster.slots import SLOTS, Slots, slot_of, tag_of
from fencepost.wire.resp import Asked, Moved

if TYPE_CHECKING:
    from collections.abc import Callable

    from fencepost.errors import FencepostError
    from fencepost.wire.address import Address
    from fencepost.wire.endpoint import Endpoint

T = TypeVar("T")
N = TypeVar("N", bound="Node")
_SCANNED: Final = 1024
"""More than there are primaries: the cursor of a scan counts them below this."""


# -- whose slot a call needs

_AT_ONE: Final = frozenset(
    (
        *(
            "GET",
            "SET",
            "DEL",
            "UNLINK",
            "EXISTS",
            "MGET",
            "MSET",
            "INCR",
            "INCRBY",
            "DECR",
            "DECRBY",
        ),
        *("EXPIRE", "PEXPIRE", "EXPIREAT", "PEXPIREAT", "TTL", "PTTL", "PERSIST", "TYPE", "DUMP"),
        *(
            "APPEND",
            "STRLEN",
            "GETRANGE",
            "SETRANGE",
            "GETDEL",
            "GETEX",
            "SETNX",
            "SETEX",
            "PSETEX",
        ),
        *(
            "HGET",
            "HSET",
            "HDEL",
            "HMGET",
            "HGETALL",
            "HLEN",
            "HEXISTS",
            "HSCAN",
            "HKEYS",
            "HINCRBY",
        ),
        *(
            "HRANDFIELD",
            "HVALS",
            "HSETNX",
            "SADD",
            "SREM",
            "SISMEMBER",
            "SMEMBERS",
            "SCARD",
            "SSCAN",
        ),
        *("ZADD", "ZREM", "ZSCORE", "ZRANGE", "ZCARD", "ZCOUNT", "ZINCRBY", "ZSCAN", "ZRANK"),
        *("LPUSH", "RPUSH", "LPOP", "RPOP", "LRANGE", "LLEN", "LINDEX", "LTRIM", "LREM"),
        *("XADD", "XLEN", "XRANGE", "XREVRANGE", "XTRIM", "XDEL", "XACK", "BLPOP", "BRPOP"),
    )
)
_AT_TWO: Final = frozenset(("OBJECT", "MEMORY"))
_ANYWHERE: Final = frozenset(
    ("PING", "TIME", "INFO", "CONFIG", "PUBLISH", "RANDOMKEY", "COMMAND", "ROLE", "ECHO", "CLUSTER")
)
_OF_ALL: Final = frozenset(("KEYS", "DBSIZE", "FLUSHALL", "FLUSHDB"))


class Odd(Enum):
    """Commands that go another way than to the node of a key."""

    UNKNOWN = "only a server can say which keys it has"
    SCAN = "goes over all nodes"


def key_of(call: Call[Any]) -> Any:
    """The key that says where a call goes; None where any node will do, or an ``Odd`` one.

    Raises:
        Refused: One node can't answer it for all.
    """
    if call.keys:
        return call.keys[0]
    if call.script is not None:
        return None
    args = call.args
    verb = args[0] if isinstance(args[0], str) else bytes(args[0]).decode(errors="replace")
    verb = verb.upper()
    if verb in _AT_ONE and len(args) > 1:
        return args[1]
    if verb in _AT_TWO and len(args) > 2:
        return args[2]
    if verb in _OF_ALL:
        raise Refused(
            f"{verb} would be answered by one node of the cluster, for its own keys alone; SCAN goes "
            "over all of them. Nothing was sent"
        )
    if verb == "SCAN" and len(args) > 1:
        return Odd.SCAN
    return None if verb in _ANYWHERE else Odd.UNKNOWN


class Node(Protocol):
    """The way to one."""

    def rest(self) -> bool:
        """Close the connections if nothing is under way on them; whether that was so. A call opens others."""


class Nodes(Generic[N]):
    """The nodes that one loop, or the threads, have ways to; and whose each slot is.

    Args:
        place: The map.
        make: Makes the way to a node, or to the place, which stands for all until the map is known.
    """

    def __init__(self, place: Slots, make: Callable[[Endpoint], N]) -> None:
        self.place = place
        self._make = make
        self._lock = threading.RLock()  # a listener that is told of a node's end may make a call
        self.known: dict[Address, N] = {}
        self.closed = False
        self._first = make(place)  # for whoever calls before the map is known
        self._ranges = place.ranges
        self.owners: list[N] = [self._first] * SLOTS
        self._read()

    def close(self) -> list[N]:
        """Make no more; returns those that are to be closed."""
        with self._lock:
            self.closed = True
            return self.all()

    def forget(self) -> list[N]:
        """In a forked child, where a thread of the parent may hold the lock for ever: all of them."""
        self._lock = threading.RLock()
        return self.all()

    def all(self) -> list[N]:
        """Each way that was made."""
        return [self._first, *self.known.values()]

    def _at(self, address: Address) -> N:
        """The way to a node."""
        node = self.known.get(address)
        if node is None:
            node = self.known[address] = self._make(address)
        return node

    def _read(self) -> None:
        """Follow the map, and let go of who has no slots any more; who is busy, at the next map."""
        self._ranges = ranges = self.place.ranges
        owners = [self._first] * SLOTS
        for some in ranges:
            owners[some.first : some.last + 1] = [self._at(some.primary)] * (
                some.last + 1 - some.first
            )
        self.owners[:] = owners
        for address in self.known.keys() - {some.primary for some in ranges}:
            if self.known[address].rest():
                del self.known[address]

    def next_for(self, call: Call[Any], asked: Endpoint, error: FencepostError | None) -> N:
        """Where a call goes now.

        Args:
            call: Which.
            asked: The node that was asked last.
            error: What came of it.
        """
        with self._lock:
            if self.closed:
                return self._first  # closed too: it says so
            if self._ranges is not self.place.ranges:
                self._read()
            there: N | None = None
            if isinstance(error, Moved):
                there = self._at(self.place.at(asked, error))
                if isinstance(error, Asked):
                    return there  # for this call alone: the slot is still on its way
                self.owners[error.slot] = there
        if error is not None:
            self.place.look_soon()
        return there or self.of(key_of(call))

    def of(self, key: Any) -> N:
        """Who has a key; anybody if there is none."""
        return self.owners[slot_of(key) if key is not None else random.randrange(SLOTS)]


def whole(call: Call[T]) -> Call[T]:
    """A script that runs whole or not at all, also while its slot moves key by key.

    In that time a node refuses calls of which it lacks a key; but one that it has begun it stops midway when
    the script empties a key and uses it again. So a key that never exists is declared beside the others:
    such a call is refused at once, and goes through when the slot has arrived.
    """
    if call.script is None or not call.keys:
        return call
    tag = tag_of(call.keys[0]).decode(errors="surrogateescape")
    if "}" in tag:  # a user's key that no tag can stand for
        return call
    keys, script = (*call.keys, f"{{{tag}}}:never"), _whole(call.script)
    return Call(
        call.verb, call.args, call.parse, keys, script, call.resend, call.stamped, call.only
    )


@lru_cache(1024)
def _whole(script: Script[Any]) -> Script[Any]:
    return script.with_text(f"KEYS[#KEYS] = nil\n{script.plain}")


def scanning(place: Slots, call: Call[T]) -> Call[T]:
    """SCAN over all nodes, one after the other: the cursor says which is the next."""
    own, number = divmod(int(call.args[1]), _SCANNED)
    tags = [*place.primaries().values()]
    number = min(number, len(tags) - 1)

    def parse(reply: Any) -> T:
        following = int(reply[0]) * _SCANNED + number
        if not int(reply[0]):
            following = number + 1 if number + 1 < len(tags) else 0
        return call.parse([b"%d" % following, reply[1]])

    words = ("SCAN", own, *call.args[2:])
    return Call(call.verb, words, parse, (tags[number],), None, call.resend)


def finding(call: Call[Any]) -> Call[Any]:
    """Asks a node which keys a command has."""
    return commands.read("COMMAND", "GETKEYS", *call.args)


def found(call: Call[T], keys: Any) -> Call[T]:
    """The command, with the key by which it finds its node; any will do if it has none."""
    key = keys[0] if keys else str(random.randrange(SLOTS))
    return Call(call.verb, call.args, call.parse, (key,), None, call.resend, False, call.only)
