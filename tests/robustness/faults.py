"""Process, server and network faults, and seeded plans that combine them.

A seed fixes each fault's target, order and duration. Its timing relative to requests still varies.
"""

from __future__ import annotations

import random
import signal
import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from robustness.fleet import Fleet, Worker


class Fault(ABC):
    """A fault that can be injected and healed. ``rng`` chooses its target."""

    seconds = (0.3, 1.2)
    """The range of its duration."""
    loses_data = False
    """Whether acknowledged writes may be lost."""
    blocks_startup = False
    """Whether it must be healed before a process can start."""

    def __init__(self, rng: random.Random) -> None:
        self.victim = rng.randrange(2)

    @abstractmethod
    def inject(self, fleet: Fleet) -> None:
        """Start the fault."""

    def heal(self, fleet: Fleet) -> None:  # noqa: B027
        """End the fault. Most faults need no action."""

    def __str__(self) -> str:
        return f"{type(self).__name__}({self.victim})"


class _WorkerFault(Fault):
    @abstractmethod
    def worker(self, fleet: Fleet) -> Worker:
        """Return the target process."""


class _Killed(_WorkerFault):
    def inject(self, fleet: Fleet) -> None:
        self.worker(fleet).kill()

    def heal(self, fleet: Fleet) -> None:
        self.worker(fleet).start()
        self.worker(fleet).wait_ready()


class _Stopped(_WorkerFault):
    def inject(self, fleet: Fleet) -> None:
        self.worker(fleet).pause()

    def heal(self, fleet: Fleet) -> None:
        self.worker(fleet).send_signal(signal.SIGCONT)


class _Flusher(_WorkerFault):
    def worker(self, fleet: Fleet) -> Worker:
        return fleet.flushers[self.victim]


class _Service(_WorkerFault):
    def worker(self, fleet: Fleet) -> Worker:
        return fleet.services[self.victim]


class KillFlusher(_Killed, _Flusher):
    """SIGKILL a flusher."""


class StopFlusher(_Stopped, _Flusher):
    """Pause a flusher until its claim has expired and another has taken over."""

    seconds = (2.2, 3.0)


class KillService(_Killed, _Service):
    """SIGKILL a service with requests in flight."""


class StopService(_Stopped, _Service):
    """Pause a service with requests in flight."""


class KillServer(Fault):
    """SIGKILL the server, which then recovers from its append-only file."""

    seconds = (0.5, 4.0)
    blocks_startup = True

    def inject(self, fleet: Fleet) -> None:
        fleet.server.kill()

    def heal(self, fleet: Fleet) -> None:
        fleet.server.start()


class StopServer(Fault):
    """Pause the server while its connections stay open."""

    seconds = (0.5, 3.0)
    blocks_startup = True

    def inject(self, fleet: Fleet) -> None:
        fleet.server.pause()

    def heal(self, fleet: Fleet) -> None:
        fleet.server.resume()


class FlushScripts(Fault):
    """SCRIPT FLUSH."""

    def inject(self, fleet: Fleet) -> None:
        fleet.command("SCRIPT", "FLUSH", "SYNC")


class KillClients(Fault):
    """CLIENT KILL of every connection."""

    def inject(self, fleet: Fleet) -> None:
        fleet.command("CLIENT", "KILL", "TYPE", "NORMAL", "SKIPME", "YES")


class PauseClients(Fault):
    """CLIENT PAUSE, after which all queued commands run at once."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._milliseconds, self._mode = rng.randrange(300, 2500), rng.choice(("ALL", "WRITE"))

    def inject(self, fleet: Fleet) -> None:
        fleet.command("CLIENT", "PAUSE", self._milliseconds, self._mode)

    def heal(self, fleet: Fleet) -> None:
        fleet.command("CLIENT", "UNPAUSE")


class OutOfMemory(Fault):
    """The server has no memory left for writes."""

    def inject(self, fleet: Fleet) -> None:
        fleet.command("CONFIG", "SET", "maxmemory", "100kb")

    def heal(self, fleet: Fleet) -> None:
        fleet.command("CONFIG", "SET", "maxmemory", "0")


class LoseHeads(Fault):
    """Delete all heads, including those of items with unflushed changes."""

    def inject(self, fleet: Fleet) -> None:
        if heads := fleet.command("KEYS", "*}:N:*"):
            fleet.command("DEL", *heads)


class LockDatabase(Fault):
    """Hold SQLite's write lock."""

    seconds = (0.5, 2.0)

    def inject(self, fleet: Fleet) -> None:
        self._connection: sqlite3.Connection = fleet.sql()
        self._connection.execute("BEGIN IMMEDIATE")

    def heal(self, fleet: Fleet) -> None:
        self._connection.execute("ROLLBACK")
        self._connection.close()


