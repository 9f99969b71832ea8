"""The slot map of a cluster, shared by all event loops and threads of a client.

The map may be out of date. A node that does not own a slot applies nothing and answers MOVED, so
a stale map costs a round trip and never causes a wrong result. Any redirect or failure reloads the
map in the background. See https://valkey.io/topics/cluster-spec/.
"""

import contextlib
import random
from binascii import crc_hqx
from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cache
from itertools import count
from time import monotonic
from typing import Any, Final

from fencepost._core.background import BackgroundThread
from fencepost.errors import Denied, FencepostError, Refused, Unavailable
from fencepost.wire.address import DEFAULT_PORT, Address, Endpoint, Routing, pop_database
from fencepost.wire.resp import Moved, pack
from fencepost.wire.sync.connection import open_connection
from fencepost.wire.url import Url

SLOTS: Final = 16384
_NODE_TIMEOUT: Final = 1.0
_MIN_REFRESH_INTERVAL: Final = 0.05


def tag_of(key: str | bytes | float) -> bytes:
    """Return the part of a key that is hashed: its hash tag, or else the whole key."""
    text = key if isinstance(key, bytes) else str(key).encode()
    start = text.find(b"{")
    if start >= 0:
        end = text.find(b"}", start)
        if end > start + 1:
            return text[start + 1 : end]
    return text


def slot_of(key: str | bytes | float) -> int:
    """Return the slot of a key."""
    return crc_hqx(tag_of(key), 0) & (SLOTS - 1)


@cache
def tag_within(first: int, last: int) -> str:
    """Return a hash tag whose slot is between ``first`` and ``last``, inclusive."""
    return next(tag for tag in map(str, count()) if first <= slot_of(tag) <= last)


@dataclass(frozen=True, slots=True)
class Range:
    """Consecutive slots that one primary owns."""

    first: int
    last: int
    primary: Address


class Slots(Routing):
    """The endpoint of a cluster.

    Args:
        seeds: Primaries or replicas to load the map from. The credentials and TLS settings of
            the first apply to all nodes.

    Attributes:
        ranges: The map, in slot order. It is replaced as a whole, never modified.
    """

    def __init__(self, seeds: tuple[Address, ...]) -> None:
        self.seeds = seeds
        self.primary = seeds[0]
        self.ranges: tuple[Range, ...] = ()
        self._refresher = BackgroundThread("fencepost-slots", self.try_refresh, optional=True)
        self._refresh_started = 0.0

    @classmethod
    def from_url(cls, url: Url, settings: Address) -> Slots:
        """Create the endpoint of ``redis+cluster://[user:password@]host[:port],host[:port]``."""
        if pop_database(url, url.path):
            raise Refused("a cluster has only database 0; use namespace= to separate applications")
        return cls(
            tuple(
                replace(settings, host=host or "localhost", port=port or DEFAULT_PORT, node=True)
                for host, port in url.hosts
            )
        )

    @property
    def ready(self) -> bool:
        """Whether the map has been loaded."""
        return bool(self.ranges)

    def __call__(self) -> Address:
        """Return a random primary. Any will do for pub/sub, which is broadcast to all nodes."""
        if not self.ranges:
            self.refresh()
        return random.choice(self.ranges).primary

    def owner(self, key: str) -> Endpoint:
        """Return the primary that owns ``key``, or this endpoint if the map is not loaded."""
        ranges = self.ranges
        index = bisect_right(ranges, slot_of(key), key=lambda span: span.first)
        return ranges[index - 1].primary if index else self

    def primaries(self) -> dict[Address, str]:
        """Return each primary, in slot order, with a hash tag that it owns."""
        tags: dict[Address, str] = {}
        for span in self.ranges:
            if span.primary not in tags:
                tags[span.primary] = tag_within(span.first, span.last)
        return tags

    def redirect_target(self, source: Endpoint, redirect: Moved) -> Address:
        """Return the node that a MOVED or ASK reply from ``source`` points to."""
        host = source.host if isinstance(source, Address) else self.primary.host
        return replace(self.primary, host=redirect.host or host, port=redirect.port)

    def refresh_soon(self) -> None:
        """Reload the map in a background thread, unless that has just been done."""
        now = monotonic()
        if not self._refresher.running and now - self._refresh_started >= _MIN_REFRESH_INTERVAL:
            self._refresh_started = now
            with contextlib.suppress(RuntimeError):  # No thread can start. Redirects still work.
                self._refresher.start()

    def try_refresh(self) -> None:
        """Reload the map, or keep the old one. Calls report an outage themselves."""
        with contextlib.suppress(FencepostError):
            self.refresh()

    def refresh(self) -> None:
        """Load the map from the first node that returns it. This blocks.

        Raises:
            Refused: The server is not part of a cluster.
            Denied: No node returned the map, and one rejected the credentials.
            Unavailable: No node returned the map.
        """
        primaries = list({span.primary for span in self.ranges})
        random.shuffle(primaries)
        failure: FencepostError | None = None
        for address in dict.fromkeys((*primaries, *self.seeds)):
            try:
                self.ranges = self._fetch(address)
            except Unavailable as error:
                if failure is None or isinstance(error, Denied):
                    failure = error
            else:
                return
        if isinstance(failure, Denied):
            raise failure
        raise Unavailable(f"no cluster node returned the slot map: {failure}") from failure

    def _fetch(self, address: Address) -> tuple[Range, ...]:
        connection = open_connection(replace(address, any_role=True), _NODE_TIMEOUT, _NODE_TIMEOUT)
        try:
            reply = connection.request(pack(("CLUSTER", "SLOTS")), monotonic() + _NODE_TIMEOUT)
        except FencepostError as error:
            reply = error
        finally:
            connection.close("the query finished")
        if isinstance(reply, Exception):
            if "cluster support disabled" in str(reply):
                raise Refused(
                    f"{address} is not a cluster node; remove +cluster from the URL's scheme"
                )
            raise Unavailable(f"CLUSTER SLOTS failed on {address}: {reply}") from reply
        if not reply:
            raise Unavailable(f"{address} reports that no slots are assigned")
        return tuple(sorted(self._parse(reply, address), key=lambda span: span.first))

    def _parse(self, reply: Any, source: Address) -> Iterable[Range]:
        for first, last, (host, port, *_), *_ in reply:  # The replicas follow the primary.
            # A node that does not know its own host name omits it.
            primary = replace(self.primary, host=_host(host) or source.host, port=int(port))
            yield Range(first, last, primary)

    def __str__(self) -> str:
        """Return the URL without credentials."""
        hosts = ",".join(seed.host_port for seed in self.seeds)
        return f"{'rediss' if self.primary.tls else 'redis'}+cluster://{hosts}"


def _host(name: bytes | None) -> str:
    return "" if name is None or name == b"?" else name.decode()
