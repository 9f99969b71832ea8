"""Routes calls to the transports of their nodes, for both the sync and the async cluster.

Calls whose keys span several slots are not detected here. The server rejects them before it applies
anything, which spares all other calls the cost of the check.
"""

import random
import re
import threading
from collections.abc import Callable, Iterable, Sequence
from copy import copy
from enum import Enum, auto
from functools import lru_cache, partial
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost._core.script import Call, Script
from fencepost.errors import FencepostError, Refused, ServerError
from fencepost.observe import Hook
from fencepost.wire.address import Address, Endpoint
from fencepost.wire.base import BaseServer
from fencepost.wire.cluster.slots import SLOTS, Range, Slots, slot_of, tag_of
from fencepost.wire.health import Health
from fencepost.wire.options import WireOptions
from fencepost.wire.resp import AskRedirect, Moved
from fencepost.wire.sharing import Peers
from fencepost.wire.transport import BaseTransport

_MAX_PRIMARIES: Final = 1024
_OWN_LINE: Final = re.compile(rb"^\S+ \S+ myself\S*(?: \S+){5}(.*)", re.MULTILINE)
_KEY_FIRST: Final = frozenset(
    """GET SET DEL UNLINK EXISTS MGET MSET INCR INCRBY DECR DECRBY EXPIRE PEXPIRE EXPIREAT PEXPIREAT
    TTL PTTL PERSIST TYPE DUMP APPEND STRLEN GETRANGE SETRANGE GETDEL GETEX SETNX SETEX PSETEX
    HGET HSET HDEL HMGET HGETALL HLEN HEXISTS HSCAN HKEYS HINCRBY HRANDFIELD HVALS HSETNX
    SADD SREM SISMEMBER SMEMBERS SCARD SSCAN ZADD ZREM ZSCORE ZRANGE ZCARD ZCOUNT ZINCRBY ZSCAN
    ZRANK LPUSH RPUSH LPOP RPOP LRANGE LLEN LINDEX LTRIM LREM BLPOP BRPOP
    XADD XLEN XRANGE XREVRANGE XTRIM XDEL XACK""".split()  # noqa: SIM905
)
_KEY_SECOND: Final = frozenset(("OBJECT", "MEMORY"))
_KEYLESS: Final = frozenset(
    ("PING", "TIME", "INFO", "CONFIG", "PUBLISH", "RANDOMKEY", "COMMAND", "ROLE", "ECHO", "CLUSTER")
)
_WHOLE_KEYSPACE: Final = frozenset(("KEYS", "DBSIZE", "FLUSHALL", "FLUSHDB"))


class Nodes[N: BaseServer]:
    """The transports to a cluster's nodes, and the owner of each slot.

    Args:
        slots: The cluster's slot map.
        factory: Creates the transport for an endpoint.
    """

    def __init__(self, slots: Slots, factory: Callable[[Endpoint], N]) -> None:
        self._slots = slots
        self._factory = factory
        self._lock = threading.RLock()  # A listener for Disconnected events may make a call.
        self._closed = False
        self.by_address: dict[Address, N] = {}
        self._fallback = self._create(slots)  # Serves slots whose owner is not known yet.
        self._apply_map()

    def for_key(self, key: Any) -> N:
        """Return the owner of ``key``, or a random node for None."""
        return self._owners[slot_of(key) if key is not None else random.randrange(SLOTS)]

    def follow_map(self) -> None:
        """Route by the latest slot map. A call without a key gets no redirect that would do so."""
        with self._lock:
            if self._ranges is not self._slots.ranges and not self._closed:
                self._apply_map()

    def next_for(self, call: Call[Any], previous: Endpoint, error: FencepostError | None) -> N:
        """Return the node to try after ``previous`` failed with ``error``."""
        with self._lock:
            if self._closed:
                return self._fallback  # It raises ClientClosed.
            self.follow_map()
            target: N | None = None
            if isinstance(error, Moved):
                target = self._node(self._slots.redirect_target(previous, error))
                if isinstance(error, AskRedirect):
                    return target  # For this call only, because the slot is still migrating.
                self._owners[error.slot] = target
        if error is not None:
            self.refresh_soon()
        return target or self.for_key(routing_key(call))

    def refresh_soon(self) -> None:
        """Reload the slot map in the background."""
        if not self._closed:
            self._slots.refresh_soon()

    def close(self) -> list[N]:
        """Stop creating transports, and return those that the caller must close."""
        with self._lock:
            self._closed = True
            return self.all()

    def forget(self) -> None:
        """Replace the lock in a forked child, and reset the transports."""
        self._lock = threading.RLock()
        for node in self.all():
            node.forget()

    def all(self) -> list[N]:
        """Return every transport."""
        return [self._fallback, *self.by_address.values()]

    def _create(self, endpoint: Endpoint) -> N:
        node = self._factory(endpoint)
        node.router = self
        return node

    def _node(self, address: Address) -> N:
        if address not in self.by_address:
            self.by_address[address] = self._create(address)
        return self.by_address[address]

    def _apply_map(self) -> None:
        """Adopt the current slot map. A removed node that is still busy waits for the next map."""
        self._ranges = ranges = self._slots.ranges
        owners = [self._fallback] * SLOTS
        for span in ranges:
            count = span.last + 1 - span.first
            owners[span.first : span.last + 1] = [self._node(span.primary)] * count
        self._owners = owners
        for address in self.by_address.keys() - {span.primary for span in ranges}:
            if self.by_address[address].disconnect_if_idle():
                del self.by_address[address]


