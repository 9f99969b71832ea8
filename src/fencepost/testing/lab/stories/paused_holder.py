"""A lock holder pauses between its check and its write until its lease expires."""

from typing import Any

from fencepost._core.keys import lock_keys
from fencepost.errors import FenceRefused
from fencepost.lock.protocol import AcquireAttempt, AcquireRequest, Grant, LockTarget, acquire
from fencepost.testing.lab.designs.base import Design
from fencepost.testing.lab.designs.quorum import FencingToken, NullWaiter
from fencepost.testing.lab.story import Scene, Stage, Story, Verdict, fix, ours, usual
from fencepost.testing.sim.play import Play
from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor


class _LockedResource(Design):
    """A resource behind a lock. Bob acquires the lock last, so his write must remain."""

    def __init__(self, stage: Stage, lock: str) -> None:
        super().__init__(stage)
        self.lock = lock
        self.resource = f"{{{stage.namespace}}}:r"
        self.refused: list[str] = []

    def pause(self) -> None:
        """Ann pauses until her lease expires."""
        self.redis.delete(self.lock)

    def race(self, holder: Actor) -> Scene:
        return self.scene(self.check_result, ann=holder, bob=holder, world=self.steps("pause"))

    def picture(self) -> dict[str, str]:
        return {
            "lock": "held" if self.redis.exists(self.lock) else "free",
            "written by": self.redis.get(self.resource) or "nobody",
        }

    def check_result(self, play: Play) -> Verdict:
        if self.redis.get(self.resource) == "ann":
            return Verdict(False, "ann checked the lock, paused, and then overwrote bob's write")
        return Verdict(
            self.refused == ["ann"], "the resource rejected ann's outdated fencing token"
        )


def _baseline(stage: Stage) -> Scene:
    locked = _LockedResource(stage, f"{stage.namespace}:lock")

    def take(name: str) -> None:
        """SET lock NX PX"""
        locked.redis.set(locked.lock, name, nx=True, px=600_000)

    def owns(name: str) -> bool:
        """GET lock to check ownership."""
        return bool(locked.redis.get(locked.lock) == name)

    def write(name: str) -> None:
        """Write to the resource."""
        locked.redis.set(locked.resource, name)

    async def holder(io: SimPort) -> None:
        await io.call(take, io.name)
        if await io.call(owns, io.name):
            await io.call(write, io.name)

    return locked.race(holder)


def _fencepost(stage: Stage, *, gate: bool) -> Scene:
    target = LockTarget("x", lock_keys(stage.namespace, "x"))
    locked = _LockedResource(stage, target.keys.lock)

    def check(io: Any, grant: Grant) -> bool:
        """Check the lease's deadline on the local clock."""
        return bool(io.now() < grant.until)

    def write(name: str, grant: Grant) -> None:
        """Write to the resource, with a fencing check if it has one."""
        if not gate:
            locked.redis.set(locked.resource, name)
            return
        try:
            stage.client.fenced_set(locked.resource, name, FencingToken(grant.fence, name))
        except FenceRefused:
            locked.refused.append(name)

    async def holder(io: SimPort) -> None:
        request = AcquireRequest(io.token(), io.name, 600.0, 0.0)
        grant = await acquire(io, target, request, NullWaiter(), AcquireAttempt())
        if await io.call(check, io, grant):
            await io.call(write, io.name, grant)

    return locked.race(holder)


_LEASE_SCHEDULE = "ann.acquire ann.check world.pause bob.acquire bob.check bob.write ann.write"

STORY = Story(
    name="paused-holder",
    title="A holder is paused between its check and its write",
    sense=(
        "A process can pause after checking its lock and resume after the lease has expired. No "
        "lock can prevent this, however many servers it uses. The resource must reject the "
        "outdated holder."
    ),
    columns=(
        usual(
            name="asks",
            title="check the lock, then write",
            schedule="ann.take ann.owns world.pause bob.take bob.owns bob.write ann.write",
            scene=_baseline,
        ),
        fix(
            name="no-gate",
            title="a lease deadline without a fencing check",
            by="fencepost without a gate",
            schedule=_LEASE_SCHEDULE,
            scene=lambda stage: _fencepost(stage, gate=False),
        ),
        ours(
            title="check the fencing token and write atomically",
            schedule=_LEASE_SCHEDULE,
            scene=lambda stage: _fencepost(stage, gate=True),
        ),
    ),
)
