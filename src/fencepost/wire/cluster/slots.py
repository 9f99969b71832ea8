"""Which node of a cluster has which keys: one map for all loops and threads of a client.

A key's slot is the CRC16 of its hash tag. The map is a guess: a node that is asked for a slot it does not
have names the one that has it (MOVED) and applies nothing, so a wrong guess costs a round trip and never a
wrong answer. Whoever is sent on, or finds nobody, has the map read anew in the background.

See the cluster specification: https://valkey.io/topics/cluster-spec/
"""

from __future__ import annotations

import contextlib
import random
import threading
from binascii import crc_hqx
from bisect import bisect_right
from dataclasses import dataclass, replace
from functools import cache
from itertools import count
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from fencepost.errors import Denied, FencepostError, Refused, Unavailable
from fencepost.wire.address import Address, hosts_of, parse_url
from fencepost.wire.resp import Moved, pack
from fencepost.wire.sync.connection import open_connection

if TYPE_CHECKING:
    from collections.abc import Iterable

    from fencepost.wire.endpoint import Endpoint

SLOTS: Final = 16384
_PORT: Final = 6379
_PATIENCE: Final = 1.0
"""Seconds that a node may take to tell the slots, before another one is asked."""
_EVERY: Final = 0.05
"""Seconds between two looks, at least."""
_ASK: Final[bytes] = pack(("CLUSTER", "SLOTS"))  # type: ignore[arg-type]  # its stub says one word


def tag_of(key: str | bytes | float) -> bytes:
    """What counts of a key: what stands in its first pair of braces, if there is anything; else all."""
    text = key if isinstance(key, bytes) else str(key).encode()
    start = text.find(b"{")
    if start >= 0:
        end = text.find(b"}", start)
        if end > start + 1:
            return text[start + 1 : end]
    return text


def slot_of(key: str | bytes | float) -> int:
    """The slot of a key."""
    return crc_hqx(tag_of(key), 0) & (SLOTS - 1)


@cache
def tag_within(first: int, last: int) -> str:
    """A hash tag whose slot is one of these."""
    return next(tag for tag in map(str, count()) if first <= slot_of(tag) <= last)


@dataclass(frozen=True, slots=True)
class Range:
    """Slots in a row that one primary has."""

    first: int
    last: int
    primary: Address
    replicas: tuple[Address, ...] = ()