class BaseCluster[N: BaseServer](BaseTransport):
    """Routes calls to the nodes that own their keys.

    Args:
        endpoint: The cluster's slot map.
        options: Timeouts and limits, which apply to each node.
        hook: Receives connection events.
        health: The client's record of outages. A transport without one always tries.
        peers: The pools with which a transport without ``health`` shares connections.
    """

    _node_type: Callable[..., N]

    def __init__(
        self,
        endpoint: Slots,
        options: WireOptions,
        hook: Hook,
        health: Health | None = None,
        peers: Peers | None = None,
    ) -> None:
        self.endpoint = endpoint
        create = partial(self._node_type, options=options, hook=hook, health=health, peers=peers)
        self.nodes = Nodes(endpoint, create)
        self._call_timeout = options.timeout
        self._clock_source = self.nodes.all()[0]

    def _server_of(self, call: Call[Any]) -> object:
        key = routing_key(call)
        return None if key is None or type(key) is Special else self.nodes.for_key(key)

    def known_server_ms(self) -> float | None:
        return next((node.known_server_ms() for node in self.nodes.all() if node.connected), None)

    def server_ms(self) -> float:
        """Estimate the clock of one connected node. The nodes' clocks are assumed to agree."""
        if not self._clock_source.connected:
            connected = (node for node in self.nodes.all() if node.connected)
            self._clock_source = next(connected, self._clock_source)
        return self._clock_source.server_ms()

    def forget(self) -> None:
        self.nodes.forget()


class Special(Enum):
    """Commands that cannot be routed by one of their arguments."""

    UNKNOWN = auto()  # Needs COMMAND GETKEYS, which costs a round trip.
    SCAN = auto()  # Visits every primary.


def routing_key(call: Call[Any]) -> Any:
    """Return the key that selects a call's node, None if any node will do, or a ``Special``.

    Raises:
        Refused: The command would silently cover only one node's keys.
    """
    if call.keys:
        return call.keys[0]
    if call.script is not None:
        return None
    args = call.args
    command = args[0] if isinstance(args[0], str) else bytes(args[0]).decode(errors="replace")
    name = command.upper()
    if name in _KEY_FIRST and len(args) > 1:
        return args[1]
    if name in _KEY_SECOND and len(args) > 2:
        return args[2]
    if name in _WHOLE_KEYSPACE:
        raise Refused(f"{name} would cover only one cluster node; use SCAN. Nothing was sent")
    if name == "SCAN" and len(args) > 1:
        return Special.SCAN
    return None if name in _KEYLESS else Special.UNKNOWN


