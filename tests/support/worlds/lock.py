"""Lock actors and invariants for the explorer."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from fencepost._core.keys import lock_keys
from fencepost._core.port import Cancelled, run_sync
from fencepost.errors import FencepostError
from fencepost.lock import protocol
from fencepost.lock.protocol import (
    OVERTAKES,
    AcquireAttempt,
    AcquireCleanup,
    AcquireRequest,
    LockTarget,
    Renewal,
)
from fencepost.lock.scripts import SCRIPTS, Acquired, Lost, Scripts
from fencepost.testing import Cell, Move, ScratchServer, ServerState, SimPort, View, restart_empty

Actor = Callable[[SimPort], Coroutine[Any, Any, Any]]


def make_target(namespace: str = "t", name: str = "x", scripts: Scripts = SCRIPTS) -> LockTarget:
    return LockTarget(name, lock_keys(namespace, name), scripts)


@dataclasses.dataclass(frozen=True)
class NullWaiter:
    """A waiter that receives no notifications and never sleeps."""

    def listen(self) -> None: ...

    def wait(self, seconds: float) -> None: ...

    def close(self) -> None: ...


@dataclasses.dataclass(frozen=True)
class History:
    """The history of a lock.

    Args:
        taken: The attempt and the token of each acquisition, in order.
        inside: The actors that are in the critical section.
        both: Whether two actors have overlapped.
        wrong: The first violation.
    """

    taken: tuple[tuple[str, int], ...] = ()
    inside: tuple[str, ...] = ()
    both: bool = False
    wrong: str = ""


class LockWorld:
    """One lock and its actors.

    Args:
        scripts: The lock scripts, possibly mutated.
        alone: No lease expires, so any overlap is a violation.
    """

    def __init__(self, scripts: Scripts = SCRIPTS, *, alone: bool = True) -> None:
        self.target = make_target(scripts=scripts)
        self.keys = self.target.keys
        self.alone = alone
        self.seen = Cell(History())

    @property
    def cells(self) -> tuple[Any, ...]:
        return (self.seen,)

    @property
    def observe(self) -> dict[str, Any]:
        return {self.target.scripts.acquire.contract.verb: self._acquired}

    def _acquired(self, name: str, call: Any, answer: Any) -> None:
        if not isinstance(answer, Acquired):
            return
        attempt, seen = call.args[0], self.seen.state
        before = dict(seen.taken)
        if attempt in before:
            if before[attempt] != answer.fence:  # The attempt lost the lock and acquired it again.
                self._take(attempt, answer.fence)
            return
        self._take(attempt, answer.fence)

    def _take(self, attempt: str, fence: int) -> None:
        seen = self.seen.state
        wrong = seen.wrong
        if seen.taken and fence <= seen.taken[-1][1]:
            wrong = wrong or f"{attempt} got fence {fence} after {seen.taken[-1]}"
        self.seen.state = dataclasses.replace(
            seen, taken=(*seen.taken, (attempt, fence)), wrong=wrong
        )

    # Actors

    def make_request(self, io: SimPort, **more: Any) -> AcquireRequest:
        settings = {"ttl": 10.0, "wait": 0.0, "overtakes": OVERTAKES, **more}
        return AcquireRequest(io.token(), io.name, **settings)

    def conflicts(self, inside: tuple[str, ...], name: str) -> bool:
        """Return whether the current holders should exclude ``name``."""
        return bool(inside)

    def holds(
        self,
        *,
        target: LockTarget | None = None,
        in_doubt: bool = False,
        undoes: bool = True,
        after: str = "",
        **overrides: Any,
    ) -> Actor:
        """Return an actor that acquires, works and releases, as the public API does.

        Args:
            target: Overrides the world's target.
            in_doubt: Start as if an earlier request had got no reply.
            undoes: Clean up abandoned and doubtful attempts.
            after: Start only once an earlier lease has expired.
            **overrides: Fields of the acquire request.
        """
        seen = self.seen
        target = self.target if target is None else target

        def enter(name: str) -> None:
            state = seen.state
            both = self.alone and self.conflicts(state.inside, name)
            wrong = state.wrong or (f"{name} overlaps {state.inside[0]}" if both else "")
            seen.state = dataclasses.replace(
                state,
                inside=(*state.inside, name),
                both=state.both or bool(state.inside),
                wrong=wrong,
            )

        def leave(name: str) -> None:
            left = tuple(other for other in seen.state.inside if other != name)
            seen.state = dataclasses.replace(seen.state, inside=left)

        async def actor(io: SimPort) -> Any:
            if after:
                await io.until(
                    lambda view: bool(seen.state.taken) and self.keys.lock not in view.keys, "gone"
                )
            request = self.make_request(io, **overrides)
            progress = AcquireAttempt(open=in_doubt, in_doubt=in_doubt)
            cleanup = AcquireCleanup(target, request.attempt)
            try:
                grant = await protocol.acquire(io, target, request, NullWaiter(), progress)
            except (FencepostError, Cancelled) as error:
                if progress.open and undoes:
                    await protocol.undo(io, cleanup, tries=3)
                return type(error).__name__
            try:
                await io.call(enter, io.name)
                await io.call(leave, io.name)
            except Cancelled:
                pass  # The end of a block still releases the lock.
            try:
                kept = await protocol.release(io, target, request.attempt, AcquireAttempt(), int)
            except (FencepostError, Cancelled):
                kept, progress.in_doubt = True, True
            if progress.in_doubt and undoes:
                await protocol.undo(io, cleanup, tries=3)
            return grant.fence if kept else "lost"

        return actor

    def delayed_request(self, attempt: str, times: int = 1, **overrides: Any) -> Actor:
        """Return an actor that delivers delayed duplicates of an acquire request."""

        async def actor(io: SimPort) -> None:
            settings = {"ttl": 10.0, "wait": 0.0, **overrides}
            for _ in range(times):
                await io.run(
                    self.target.acquire_call(AcquireRequest(attempt, "straggler", **settings))
                )

        return actor

    def renews(self, attempt: str, times: int = 1) -> Actor:
        """Return an actor that renews an attempt's lease."""

        async def actor(io: SimPort) -> Any:
            for _ in range(times):
                answer: Any
                [answer] = await protocol.maintain(io, [Renewal(self.target, attempt, 10.0)], [])
                if isinstance(answer, Lost):
                    return "lost"
            return "kept"

        return actor

    def force_releases(self) -> Actor:
        """Return an actor that force-releases the lock."""

        async def actor(io: SimPort) -> Any:
            return await self.target.force_release(io)

        return actor

    # Invariants

    def invariant(self, view: View) -> str | None:
        return self.seen.state.wrong or None

    def nothing_left(self, view: View) -> str | None:
        """Check that no holder or waiter remains after all actors have finished."""
        for key, what in (
            (self.keys.lock, "has an orphaned holder"),
            (self.keys.queue, "has an orphaned waiter"),
            (self.keys.alive, "has an orphaned waiter"),
        ):
            if key in view.keys:
                return f"the lock {what}: {view.value(key)}"
        return None


def empty_restart_a_moment_later(times: int = 1) -> Move:
    """Restart the server without data and with a slightly later clock."""
    inner = restart_empty(times)

    def choices(state: ServerState, memory: Any) -> Iterable[tuple[str, ServerState, Any]]:
        for label, became, remembered in inner.choices(state, memory):
            yield label, became._replace(clock_ms=state.clock_ms + 1), remembered

    return Move(choices, times)


def take_step(scratch: ScratchServer, step: Any) -> Any:
    """Execute one protocol step on a real server."""
    if step.kind == "run":
        return run_sync(scratch.port.run(step.calls[0]))
    return step.fn(*step.args) if step.kind == "call" else None
