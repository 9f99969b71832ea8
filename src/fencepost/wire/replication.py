"""The barrier: have replicas (or a disk) got everything that this server has answered so far?

One connection of its own a server and client, never the shared link: WAIT holds up whatever stands
behind it. A group of callers shares one round: a small write, then WAIT (or WAITAOF). The write is
what makes it true. WAIT asks about the offset of its *own* connection's last write; on a connection
that wrote nothing it answers at once, with a frozen replica too. The replication stream is ordered,
so whoever has our write has everything before it.

The write goes to a key beside those of a caller, so that it is the same server of a cluster, and lasts a
minute.

Not every server can be believed about its disk: where the file is synced once a second, Redis 7.4.0 to
7.4.2 and Valkey (9.1 still) answer WAITAOF before it was (redis/redis#13793). So it is tried before it is
relied on.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from time import monotonic
from typing import TYPE_CHECKING, Any, Literal

from fencepost._core.group_commit import AsyncGroupCommit, GroupCommit
from fencepost._core.port import run_sync
from fencepost.errors import FencepostError, OutcomeUnknown, Refused, ServerError, Unavailable
from fencepost.wire.aio.connection import pack
from fencepost.wire.aio.reconnect import Lane
from fencepost.wire.resp import NotPrimary
from fencepost.wire.retry import closed
from fencepost.wire.sync.connection import Connection, open_connection

if TYPE_CHECKING:
    from fencepost.observe import Hook
    from fencepost.wire.endpoint import Endpoint
    from fencepost.wire.handshake import ServerInfo
    from fencepost.wire.options import WireOptions

_MOST = 10_000
_LIFE_MS = 60_000
_ON_DISK = pack(("WAITAOF", 1, 0, 300))
_SYNC_EVERY = 1.0  # seconds: what `appendfsync everysec` means
Caller = tuple[str, str]
"""The identity of the server that answered it, and a key that may be written there."""
Ask = Callable[[bytes], Awaitable[Any]]
"""Sends a packed command; its reply, an error too."""


@dataclass(frozen=True, slots=True)
class ReplicationRequirement:
    """What ``replicated`` asks for.

    Args:
        replicas: How many replicas must have it.
        where: ``memory``: they have received it; ``aof``: it is on their disks, and on the
            primary's (Redis 7.2, Valkey), with an append-only file there.
        wait: Seconds that may take.
    """

    replicas: int
    where: Literal["memory", "aof"]
    wait: float

    def words(self) -> tuple[Any, ...]:
        wait_ms = max(1, round(self.wait * 1000))
        if self.where == "memory":
            return ("WAIT", self.replicas, wait_ms)
        return ("WAITAOF", 1, self.replicas, wait_ms)

    def enough(self, reply: Any) -> bool:
        if self.where == "memory":
            return bool(reply >= self.replicas)
        return bool(reply[0] >= 1 and reply[1] >= self.replicas)

    def __str__(self) -> str:
        what = "disks of the primary and" if self.where == "aof" else "memory of"
        return f"the {what} {self.replicas} replica(s)"


def _write(key: str) -> bytes:
    return pack(("SET", key, "", "PX", _LIFE_MS))


def _list(reply: Any) -> list[Any]:
    return reply if isinstance(reply, list) else []


def _silent(error: OutcomeUnknown) -> Unavailable:
    return Unavailable(f"the server did not answer; nothing was changed: {error}")


class _Barrier:
    """What both worlds share: the words, and how their replies are read."""

    def __init__(self, copies: ReplicationRequirement, ours: bool) -> None:
        self._copies = copies
        self._ours = ours
        self._wait = pack(copies.words())
        self._fit: set[str] = set()  # servers that can do what is asked

    async def _examine(self, ask: Ask, info: ServerInfo, key: str) -> None:
        """See whether a server tells the truth of its disk.

        Raises:
            Refused: It has no such command, no such file, or it does not.
        """
        reply = await ask(_ON_DISK)
        if isinstance(reply, ServerError):
            raise Refused(
                f"replicated to disk needs WAITAOF (Redis 7.2, Valkey) and an append-only file on "
                f"the server: {reply}. Nothing was changed"
            )
        if self._ours:  # it syncs before it answers from now on, for those who asked for it
            await ask(pack(("CONFIG", "SET", "appendfsync", "always")))
        policy = await ask(pack(("CONFIG", "GET", "appendfsync")))
        always = b"always" in (policy.values() if isinstance(policy, dict) else _list(policy))
        while not always:
            began = monotonic()
            if not await self._two_synced(ask, key):
                break
            if monotonic() - began < _SYNC_EVERY:
                raise Refused(
                    "replicated to disk needs `appendfsync always` on this server: its WAITAOF answers before a "
                    "file that is synced every second has been (redis/redis#13793). Nothing was changed"
                )
        self._fit.add(info.identity)

    async def _two_synced(self, ask: Ask, key: str) -> bool:
        """Whether two writes, the second after the first was on disk, are both said to be there at once."""
        for _ in range(2):
            await ask(_write(key))
            await ask(pack(("PING",)))  # a turn of the server's loop with nothing to write
            reply = await ask(_ON_DISK)
            if isinstance(reply, Exception) or not reply[0]:
                return False
        return True

    def _judge(self, callers: Sequence[Caller], identity: str, wrote: Any, reply: Any) -> list[str]:
        """Why not, for each caller; '' where its change has arrived."""
        for answer in (wrote, reply):
            if isinstance(answer, Exception):
                return [str(answer)] * len(callers)
        why = ""
        if not self._copies.enough(reply):
            why = f"within {self._copies.wait:g} s it was not in {self._copies} (got {reply})"
        # A change that another server answered is not before our write in this one's stream.
        return [why if one == identity else "the server changed meanwhile" for one, _ in callers]

    def _unknown(self, why: str) -> OutcomeUnknown:
        return OutcomeUnknown(
            f"applied here, not known to be replicated: {why}. Repeating it is harmless"
        )


class AsyncBarrier(_Barrier):
    """The barrier of one server, for one event loop.

    Args:
        locate: Finds the address.
        options: Budgets and bounds.
        hook: Where events go.
        copies: What to wait for.
        ours: Whether it is the embedded server: how that one syncs is for us to say.
    """

    def __init__(
        self,
        locate: Endpoint,
        options: WireOptions,
        hook: Hook,
        copies: ReplicationRequirement,
        ours: bool = False,
    ) -> None:
        super().__init__(copies, ours)
        self._budget = options.budget
        self._within = options.budget + copies.wait
        # A reply may take as long as the server waits, and that is no sign of a dead connection.
        self._lane = Lane(locate, replace(options, budget=self._within), hook)
        self._group: AsyncGroupCommit[Caller, str] = AsyncGroupCommit(self._round, _MOST)

    async def ready(self, key: str) -> None:
        """Connect, and see that the server can do it: before anything is changed.

        Args:
            key: What may be written there; it holds nothing.

        Raises:
            Refused: It can't.
            Unavailable: It does not answer.
        """
        link = await self._lane.enter(monotonic() + self._budget)
        if self._copies.where == "aof" and link.info.identity not in self._fit:

            async def ask(packed: bytes) -> Any:
                try:
                    return await link.send(packed)
                except ServerError as error:
                    return error

            try:
                await self._examine(ask, link.info, key)
            except OutcomeUnknown as error:
                raise _silent(error) from error

    async def confirm(self, server: str, key: str) -> None:
        """Return when what ``server`` answered before this call is where it shall be.

        Args:
            server: Its identity.
            key: What may be written there; it holds nothing.

        Raises:
            OutcomeUnknown: It is applied on the server; whether it is there is not known.
        """
        try:
            why = await self._group.join((server, key), 2 * self._within + 1.0)
        except (FencepostError, TimeoutError) as error:
            raise self._unknown(str(error)) from error
        if why:
            raise self._unknown(why)

    async def _round(self, callers: Sequence[Caller]) -> list[str]:
        link = await self._lane.enter(monotonic() + self._budget)
        write, wait = link.send(_write(callers[0][1])), link.send(self._wait)
        answers: list[Any] = []
        for future in (write, wait):
            try:
                answers.append(await future)
            except FencepostError as error:
                answers.append(error)
        return self._judge(callers, link.info.identity, *answers)

    async def aclose(self) -> None:
        await self._lane.aclose()

    def shut(self) -> None:
        self._lane.shut()

    def forget(self) -> None:
        self._lane.forget()


class Barrier(_Barrier):
    """The barrier of one server, for threads: the first to come asks for all. See ``AsyncBarrier``."""

    def __init__(
        self,
        locate: Endpoint,
        options: WireOptions,
        copies: ReplicationRequirement,
        ours: bool = False,
    ) -> None:
        super().__init__(copies, ours)
        self._locate = locate
        self._options = options
        self._within = options.budget + copies.wait
        self._group: GroupCommit[Caller, str] = GroupCommit(self._round, _MOST)
        self._closed = False
        self._connection: Connection | None = None
        self._lock = threading.Lock()

    def ready(self, key: str) -> None:
        """See ``AsyncBarrier.ready``."""
        if self._connection is not None and self._copies.where == "memory":
            return  # it is looked at again when it is used
        with self._lock:
            connection = self._open()
            if self._copies.where == "aof" and connection.info.identity not in self._fit:

                async def ask(packed: bytes) -> Any:
                    return connection.ask(packed, monotonic() + self._options.budget)

                try:
                    run_sync(self._examine(ask, connection.info, key))
                except OutcomeUnknown as error:
                    raise _silent(error) from error

    def confirm(self, server: str, key: str) -> None:
        """See ``AsyncBarrier.confirm``."""
        try:
            why = self._group.join((server, key), 2 * self._within + 1.0)
        except (FencepostError, TimeoutError) as error:
            raise self._unknown(str(error)) from error
        if why:
            raise self._unknown(why)

    def _open(self) -> Connection:
        connection = self._connection
        if connection is None or connection.lost or not connection.alive(self._options.health):
            if self._closed:
                raise closed()
            budget = self._options.budget
            connection = open_connection(self._locate(), self._within, budget)
            self._connection = connection
        return connection

    def _round(self, callers: Sequence[Caller]) -> list[str]:
        with self._lock:
            connection = self._open()
            connection.limit(self._within)
            answers = connection.ask_all(
                (_write(callers[0][1]), self._wait), monotonic() + self._within
            )
            answers += [self._unknown(connection.lost)] * (2 - len(answers))
            if any(isinstance(answer, NotPrimary) for answer in answers):
                connection.close("the server is not the primary any more")
            return self._judge(callers, connection.info.identity, *answers)

    def close(self) -> None:
        """End the connection; a thread that waits on it gets ``OutcomeUnknown``."""
        self._closed = True
        if self._connection is None:
            return
        if self._lock.acquire(blocking=False):
            self._connection.close("the client was closed")
            self._lock.release()
        else:
            self._connection.interrupt("the client was closed")  # its thread closes it

    def forget(self) -> None:
        """In a forked child: let go of the parent's socket."""
        self._lock = threading.Lock()
        if self._connection is not None:
            self._connection.close("it belongs to the parent process")
            self._connection = None
