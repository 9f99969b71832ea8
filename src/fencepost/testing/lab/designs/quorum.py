"""A quorum lock, implemented as Redlock and with fencepost.

One real server simulates all members of the quorum, each under its own key prefix.
"""

from typing import Any

from fencepost._core.keys import incarnation_key, lock_keys
from fencepost._core.port import run_sync
from fencepost._core.script import SERVER
from fencepost.errors import FencepostError, FenceRefused
from fencepost.lock.protocol import AcquireRequest, Grant, LockTarget, Renewal
from fencepost.lock.quorum import protocol
from fencepost.lock.quorum.protocol import QuorumTarget
from fencepost.lock.quorum.requests import QuorumRequests
from fencepost.lock.scripts import Holder, Lost
from fencepost.testing.lab.designs.base import Design
from fencepost.testing.lab.story import Stage
from fencepost.testing.sim.fanout import SimFanout
from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor

MAX_TTL = 30.0


class NullWaiter:
    """A waiter that does nothing, because the demonstrations never wait for a lock."""

    def listen(self) -> None: ...
    def wait(self, seconds: float) -> None: ...
    def close(self) -> None: ...


class BaselineQuorum(Design):
    """Redlock with a counter per server. The fencing token is the highest count in the majority.

    Args:
        stage: The server namespace.
        initial_counts: Each server's initial counter value.
    """

    def __init__(self, stage: Stage, initial_counts: tuple[int, ...]) -> None:
        super().__init__(stage)
        self.servers = len(initial_counts)
        self.locks = [f"{stage.namespace}:{n}:lock" for n in range(self.servers)]
        self.counters = [f"{stage.namespace}:{n}:fence" for n in range(self.servers)]
        for counter, fence in zip(self.counters, initial_counts, strict=True):
            self.redis.set(counter, fence)
        self.holders: dict[str, int] = {}
        self.gate = 0
        self.written: list[str] = []

    def holder(self, name: str, reach: tuple[int, ...]) -> Actor:
        """Return an actor that acquires the lock from the servers in ``reach`` and then writes."""

        def vote(server: int) -> int:
            """SET lock NX PX, INCR fence at one server"""
            if self.redis.set(self.locks[server], name, nx=True, px=600_000):
                return int(self.redis.incr(self.counters[server]))
            return 0

        def enter(votes: list[int]) -> None:
            """The client holds the lock if it has a majority."""
            if sum(map(bool, votes)) > self.servers // 2:
                self.holders[name] = max(votes)

        def write() -> None:
            """Write to the resource, which rejects a token lower than the highest it has seen."""
            fence = self.holders.get(name, 0)
            if fence and fence >= self.gate:
                self.gate = fence
                self.written.append(name)

        async def actor(io: SimPort) -> None:
            votes = [await io.call(vote, server) for server in reach]
            await io.call(enter, votes)
            await io.call(write)

        return actor

    def world(self, server: int) -> Actor:
        """Return an actor that restarts a server."""

        def empty() -> None:
            """A server restarts without its data."""
            self.redis.delete(self.locks[server], self.counters[server])

        return lambda io: io.call(empty)

    def picture(self) -> dict[str, str]:
        votes = [self.redis.get(lock) or "–" for lock in self.locks]
        holders = ", ".join(f"{owner} (fence {fence})" for owner, fence in self.holders.items())
        return {"votes": " ".join(votes), "holds": holders or "nobody"}