class CutConnections(Fault):
    """Close the services' connections with requests in flight."""

    def inject(self, fleet: Fleet) -> None:
        fleet.proxy.cut()


class LoseReply(Fault):
    """Close a connection just before or after one script runs."""

    action: Any = "cut"

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._direction: Any = rng.choice(("request", "reply"))

    def inject(self, fleet: Fleet) -> None:
        fleet.proxy.fault(self._direction, "EVALSHA", self.action)


class _Hold(Fault):
    direction: Any
    seconds = (0.3, 2.6)

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng)
        self._cut = rng.random() < 0.5

    def inject(self, fleet: Fleet) -> None:
        fleet.proxy.hold(self.direction)

    def heal(self, fleet: Fleet) -> None:
        if self._cut:
            fleet.proxy.cut()
        fleet.proxy.release(self.direction)


class HoldReplies(_Hold):
    """Delay replies, then deliver or discard them."""

    direction = "reply"


class HoldRequests(_Hold):
    """Delay requests, so that they may arrive after newer ones."""

    direction = "request"


class TruncateFrame(LoseReply):
    """Deliver half of a request or reply, then close the connection."""

    action = "half"


class BlackHole(LoseReply):
    """Discard a connection's traffic without closing it."""

    action = "drop"


class EmptyServer(Fault):
    """FLUSHALL, which loses unflushed likes."""

    loses_data = True

    def inject(self, fleet: Fleet) -> None:
        fleet.command("FLUSHALL")


APP_FAULTS: tuple[type[Fault], ...] = (
    KillFlusher,
    StopFlusher,
    KillService,
    StopService,
    LockDatabase,
    CutConnections,
    LoseReply,
    HoldReplies,
)
"""Faults in the application's processes, database and connections."""

SERVER_FAULTS: tuple[type[Fault], ...] = (
    KillServer,
    StopServer,
    FlushScripts,
    KillClients,
    PauseClients,
    OutOfMemory,
    LoseHeads,
)
"""Faults in the server, each of which can overlap with an application fault."""

NETWORK: tuple[type[Fault], ...] = (HoldRequests, TruncateFrame, BlackHole)
"""Further network faults, which only some plans use."""

FAULTS = (*APP_FAULTS, *SERVER_FAULTS)


@dataclass(frozen=True)
class Planned:
    """A fault, and how long it lasts."""

    fault: Fault
    seconds: float

    def __str__(self) -> str:
        return f"{self.fault} {self.seconds:.1f}s"


def plan(seed: int, length: int, kinds: Sequence[type[Fault]] = FAULTS) -> list[Planned]:
    """Return ``length`` faults in a seeded order that uses each kind before repeating any."""
    rng = random.Random(seed)
    planned: list[Planned] = []
    while len(planned) < length:
        order = rng.sample(list(kinds), len(kinds))
        planned += [Planned(kind(rng), rng.uniform(*kind.seconds)) for kind in order]
    return planned[:length]


FaultGroup = tuple[Planned, ...]


def fault_pairs(
    seed: int,
    length: int,
    server_faults: Sequence[type[Fault]] = SERVER_FAULTS,
    app_faults: Sequence[type[Fault]] = APP_FAULTS,
) -> list[FaultGroup]:
    """Return ``length`` pairs of simultaneous faults, one from each list."""
    return list(
        zip(plan(seed, length, app_faults), plan(seed + 1000, length, server_faults), strict=True)
    )