def migration_safe[T](call: Call[T]) -> Call[T]:
    """Make a script call atomic even while its slot migrates key by key.

    A migrating node rejects a call if one of its keys is missing, but it aborts a running script
    that deletes a key and then uses it again. Declaring an extra key that never exists makes the
    node reject the call up front, until the migration has finished.
    """
    if call.script is None or not call.keys:
        return call
    tag = tag_of(call.keys[0]).decode(errors="surrogateescape")
    if "}" in tag:  # No hash tag can select the slot of such a user-supplied key.
        return call
    keys, script = (*call.keys, f"{{{tag}}}:never"), _ignoring_last_key(call.script)
    safe = _derived(call, call.args, call.parse, keys, script)
    return call.trail.follow(safe) if type(call) is commands.Scan else safe


def _derived[T](
    call: Call[Any],
    args: tuple[Any, ...],
    parse: Callable[[Any], T],
    keys: tuple[str, ...],
    script: Script[Any] | None = None,
) -> Call[T]:
    """Return a call that is sent in place of ``call``, under the same rules."""
    derived = Call(call.verb, args, parse, keys, script, call.resend, call.stamped, call.only)
    derived.fallback = call.fallback
    derived.within = call.within
    return derived


@lru_cache(1024)
def _ignoring_last_key(script: Script[Any]) -> Script[Any]:
    return script.with_text(f"KEYS[#KEYS] = nil\n{script.plain}")


async def routable[T](io: Port, slots: Slots, call: Call[T], kind: Special) -> Call[T]:
    """Give a command a routing key. For ``SCAN``, the slot map must have been loaded."""
    if kind is Special.SCAN:
        return _cluster_scan(slots, call)
    query = commands.read("COMMAND", "GETKEYS", *call.args)
    query.fallback = call.fallback
    try:
        keys = await io.run(query)
    except ServerError:  # The command has no keys, or is invalid and will fail by itself.
        keys = None
    key = keys[0] if keys else str(random.randrange(SLOTS))
    return _derived(call, call.args, call.parse, (key,))


def _cluster_scan[T](slots: Slots, call: Call[T]) -> Call[T]:
    """Make SCAN visit each primary in turn, by encoding the primary's index in the cursor."""
    node_cursor, index = divmod(int(call.args[1]), _MAX_PRIMARIES)
    ranges = slots.ranges
    tags = list(slots.primaries().values())
    index = min(index, len(tags) - 1)

    def parse(reply: Any) -> T:
        cursor, keys = int(reply[0]), reply[1]
        next_cursor = cursor * _MAX_PRIMARIES + index if cursor else (index + 1) % len(tags)
        return call.parse([b"%d" % next_cursor, keys])

    derived = _derived(call, ("SCAN", node_cursor, *call.args[2:]), parse, (tags[index],))
    if not isinstance(call, commands.Scan):
        return derived
    call.next_node = (index + 1) % len(tags)
    call.trail.note("slots", ranges)
    call.trail.migrations = partial(_migrations, slots, ranges)
    page = copy(call)
    page.args, page.parse, page.keys = derived.args, parse, derived.keys
    return page


async def _migrations(slots: Slots, ranges: tuple[Range, ...], io: Port) -> bytes | None:
    """Return the unfinished migrations, or None if a key may be on no primary of ``ranges``.

    Only a node itself reports the slots that it is migrating, so each one is asked.
    """
    tags = slots.primaries()
    ask = partial(Call, "nodes", ("CLUSTER", "NODES"), _OWN_LINE.findall, resend=True)
    try:
        lines = [b" ".join(own) for own in await io.all([ask((tag,)) for tag in tags.values()])]
    except ServerError:  # Without that command, only the maps can be compared.
        await io.call(slots.try_refresh)
        return b"" if slots.ranges == ranges else None
    moving = b"".join(line.partition(b"[")[2] for line in lines)
    found = [_slots_in(s.split(b"-") for s in line.partition(b"[")[0].split()) for line in lines]
    expected = [_slots_in((s.first, s.last) for s in ranges if s.primary == node) for node in tags]
    if found == expected and moving.count(b">") <= moving.count(b"<"):
        return moving
    await io.call(slots.try_refresh)
    return None


def _slots_in(spans: Iterable[Sequence[int | bytes]]) -> set[int]:
    return set().union(*(range(int(span[0]), int(span[-1]) + 1) for span in spans))