class Slots:
    """The place of a cluster.

    Args:
        seeds: Nodes to ask first; any of them, replicas too. What else their addresses hold
            (credentials, TLS) counts for all nodes.
    """

    def __init__(self, seeds: tuple[Address, ...]) -> None:
        self.seeds = seeds
        self.ranges: tuple[Range, ...] = ()
        """In the order of the slots; replaced as a whole."""
        self._looking: threading.Thread | None = None
        self._looked = 0.0

    @property
    def primary(self) -> Address:
        """What is known of any primary but its host and port: credentials, TLS."""
        return self.seeds[0]

    @property
    def runs(self) -> bool:
        """Whether the map is known: the first look is no part of a call's time."""
        return bool(self.ranges)

    def __call__(self) -> Address:
        """Any primary, for who listens: what is published is heard at every node.

        Raises:
            Refused: What is there is no cluster.
            Unavailable: No node tells the slots.
        """
        if not self.ranges:
            self.look()
        return random.choice(self.ranges).primary

    def owner(self, key: str) -> Endpoint:
        """Who has a key; the cluster itself while nobody has looked."""
        number = bisect_right(self.ranges, slot_of(key), key=lambda one: one.first)
        return self.ranges[number - 1].primary if number else self

    def primaries(self) -> dict[Address, str]:
        """Each that has slots, in the order of the first of them, with a hash tag that it has."""
        firsts: dict[Address, Range] = {}
        for one in self.ranges:
            firsts.setdefault(one.primary, one)
        return {one.primary: tag_within(one.first, one.last) for one in firsts.values()}

    def at(self, asked: Endpoint, error: Moved) -> Address:
        """The node that ``asked`` named."""
        host = asked.host if isinstance(asked, Address) else self.seeds[0].host
        return replace(self.seeds[0], host=error.host or host, port=error.port)

    # -- reading the map

    def look_soon(self) -> None:
        """Read the map anew, in a thread; one at a time."""
        looking = self._looking
        if looking is not None and looking.is_alive():  # it is not in a forked child
            return
        if monotonic() - self._looked < _EVERY:
            return
        self._looked = monotonic()
        self._looking = threading.Thread(
            target=self._look_quietly, name="fencepost-slots", daemon=True
        )
        self._looking.start()

    def _look_quietly(self) -> None:
        with contextlib.suppress(FencepostError):  # who needs the map meets what is wrong, too
            self.look()

    def look(self) -> None:
        """Ask one node after the other for the slots; blocking.

        Raises:
            Refused: What is there is no cluster.
            Denied: None tells, and one refuses the credentials.
            Unavailable: None tells.
        """
        known = list({one.primary for one in self.ranges})
        random.shuffle(known)
        why: FencepostError | None = None
        for address in dict.fromkeys((*known, *self.seeds)):
            try:
                self.ranges = self._ask(address)
            except Unavailable as error:
                why = error if why is None or isinstance(error, Denied) else why
            else:
                return
        if isinstance(why, Denied):
            raise why
        raise Unavailable(f"no node of the cluster tells who has which slots: {why}") from why

    def _ask(self, address: Address) -> tuple[Range, ...]:
        connection = open_connection(replace(address, any_role=True), _PATIENCE, _PATIENCE)
        try:
            reply = connection.ask(_ASK, monotonic() + _PATIENCE)
        except FencepostError as error:
            raise Unavailable(f"{address} did not tell its slots: {error}") from error
        finally:
            connection.close("it has told the slots")
        if isinstance(reply, Exception):
            if "cluster support disabled" in str(reply):
                raise Refused(f"{address} is no node of a cluster; give its URL as redis://…")
            raise Unavailable(f"{address} did not tell its slots: {reply}") from reply
        ranges = sorted(self._read(reply, address), key=lambda one: one.first)
        if not ranges:
            raise Unavailable(f"{address} knows of no node that has slots")
        return tuple(ranges)

    def _read(self, reply: Any, asked: Address) -> Iterable[Range]:
        for first, last, *nodes in reply:
            # A node that does not know its own name leaves it out: it is where we found it.
            primary, *replicas = (
                replace(self.seeds[0], host=_host(node[0]) or asked.host, port=int(node[1]))
                for node in nodes
            )
            yield Range(first, last, primary, tuple(replicas))

    def __str__(self) -> str:
        """Without passwords."""
        hosts = ",".join(f"{one.host}:{one.port}" for one in self.seeds)
        return f"{'rediss' if self.seeds[0].tls else 'redis'}+cluster://{hosts}"


def _host(name: bytes | None) -> str:
    return "" if name is None or name == b"?" else name.decode()


def parse_cluster_url(scheme: str, rest: str) -> Slots:
    """Read what stands behind ``redis+cluster://`` or ``rediss+cluster://``.

    Args:
        scheme: ``redis`` or ``rediss``.
        rest: ``[user[:password]@]host[:port][,host[:port]…][?ssl_…]``: some of the nodes.

    Raises:
        Refused: A part is not understood; the message names it.
    """
    where, question, query = rest.partition("?")
    where, _, path = where.partition("/")
    login, hosts = hosts_of(where, _PORT)
    seeds = tuple(
        replace(parse_url(f"{scheme}://{login}{host}{question}{query}"), node=True)
        for host in hosts
    )
    if path or seeds[0].db:
        raise Refused("a cluster has no databases but 0; keep things apart by a namespace")
    return Slots(seeds)
