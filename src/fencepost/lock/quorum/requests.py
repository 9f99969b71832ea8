"""The requests that a quorum lock sends to its servers, and the port that sends them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from msgspec import Struct

from fencepost._core.keys import LockKeys
from fencepost._core.port import Port
from fencepost._core.script import SERVER, Call, Script, load_script
from fencepost.errors import OutcomeUnknown
from fencepost.lock import protocol
from fencepost.lock.protocol import WAITER_TTL, AcquireRequest, LockTarget, ms
from fencepost.lock.scripts import Busy, Ended, Lost, decode

# -- The scripts that run on each server of a quorum, and their typed replies.
#
# The `server` field of a reply is the identity of the server process.


class Vote(Struct, frozen=True):
    """The server granted the lock. ``fence`` exceeds every token that it had seen."""

    fence: int
    server: str


class Denial(Struct, frozen=True):
    """The server has granted the lock to another attempt."""

    held: Busy
    server: str


class Quarantined(Struct, frozen=True):
    """The server is new or has restarted. It may have lost a vote, so it does not vote yet.

    Args:
        left_ms: Milliseconds of quarantine left.
        high: The highest fencing token that it still has.
        since: Start of the quarantine, in milliseconds by the server's clock.
        server: Identity of the server.
    """

    left_ms: int
    high: int
    since: int
    server: str


class Voting(Struct, frozen=True):
    """The server may vote. ``high`` is the highest fencing token that it has seen."""

    high: int
    server: str


class Mismatch(Struct, frozen=True):
    """The server was set up with a different ``max_ttl``."""

    max_ttl_ms: int


class InfoDenied(Struct, frozen=True):
    """The server denies INFO, which is needed to detect its restarts."""


class Agreed(Struct, frozen=True):
    """The server stored the lease's final fencing token."""


class Kept(Struct, frozen=True):
    """The server still had the vote and extended it."""

    server: str


class Joined(Struct, frozen=True):
    """The server restored a missing vote."""


_PLAIN_REPLIES: Final[dict[bytes, Any]] = {
    b"ENDED": Ended(),
    b"LOST": Lost(),
    b"NAMELESS": InfoDenied(),
    b"AGREED": Agreed(),
    b"JOINED": Joined(),
}


def _parse(reply: list[Any]) -> Any:
    match reply:
        case [b"TAKEN", fence, server]:
            return Vote(int(fence), decode(server))
        case [b"HELD", left_ms, owner, fence, ahead, server]:
            return Denial(Busy(int(left_ms), decode(owner), int(fence), int(ahead)), decode(server))
        case [b"NEWBORN", left_ms, high, since, server]:
            return Quarantined(int(left_ms), int(high), int(since), decode(server))
        case [b"OPEN", high, server]:
            return Voting(int(high), decode(server))
        case [b"KEPT", server]:
            return Kept(decode(server))
        case [b"MISMATCH", max_ttl_ms]:
            return Mismatch(int(max_ttl_ms))
        case [code]:
            return _PLAIN_REPLIES[code]
    raise ValueError(f"unexpected reply from a quorum script: {reply!r}")


@dataclass(frozen=True, slots=True)
class VoteScripts:
    """The scripts of a quorum server. Tests substitute mutants as negative controls."""

    vote: Script[Vote | Denial | Ended | Quarantined | Mismatch | InfoDenied]
    agree: Script[Agreed | Lost | Quarantined | Mismatch | InfoDenied]
    renew_vote: Script[Kept | Joined | Lost | Quarantined | Mismatch | InfoDenied]
    status: Script[Voting | Quarantined | Mismatch | InfoDenied]
    admit: Script[Voting | Quarantined | Mismatch | InfoDenied]
    init: Script[Voting | Mismatch | InfoDenied]


_NAMES: Final = ("vote", "agree", "renew_vote", "status", "admit", "init")
VOTE_SCRIPTS: Final = VoteScripts(
    **{name: load_script(__package__, name, _parse, "fencepost.lock") for name in _NAMES}
)


# -- The requests that a quorum lock sends to its servers, and the port that sends them.

Replies = Sequence[Any]
"""One item per server: a parsed reply, an exception, or None while the reply is pending."""

_UNLIMITED_OVERTAKES: Final = 2**53


class FanoutPort(Port, Protocol):
    """A port to several servers.

    Attributes:
        last: The replies of the latest voting round, including those that arrived late.
    """

    last: Replies

    async def each(
        self,
        calls: Sequence[Call[Any] | None],
        enough: Callable[[Replies], bool],
        late: Callable[[Replies], None] | None = None,
    ) -> list[Any]:
        """Send one call to each server concurrently, and return once the outcome is decided.

        Args:
            calls: One call per server. None skips that server.
            enough: Returns whether the replies so far decide the outcome. A timeout counts as an
                error reply.
            late: Called once when all replies are in, possibly after this method has returned.

        Returns:
            The replies. Later replies are written into the same list.
        """

    async def columns(self, calls: Sequence[Sequence[Call[Any]]]) -> list[list[Any]]:
        """Send one pipeline to each server, and return the replies that arrive in time."""


