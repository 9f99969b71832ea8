"""Quorum actors and invariants for the explorer. One server simulates all, with separate keys."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any

from fencepost._core.keys import incarnation_key, lock_keys
from fencepost._core.port import Cancelled
from fencepost.errors import FencepostError
from fencepost.lock.protocol import AcquireCleanup, AcquireRequest, Renewal
from fencepost.lock.quorum import protocol
from fencepost.lock.quorum.protocol import QuorumTarget
from fencepost.lock.quorum.requests import QuorumRequests
from fencepost.lock.quorum.scripts import VOTE_SCRIPTS, VoteScripts
from fencepost.lock.scripts import Lost, Renewed
from fencepost.testing import Cell, Move, ServerState, SimPort, View
from fencepost.testing.sim.fanout import SimFanout
from support.worlds.lock import History, NullWaiter

Actor = Callable[[SimPort], Coroutine[Any, Any, Any]]
MAX_TTL = 30.0
IDENTITY = "a0:b0"


class QuorumWorld:
    """One quorum lock and its actors.

    Args:
        scripts: The quorum scripts, possibly mutated.
        servers: The number of servers.
        highs: Each server's initial highest token, or None for an empty server.
        alone: No lease expires, so any overlap is a violation.
        protocol: The protocol module.
    """

    def __init__(
        self,
        scripts: VoteScripts = VOTE_SCRIPTS,
        *,
        servers: int = 3,
        highs: Sequence[int | None] = (),
        alone: bool = True,
        protocol: Any = protocol,
    ) -> None:
        spaces = [f"t{number}" for number in range(servers)]
        self.locks = tuple(lock_keys(space, "x") for space in spaces)
        self.incarnations = tuple(incarnation_key(space) for space in spaces)
        requests = QuorumRequests(self.locks, self.incarnations, MAX_TTL, scripts)
        self.target = QuorumTarget("x", self.locks[0], requests=requests)
        self.servers = servers
        self.highs = tuple(highs) or (0,) * servers
        self.alone = alone
        self.protocol = protocol
        self.seen = Cell(History())
        self.ended: Cell[frozenset[str]] = Cell(frozenset())

    @property
    def cells(self) -> tuple[Any, ...]:
        return (self.seen, self.ended)

    @property
    def setup(self) -> list[tuple[Any, ...]]:
        """The commands that let the non-empty servers vote."""
        return [
            ("HSET", key, "id", IDENTITY, "since", 0, "max_ttl", 30000, "open", 1, "high", high)
            for key, high in zip(self.incarnations, self.highs, strict=True)
            if high is not None
        ]

    # Actors

    def holds(
        self,
        order: tuple[int, ...] = (),
        *,
        undoes: bool = True,
        releases: bool = True,
        renews: int = 0,
        after: Callable[[View], bool] | None = None,
        clock_ms: float = 0.0,
        wait: float = 0.0,
        floor: int = 0,
        in_doubt: bool = False,
    ) -> Actor:
        """Return an actor that acquires, renews, works and releases, as the public API does."""
        target, seen, quorum = self.target, self.seen, self.protocol
        arrive = order or tuple(range(self.servers))

        def before() -> int:
            """Return the highest token that was issued before this attempt."""
            return max((fence for _, fence in seen.state.taken), default=0)

        def enter(name: str, attempt: str, fence: int, least: int) -> None:
            state = seen.state
            wrong = state.wrong
            if self.alone and state.inside:
                wrong = wrong or f"{name} overlaps {state.inside[0]}"
            if fence <= least or fence in {drawn for _, drawn in state.taken}:
                wrong = wrong or f"{name} got fence {fence} after {state.taken[-1]}"
            seen.state = History(
                (*state.taken, (attempt, fence)), (*state.inside, name), False, wrong
            )

        def leave(name: str) -> None:
            left = tuple(other for other in seen.state.inside if other != name)
            seen.state = dataclasses.replace(seen.state, inside=left)

        def passed(fence: int) -> bool:
            """Return whether a later holder has acquired the lock."""
            return any(drawn > fence for _, drawn in seen.state.taken)

        def trust(name: str) -> None:
            """Record that a renewal succeeded although a later holder had acquired the lock."""
            wrong = seen.state.wrong or f"{name} was renewed after {seen.state.taken[-1]}"
            seen.state = dataclasses.replace(seen.state, wrong=wrong)

        async def actor(sim: SimPort) -> Any:
            result = await hold(sim)
            if sim.name == "a":  # Unblock actors whose condition can no longer occur.
                await sim.call(self._end, sim.name)
            return result

        async def hold(sim: SimPort) -> Any:
            if after is not None:
                await sim.until(lambda view: after(view) or "a" in self.ended.state, "when")
            io: Any = SimFanout(sim, arrive, clock_ms)
            request = AcquireRequest(sim.token(), sim.name, 10.0, wait, floor=floor)
            progress, least = target.new_attempt(), await sim.call(before)
            progress.in_doubt = in_doubt
            try:
                grant = await quorum.acquire(io, target, request, NullWaiter(), progress)
            except (FencepostError, Cancelled) as error:
                if undoes:
                    await self._undo(io, progress.to_undo(request.attempt))
                return type(error).__name__
            attempt, lost = grant.attempt, False
            await sim.call(enter, sim.name, attempt, grant.fence, least)
            for _ in range(renews):
                due = Renewal(target, attempt, 10.0, sim.name, grant.fence)
                behind = await sim.call(passed, grant.fence)
                [answer] = await quorum.maintain(io, [due], [])
                if isinstance(answer, Lost):
                    lost = True
                    break
                if isinstance(answer, Renewed) and behind:
                    await sim.call(trust, sim.name)
                progress.in_doubt = progress.in_doubt or not getattr(answer, "settled", False)
            await sim.call(leave, sim.name)
            if not releases:
                return grant.fence
            left: list[bool] = []
            try:
                await quorum.release(io, target, attempt, progress, lambda: left.append(True))
            except (FencepostError, Cancelled):
                left.append(True)
            if undoes:
                names = progress.to_undo(attempt)
                await self._undo(io, names if left or lost else names[1:])
            return grant.fence

        return actor

    def _end(self, name: str) -> None:
        self.ended.state = self.ended.state | {name}

    async def _undo(self, io: Any, attempts: Iterable[str]) -> None:
        for attempt in attempts:
            for _ in range(3):
                [answer] = await self.protocol.maintain(
                    io, [], [AcquireCleanup(self.target, attempt)]
                )
                if not isinstance(answer, Exception):
                    break

    def delayed_request(self, attempt: str, server: int, what: str = "vote") -> Actor:
        """Return an actor that delivers a delayed request to one server."""
        requests, request = self.target.requests, AcquireRequest(attempt, "straggler", 10.0, 0.0)

        async def actor(sim: SimPort) -> None:
            if what == "vote":
                await sim.run(requests.votes(request, 0)[server])
            else:
                await sim.run(
                    requests.renew(server, Renewal(self.target, attempt, 10.0, "s", 1), rejoin=True)
                )

        return actor

    def contacts(self, server: int) -> Actor:
        """Return an actor that contacts a server, which starts a pending quarantine."""

        async def actor(sim: SimPort) -> None:
            await sim.run(self.target.requests.status()[server])

        return actor

    def force_releases(self, *servers: int) -> Actor:
        """Return an actor that force-releases the lock on some servers."""
        scripts, locks = self.target.requests.scripts, self.locks

        async def actor(sim: SimPort) -> None:
            for number in servers:
                keys = locks[number]
                await sim.run(
                    scripts.force_release((keys.lock, keys.queue, keys.alive), (keys.channel,))
                )

        return actor

    # Server failures

    def restarts_empty(self, server: int, times: int = 1) -> Move:
        """Restart a server without data."""

        def choices(state: ServerState, memory: Any) -> Iterable[tuple[str, ServerState, Any]]:
            names = [name for name in state.by_name() if self._of(name, server)]
            if names:
                yield "empty", state.without(*names), None

        return Move(choices, times)

    def loses_its_tail(self, server: int) -> Move:
        """Restart a server with an older snapshot of its data."""

        def choices(state: ServerState, memory: Any) -> Iterable[tuple[str, ServerState, Any]]:
            if memory is None:
                yield "synced", state, self._words(state, server)
            else:
                others = tuple(
                    word
                    for entry in _entries(state.words)
                    if not self._of(entry[0].decode(), server)
                    for word in entry
                )
                old = self._with_other_identity(memory, server)
                merged = sorted([*_entries(others), *_entries(old)], key=lambda entry: entry[0])
                yield "lost", state._replace(words=tuple(w for e in merged for w in e)), memory

        return Move(choices, 2)

    def waits(self, times: int = 1) -> Move:
        """Advance time past every lease and quarantine."""

        def choices(state: ServerState, memory: Any) -> Iterable[tuple[str, ServerState, Any]]:
            locks = {keys.lock for keys in self.locks}
            ended = [name for name in state.by_name() if name in locks]
            later = state.without(*ended)._replace(clock_ms=state.clock_ms + 30_000)
            yield "later", later, None

        return Move(choices, times)

    def _of(self, name: str, server: int) -> bool:
        return name.startswith((f"{{t{server}:", f"{{t{server}}}"))

    def _words(self, state: ServerState, server: int) -> tuple[bytes, ...]:
        return tuple(
            word
            for entry in _entries(state.words)
            if self._of(entry[0].decode(), server)
            for word in entry
        )

    def _with_other_identity(self, words: tuple[bytes, ...], server: int) -> tuple[bytes, ...]:
        """Change the stored identity, so that the data appears to come from another process."""
        return tuple(b"a9:b9" if word == IDENTITY.encode() else word for word in words)

    # Invariants

    def invariant(self, view: View) -> str | None:
        return self.seen.state.wrong or None

    def nothing_left(self, view: View) -> str | None:
        """Check that no vote or waiter remains after all actors have finished."""
        for number, keys in enumerate(self.locks):
            for key in (keys.lock, keys.queue, keys.alive):
                if key in view.keys:
                    return f"server {number} has an orphaned vote: {view.value(key)}"
        return None


def _entries(words: tuple[bytes, ...]) -> Iterable[tuple[bytes, ...]]:
    at = 0
    while at < len(words):
        size = int(words[at + 3])
        yield words[at : at + 4 + size]
        at += 4 + size
