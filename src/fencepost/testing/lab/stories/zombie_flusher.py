"""A stalled worker resumes after another worker has applied newer changes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fencepost.testing.lab.designs.likes import FencepostLikes
from fencepost.testing.lab.designs.likes_baseline import BaselineLikes
from fencepost.testing.lab.story import Column, Scene, Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play
    from fencepost.testing.sim.port import SimPort
    from fencepost.testing.sim.scenario import Actor


class Locked(BaselineLikes):
    """The baseline design with workers that hold a redis-py lock."""

    def locked_worker(self) -> Actor:
        """Return an actor that applies one event while holding the lock."""
        lock: Any = self.redis.lock(f"{self.stage.namespace}:lock", timeout=30, blocking=False)

        def acquire() -> bool:
            """Lock.acquire: SET lock NX PX 30000"""
            return bool(lock.acquire())

        def release() -> str:
            """Lock.release: DEL lock if this worker still owns it."""
            try:
                lock.release()
            except Exception as error:
                return f"{type(error).__name__}: the write has already happened"
            return "released"

        async def protocol(io: SimPort) -> None:
            if await io.call(acquire):
                event = await io.call(self.pop)
                if event is not None:
                    await io.call(self.apply, event)
                await io.call(release)

        return protocol

    def unlock(self) -> None:
        """The lock expires while its holder is paused."""
        self.redis.delete(f"{self.stage.namespace}:lock")


def _baseline(stage: Stage, locked: bool) -> Scene:
    design = Locked(stage, "ben")
    worker = design.locked_worker if locked else design.worker
    actors = {
        "ann": design.click("ann", True),
        "zombie": worker(),
        "later": design.click("ann", False),
        "world": design.steps("unlock"),
        "next": worker(),
    }

    def check_result(play: Play) -> Verdict:
        if "ann" not in stage.rows(design.item):
            return Verdict(True, "ann's unlike is in the database")
        return Verdict(
            False, "the stalled worker overwrote the unlike, so the database keeps the like"
        )

    return design.scene(check_result, **actors)


def _fencepost(stage: Stage) -> Scene:
    design = FencepostLikes(stage, "ben")
    actors = {
        "ann": design.click("ann", True),
        "zombie": design.flusher(),
        "later": design.click("ann", False),
        "next": design.flusher(),
    }

    def check_result(play: Play) -> Verdict:
        if stage.rows(design.item) == {"ben"} and stage.count(design.item) == 1:
            return Verdict(
                True,
                "SQL rejected the stalled flusher's fencing token, and nothing was left to flush",
            )
        return Verdict(False, f"the database has {sorted(stage.rows(design.item))}")

    return design.scene(check_result, **actors)


STORY = Story(
    name="zombie-flusher",
    race="R24",
    title="A stalled worker wakes up and writes",
    sense=(
        "A worker pauses between reading an event and writing it, while another worker applies a "
        "newer event. A lock with a TTL does not help, because it expires during the pause and "
        "the database never checks it."
    ),
    columns=(
        Column(
            name="pop",
            kind="usual",
            title="two workers on one queue",
            by="redis-py",
            schedule="ann.exists ann.like zombie.pop later.exists later.unlike next.pop next.apply zombie.apply",
            scene=lambda stage: _baseline(stage, locked=False),
        ),
        Column(
            name="lock",
            kind="fix",
            title="add a lock with a TTL",
            by="redis-py",
            schedule="ann.exists ann.like zombie.acquire zombie.pop later.exists later.unlike world.unlock "
            "next.acquire next.pop next.apply next.release zombie.apply zombie.release",
            scene=lambda stage: _baseline(stage, locked=True),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="SQL checks a fencing token in the same transaction",
            by="fencepost",
            schedule="ann.set zombie.claim later.set next.claim next.commit next.ack zombie.commit zombie.claim",
            scene=_fencepost,
        ),
    ),
)
