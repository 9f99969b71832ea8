"""Lets a client work on its open connections while the server refuses further ones.

Hosted plans limit connections, and credentials can expire while older connections stay valid. A pool
that is refused stops growing for a while. A pool without a connection borrows one from its *peers*,
the pools that carry the client's requests. A refusal is an outage only if there is nothing to share.

A refused pool tries to grow again after 5 s.
"""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from time import monotonic
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

from fencepost._core.outage import reports_silence
from fencepost._core.text import printable
from fencepost.wire.address import Endpoint
from fencepost.wire.failures import lost
from fencepost.wire.handshake import ServerInfo
from fencepost.wire.notices import log
from fencepost.wire.resp import ASKING

RETRY_INTERVAL: Final = 5.0
"""Seconds after a refusal in which a pool opens no connection that it can do without."""
_PREFERRED_WAIT: Final = 0.1  # A peer that takes longer probably has a blocked event loop.
_REFUSED: Final = (
    "the server refused an additional connection, so calls share the open ones; "
    "check its connection limit: %s"
)
_UNANSWERED: Final = (
    "an additional connection got no answer, so calls share the open ones; "
    "check the network and any proxy: %s"
)
can_wait: Final = ContextVar("fencepost_can_wait", default=False)
"""Set in a background thread that should wait briefly for a busy connection before it opens one."""


class BlockingConnection(Protocol):
    """What a thread needs to exchange commands. ``wire.sync.connection`` describes the members."""

    server: str
    info: ServerInfo
    lost: str

    def send_all(self, packed: Sequence[bytes], deadline: float) -> None: ...

    def read_all(self, count: int, deadline: float) -> list[Any]: ...

    def request(self, packed: bytes, deadline: float) -> Any: ...

    def request_all(self, packed: Sequence[bytes], deadline: float) -> list[Any]: ...

    def close(self, reason: str) -> None: ...


def request(connection: BlockingConnection, packed: bytes, deadline: float, asking: bool) -> Any:
    """Send one command and return its reply. ``asking`` sends ASKING just before it."""
    if not asking:
        return connection.request(packed, deadline)
    replies = connection.request_all((ASKING, packed), deadline)
    if len(replies) < 2:
        raise lost(connection.lost)
    return replies[1]


class Loan(NamedTuple):
    """A peer's connection. Call ``release`` afterwards, with the last error or None."""

    connection: BlockingConnection
    release: Callable[[object], None]


class Lender(Protocol):
    """A pool whose connections other threads can use."""

    def can_lend(self, endpoint: Endpoint) -> bool:
        """Return whether the pool has an open connection to ``endpoint``."""

    def lend(self, deadline: float) -> Loan | None:
        """Return a connection, or None if none is usable in time. This blocks."""


@dataclass(frozen=True, slots=True)
class Peers:
    """The pools that carry the requests of one client.

    Attributes:
        preferred: Whether a borrower uses them before it tries to connect.
        reported: The warnings that have been logged, each with its server.
        siblings: The peers of other clients that may lend to this one.
    """

    preferred: bool = False
    pools: WeakValueDictionary[int, Lender] = field(default_factory=WeakValueDictionary)
    reported: set[tuple[str, str]] = field(default_factory=set)
    siblings: list[Peers] = field(default_factory=list, compare=False, repr=False)

    def add(self, pool: Lender) -> None:
        """Offer the connections of a pool for as long as it exists."""
        self.pools[id(pool)] = pool


class Sharing:
    """The latest refusal that one pool has met, and that pool's access to its peers.

    Attributes:
        refusal: The message of the refusal, or "" once a connection has been opened.
    """

    def __init__(self, endpoint: Endpoint, peers: Peers | None) -> None:
        self._endpoint = endpoint
        self._peers = peers or Peers()
        self.reset()

    def reset(self) -> None:
        """Forget the refusal."""
        self.refusal = ""
        self._retry_at = 0.0

    def refused(self, error: Exception) -> None:
        """Record that a connection could not be opened while others were open."""
        self.refusal = str(error)
        self._retry_at = monotonic() + RETRY_INTERVAL

    @property
    def active(self) -> bool:
        """Whether callers share open connections instead of opening one."""
        return monotonic() < self._retry_at

    def lenders(self) -> list[Lender]:
        """Return the peers that are connected to this pool's server."""
        groups = (self._peers, *self._peers.siblings)
        pools = [reference() for peers in groups for reference in peers.pools.valuerefs()]
        return [pool for pool in pools if pool is not None and pool.can_lend(self._endpoint)]

    def borrow(self, deadline: float) -> Loan | None:
        """Return a peer's connection, if one is usable. This blocks."""
        for lender in self.lenders():
            if loan := lender.lend(halfway_to(deadline)):
                return Loan(loan.connection, partial(self._release, loan))
        if not self.lenders():
            self.reset()  # Their connections had ended too.
        return None

    def _release(self, loan: Loan, error: object) -> None:
        worked = not loan.connection.lost
        loan.release(error)
        if worked:
            self.report(loan.connection.server)
        else:
            self.reset()  # The server is down, not full.

    def borrow_if_preferred(self, deadline: float) -> Loan | None:
        """Return a peer's connection if this pool would rather not connect, without a long wait."""
        if not self._peers.preferred:
            return None
        return self.borrow(min(deadline, monotonic() + _PREFERRED_WAIT))

    def report(self, server: str) -> None:
        """Log the refusal once, now that an open connection has taken the new one's place."""
        if not (refusal := self.refusal):
            return
        can_lose_packets = not server.startswith("unix:")
        warning = _UNANSWERED if can_lose_packets and reports_silence(refusal) else _REFUSED
        if (warning, server) not in self._peers.reported:
            self._peers.reported.add((warning, server))
            log.warning(warning, printable(refusal))


def halfway_to(deadline: float) -> float:
    """Return the deadline for a step that must leave time for an alternative."""
    return (monotonic() + deadline) / 2