class FencepostQuorum(Design):
    """A fencepost quorum whose servers are initialized and may vote.

    Args:
        stage: The server namespace.
        servers: The number of servers.
        gate: Whether the protected resource checks fencing tokens.
    """

    def __init__(self, stage: Stage, servers: int, *, gate: bool = True) -> None:
        namespaces = [f"{stage.namespace}s{n}" for n in range(servers)]
        keys = tuple(lock_keys(namespace, "x") for namespace in namespaces)
        incarnations = tuple(incarnation_key(namespace) for namespace in namespaces)
        super().__init__(stage)
        self.gate = gate
        self.requests = QuorumRequests(keys, incarnations, MAX_TTL)
        self.target = QuorumTarget("x", keys[0], requests=self.requests)
        for key in incarnations:
            run_sync(stage.port.run(self.requests.scripts.init((key,), (0, 0, 0, 30_000, SERVER))))
        self.holders: dict[str, Any] = {}
        self.messages: dict[str, str] = {}
        self.written: list[str] = []

    def holder(
        self, name: str, order: tuple[int, ...], *, renews: bool = False, tries: int = 1
    ) -> Actor:
        """Return an actor that acquires the lock and writes. Its requests arrive in ``order``."""

        def enter(grant: Grant) -> None:
            """The client now holds the lock."""
            self.holders[name] = grant

        def learn() -> None:
            """The renewal reports that the lease is lost."""
            self.messages[name] = f"{name} learned that it has lost the lock"

        def write() -> None:
            """Write to the resource, with a fencing check if it has one."""
            grant = self.holders.get(name)
            if grant is None:
                return
            if not self.gate:
                self.written.append(name)
                return
            lease = FencingToken(grant.fence, name)
            try:
                self.stage.client.fenced_set(f"{{{self.stage.namespace}}}:r", name, lease)
                self.written.append(name)
            except FenceRefused as error:
                self.messages[f"{name} writes"] = (
                    f"rejected: the resource has seen token {error.fence}"
                )

        async def actor(sim: SimPort) -> None:
            io: Any = SimFanout(sim, order)
            for _ in range(tries):
                request = AcquireRequest(sim.token(), name, 10.0, 0.0)
                attempt = self.target.new_attempt()
                try:
                    grant = await protocol.acquire(io, self.target, request, NullWaiter(), attempt)
                except FencepostError as error:
                    self.messages[name] = f"{type(error).__name__}: {error}"
                    continue
                await sim.call(enter, grant)
                break
            else:
                return
            if renews:
                due = Renewal(self.target, request.attempt, 10.0, name, grant.fence)
                [answer] = await protocol.maintain(io, [due], [])
                if isinstance(answer, Lost):
                    await sim.call(learn)
            await sim.call(write)

        return actor

    def world(self, server: int, *then: str) -> Actor:
        """Return an actor that restarts a server and then runs ``later`` or ``forward``."""
        keys, incarnation = self.requests.keys[server], self.requests.incarnations[server]

        def empty() -> None:
            """A server restarts without its data."""
            self.redis.delete(keys.lock, keys.record, keys.fences, incarnation)

        def later() -> None:
            """The maximum TTL passes, so the votes expire and the quarantine ends."""
            self.redis.delete(*(key for k in self.requests.keys for key in (k.lock, k.record)))
            self.redis.hset(incarnation, "since", 0)

        def forward() -> None:
            """The restarted server's clock jumps forward, which ends its quarantine early."""
            self.redis.hset(incarnation, "since", 0)

        async def actor(io: SimPort) -> None:
            await io.call(empty)
            for step in then:
                await io.call({"later": later, "forward": forward}[step])

        return actor

    def picture(self) -> dict[str, str]:
        found = run_sync(self.stage.port.all(self.requests.plain(LockTarget.inspect_call)))
        votes = [state.owner if isinstance(state, Holder) else "–" for state in found]
        voting = [
            "yes" if self.redis.hget(b, "open") == "1" else "no" for b in self.requests.incarnations
        ]
        holders = ", ".join(
            f"{owner} (fence {grant.fence})" for owner, grant in self.holders.items()
        )
        return {
            "votes": " ".join(votes),
            "may vote": " ".join(voting),
            "holds": holders or "nobody",
        }


class FencingToken:
    """The lease attributes that a fenced write needs."""

    def __init__(self, fence: int, token: str) -> None:
        self.fence, self.token, self.name = fence, token, "x"
