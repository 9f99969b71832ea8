"""Races between the workers that write queued likes to SQL."""

from typing import Any

from fencepost.testing.lab import story
from fencepost.testing.lab.designs.likes import BaselineLikes, FencepostLikes
from fencepost.testing.sim.play import Play
from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor


def _like_then_unlike(
    design: BaselineLikes | FencepostLikes, check_result: story.Check, **workers: Actor
) -> story.Scene:
    """Return a scene in which ann likes the item, and later unlikes it."""
    like, unlike = design.click("ann", True), design.click("ann", False)
    return design.scene(check_result, ann=like, later=unlike, **workers)


def _unlike_is_saved(design: BaselineLikes, failure: str) -> story.Check:
    success = "ann's unlike is in the database"
    return lambda play: story.verdict("ann" not in design.stage.rows(design.item), success, failure)


def _only_ben_remains(design: FencepostLikes, success: str) -> story.Check:
    def check_result(play: Play) -> story.Verdict:
        rows, count = sorted(design.stage.rows(design.item)), design.stage.count(design.item)
        flushed = (rows, count) == (["ben"], 1) and not design.has_pending("ann")
        return story.verdict(flushed, success, f"the database has {rows}, {count}")

    return check_result


def _popped(stage: story.Stage) -> story.Scene:
    design = BaselineLikes(stage, "ben")
    return design.scene(
        lambda play: story.verdict(
            "ann" in stage.rows(design.item),
            "ann's like is in the database",
            "ann's like was lost with the worker and never reached the database",
        ),
        ann=design.click("ann", True),
        worker=design.worker(),
        next=design.worker(),
        world=design.steps("expire"),
        page=design.page("ann"),
    )


def _moved(stage: story.Stage) -> story.Scene:
    design = BaselineLikes(stage, "ben")
    failure = "the recovered like was applied after the unlike, so the database keeps it"
    workers = dict.fromkeys(("worker", "next", "last"), design.worker(reliable=True))
    return _like_then_unlike(
        design, _unlike_is_saved(design, failure), world=design.steps("requeue"), **workers
    )


def _journalled(stage: story.Stage) -> story.Scene:
    design = FencepostLikes(stage, "ben")
    success = "the like and the unlike were applied in order, despite the crash"
    workers = dict.fromkeys(("worker", "next", "last"), design.worker())
    return _like_then_unlike(design, _only_ben_remains(design, success), **workers)


RPOP_CRASH = story.Story(
    name="rpop-crash",
    race="R19",
    title="A worker crashes while processing an event",
    sense=(
        "A worker that crashes before its commit loses the event that it popped. A reliable queue"
        " recovers the event, but may apply it after newer ones. The older event then wins."
    ),
    columns=(
        story.usual(
            name="pop",
            title="LPOP, then COMMIT",
            schedule="ann.exists ann.like worker.pop worker.crash next.pop world.expire "
            "page.exists page.select page.fill page.show",
            scene=_popped,
        ),
        story.fix(
            name="reliable-queue",
            title="LMOVE, and requeue after a crash",
            schedule="ann.exists ann.like worker.move worker.apply worker.crash later.exists later.unlike "
            "next.move next.apply next.ack world.requeue last.move last.apply last.ack",
            scene=_moved,
        ),
        story.ours(
            title="changes stay in the journal until they are committed",
            schedule="ann.set worker.claim worker.commit worker.crash later.set "
            "next.claim next.commit next.ack last.claim",
            scene=_journalled,
        ),
    ),
)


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


def _stalled(stage: story.Stage, locked: bool) -> story.Scene:
    design = Locked(stage, "ben")
    failure = "the stalled worker overwrote the unlike, so the database keeps the like"
    worker = design.locked_worker if locked else design.worker
    actors = {"zombie": worker(), "world": design.steps("unlock"), "next": worker()}
    return _like_then_unlike(design, _unlike_is_saved(design, failure), **actors)


def _fenced(stage: story.Stage) -> story.Scene:
    design = FencepostLikes(stage, "ben")
    success = "SQL rejected the stalled flusher's fencing token, and nothing was left to flush"
    workers = dict.fromkeys(("zombie", "next"), design.worker())
    return _like_then_unlike(design, _only_ben_remains(design, success), **workers)


ZOMBIE_FLUSHER = story.Story(
    name="zombie-flusher",
    race="R24",
    title="A stalled worker wakes up and writes",
    sense=(
        "A worker pauses between reading an event and writing it, while another worker applies a "
        "newer event. A lock with a TTL does not help, because it expires during the pause and "
        "the database never checks it."
    ),
    columns=(
        story.usual(
            name="pop",
            title="two workers on one queue",
            schedule="ann.exists ann.like zombie.pop later.exists later.unlike next.pop next.apply zombie.apply",
            scene=lambda stage: _stalled(stage, locked=False),
        ),
        story.fix(
            name="lock",
            title="add a lock with a TTL",
            schedule="ann.exists ann.like zombie.acquire zombie.pop later.exists later.unlike world.unlock "
            "next.acquire next.pop next.apply next.release zombie.apply zombie.release",
            scene=lambda stage: _stalled(stage, locked=True),
        ),
        story.ours(
            title="SQL checks a fencing token in the same transaction",
            schedule="ann.set zombie.claim later.set next.claim next.commit next.ack zombie.commit zombie.claim",
            scene=_fenced,
        ),
    ),
)


STORIES = (RPOP_CRASH, ZOMBIE_FLUSHER)