@dataclass(slots=True)
class QuorumAttempt(protocol.AcquireAttempt):
    """The progress of an attempt on each server.

    Args:
        rounds: The latest round, preceded by earlier rounds that have requests in flight.
        current_id: The attempt id, if it has replaced the original one.
    """

    rounds: list[Replies] = field(default_factory=list)
    current_id: str = ""

    def record(self, replies: Replies) -> None:
        """Add a round, and drop earlier rounds that have completed."""
        self.rounds = [earlier for earlier in self.rounds if any(map(unresolved, earlier))]
        self.rounds.append(replies)

    def to_undo(self, attempt: str) -> list[str]:
        current = [self.current_id or attempt] if self.open else []
        return [*current, *self.abandoned]

    def in_flight(self, server: int) -> bool:
        """Return whether a request to ``server`` may still be in flight."""
        return self.in_doubt or any(unresolved(replies[server]) for replies in self.rounds)

    def any_in_flight(self) -> bool:
        return self.in_doubt or any(any(map(unresolved, replies)) for replies in self.rounds)

    def abandon(self, attempt: str, new: str) -> str:
        """Mark ``attempt`` for cleanup and continue with the id ``new``."""
        self.abandoned = (*self.abandoned, attempt)
        self.rounds, self.current_id = [], new
        return new

    def voted(self, server: int) -> bool:
        """Return whether ``server`` granted the lock in the latest round."""
        return bool(self.rounds) and isinstance(self.rounds[-1][server], Vote)


def unresolved(reply: Any) -> bool:
    """Return whether the request may still take effect."""
    return reply is None or isinstance(reply, OutcomeUnknown)


@dataclass(frozen=True, slots=True)
class QuorumRequests:
    """Builds the calls of one lock for every server.

    Real servers all use the same keys. The explorer simulates a quorum on one server, so it needs
    separate keys for each.

    Args:
        keys: The lock's keys on each server.
        incarnations: The key of each server's incarnation record.
        max_ttl: The longest possible lease, in seconds.
        scripts: The scripts to call.
    """

    keys: tuple[LockKeys, ...]
    incarnations: tuple[str, ...]
    max_ttl: float
    scripts: VoteScripts = VOTE_SCRIPTS

    @property
    def majority(self) -> int:
        """The smallest number of servers that is more than half."""
        return len(self.keys) // 2 + 1

    @property
    def witnesses(self) -> int:
        """The number of other servers that must be out of quarantine, or at its end, to admit one."""
        others = len(self.keys) - 1
        return others // 2 + 1 if others else 0

    def _per_server(self, build: Callable[[LockKeys, str], Call[Any]]) -> list[Call[Any]]:
        if self.keys[0] is self.keys[-1]:  # All servers can share one call.
            return [build(self.keys[0], self.incarnations[0])] * len(self.keys)
        return list(map(build, self.keys, self.incarnations))

    def votes(self, request: AcquireRequest, clock_us: int) -> list[Call[Any]]:
        """Build the vote requests.

        The caller proposes its clock as the token. The servers then usually return the same token,
        which saves the write-back round.
        """
        args = (
            request.attempt,
            request.owner,
            ms(request.ttl),
            request.floor,
            clock_us,
            # Servers can order waiters differently. Enforcing each order could block every majority.
            request.overtakes if len(self.keys) == 1 else _UNLIMITED_OVERTAKES,
            ms(WAITER_TTL) if request.wait > 0 else 0,
            ms(request.counter_ttl),
            ms(self.max_ttl),
            SERVER,
        )

        def build(keys: LockKeys, incarnation: str) -> Call[Any]:
            lock = (keys.lock, keys.fences, keys.queue, keys.alive, keys.ended(request.attempt))
            return self.scripts.vote((*lock, incarnation, keys.record), args)

        return self._per_server(build)

    def agree(self, attempt: str, fence: int, behind: Sequence[bool]) -> list[Call[Any] | None]:
        """Build the calls that write the final token to the servers that are ``behind``."""
        args = (attempt, fence, ms(self.max_ttl), SERVER)
        return [
            self.scripts.agree((keys.lock, incarnation, keys.record), args) if needed else None
            for keys, incarnation, needed in zip(self.keys, self.incarnations, behind, strict=True)
        ]

    def renew(self, server: int, renewal: protocol.Renewal, *, rejoin: bool) -> Call[Any]:
        """Build the call that renews a vote. With ``rejoin``, it also restores a missing vote."""
        keys = self.keys[server]
        lease = (renewal.attempt, renewal.owner, ms(renewal.ttl), renewal.fence)
        return self.scripts.renew_vote(
            (keys.lock, keys.ended(renewal.attempt), self.incarnations[server], keys.record),
            (*lease, int(rejoin), ms(self.max_ttl), SERVER),
        )

    def plain(self, build: Callable[[LockTarget], Call[Any]]) -> list[Call[Any]]:
        """Build an operation that treats each server's vote as a single-server lock."""
        return self._per_server(lambda keys, _: build(LockTarget("", keys)))

    def release(self, attempt: str) -> list[Call[Any]]:
        """Build the calls that release the votes."""
        return self.plain(lambda vote: vote.release_call(attempt))

    def undo(self, attempt: str) -> list[Call[Any]]:
        """Build the calls that remove an attempt and write its tombstone."""
        return self.plain(lambda vote: vote.undo_call(attempt))

    def admit(
        self, server: int, since: int, floor: int, by_clock: bool, durable: bool
    ) -> Call[Any]:
        """Build the call that ends the quarantine which began at ``since``."""
        args = (since, floor, int(by_clock), int(durable), ms(self.max_ttl), SERVER)
        return self.scripts.admit((self.incarnations[server],), args)

    def status(self) -> list[Call[Any]]:
        """Build the calls that read each server's voting status."""
        args = (ms(self.max_ttl), SERVER)
        return [self.scripts.status((key,), args) for key in self.incarnations]
