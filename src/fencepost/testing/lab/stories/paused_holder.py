"""The holder of a lock is paused between its check and its write, for longer than its lease lasts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fencepost._core.keys import lock_keys
from fencepost.errors import FenceRefused
from fencepost.lock.protocol import AcquireAttempt, AcquireRequest, Grant, LockTarget, acquire
from fencepost.testing.lab.story import Column, Scene, Story, Verdict
from fencepost.testing.lab.voters import Deaf, Drawn

if TYPE_CHECKING:
    from collections.abc import Callable

    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play
    from fencepost.testing.sim.port import SimPort
    from fencepost.testing.sim.scenario import Actor


class _Room:
    """A lock, and what it protects: bob writes after ann, so his word must stand."""

    def __init__(self, stage: Stage, lock: str) -> None:
        self.stage, self.redis, self.lock = stage, stage.redis, lock
        self.resource = f"{{{stage.namespace}}}:r"
        self.refused: list[str] = []

    def pause(self) -> None:
        """ann is paused until its lease is over"""
        self.redis.delete(self.lock)

    def scene(self, holds: Callable[[str], Actor]) -> Scene:
        async def world(io: SimPort) -> None:
            await io.call(self.pause)

        actors = {"ann": holds("ann"), "bob": holds("bob"), "world": world}
        return Scene(actors=actors, picture=self.picture, verdict=self.judge)

    def picture(self) -> dict[str, str]:
        return {
            "lock": "held" if self.redis.exists(self.lock) else "free",
            "written by": self.redis.get(self.resource) or "nobody",
        }

    def judge(self, play: Play) -> Verdict:
        if self.redis.get(self.resource) == "ann":
            return Verdict(
                False, "ann looked, was paused, and wrote over what bob had written since"
            )
        return Verdict(self.refused == ["ann"], "ann came too late, and the gate refused it")


def _usual(stage: Stage) -> Scene:
    room = _Room(stage, f"{stage.namespace}:lock")

    def take(name: str) -> None:
        """SET lock NX PX"""
        room.redis.set(room.lock, name, nx=True, px=600_000)

    def owns(name: str) -> bool:
        """GET lock: it is still its own"""
        return bool(room.redis.get(room.lock) == name)

    def write(name: str) -> None:
        """it writes"""
        room.redis.set(room.resource, name)

    def holds(name: str) -> Actor:
        async def actor(io: SimPort) -> None:
            await io.call(take, name)
            if await io.call(owns, name):
                await io.call(write, name)

        return actor

    return room.scene(holds)


def _ours(stage: Stage, *, gate: bool) -> Scene:
    place = LockTarget("x", lock_keys(stage.namespace, "x"))
    room = _Room(stage, place.keys.lock)

    def check(io: Any, grant: Grant) -> bool:
        """its lease stands, by its own clock"""
        return bool(io.now() < grant.until)

    def write(name: str, grant: Grant) -> None:
        """it writes, through the gate if there is one"""
        if not gate:
            room.redis.set(room.resource, name)
            return
        try:
            stage.client.fenced_set(room.resource, name, Drawn(grant.fence, name))
        except FenceRefused:
            room.refused.append(name)

    def holds(name: str) -> Actor:
        async def actor(io: SimPort) -> None:
            ask = AcquireRequest(io.token(), name, 600.0, 0.0)
            grant = await acquire(io, place, ask, Deaf(), AcquireAttempt())
            if await io.call(check, io, grant):
                await io.call(write, name, grant)

        return actor

    return room.scene(holds)


_LEASES = "ann.acquire ann.check world.pause bob.acquire bob.check bob.write ann.write"

STORY = Story(
    name="paused-holder",
    title="A holder is paused between its check and its write",
    sense=(
        "Between a look at a lock and the act that it allows lies time, and a process may be paused there for longer "
        "than any lease lasts. No lock can close that gap, on one server or on five: only the resource can."
    ),
    columns=(
        Column(
            name="asks",
            kind="usual",
            title="it asks if the lock is still its own, then writes",
            by="redis-py",
            schedule="ann.take ann.owns world.pause bob.take bob.owns bob.write ann.write",
            scene=_usual,
        ),
        Column(
            name="no-gate",
            kind="fix",
            title="a lease with a deadline, but no gate",
            by="fencepost without a gate",
            schedule=_LEASES,
            scene=lambda stage: _ours(stage, gate=False),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="a gate compares fences in the step that writes",
            by="fencepost",
            schedule=_LEASES,
            scene=lambda stage: _ours(stage, gate=True),
        ),
    ),
)
