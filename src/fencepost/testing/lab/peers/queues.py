"""Other people's queues under the hand: one job, and workers of the library in processes of their own."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from fencepost.testing.lab.peers import Peer, columns_of
from fencepost.testing.lab.story import Column, Scene, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.port import SimPort
    from fencepost.testing.sim.scenario import Actor

DESIGNS: Final = {"arq": "a worker with its defaults"}
LEASES: Final = {"arq": "arq:in-progress:*"}
"""The keys that say which jobs run, each with a TTL."""
_WORKER: Final = Path(__file__).with_name("queue_worker.py")


class Job:
    """One job in a library's queue.

    Args:
        stage: Where. The lab's server is nobody else's: it is emptied first.
        library: Which.
    """

    def __init__(self, stage: Stage, library: str) -> None:
        self.stage, self.library = stage, library
        self.ended = 0
        stage.redis.flushall()
        self._watch = Peer(stage, library, worker=_WORKER)
        self._watch.ask("send")

    def worker(self, error: str = "") -> Actor:
        """The library's worker: it takes the job, which then returns, or fails with ``error``."""
        peer = Peer(self.stage, self.library, worker=_WORKER)

        def take() -> None:
            """the library's worker takes the job and runs it"""
            peer.ask("take")

        def end() -> None:
            """the job ends, and the library notes that"""
            peer.ask("end", error=error)
            self.ended += 1

        async def work(io: SimPort) -> None:
            try:
                await io.call(take)
                await io.call(end)
            finally:
                peer.close()  # SIGKILL, also where it dies

        return work

    def world(self) -> Actor:
        """The worker is silent for as long as the library bears."""

        def lease_ends() -> None:
            """what says that the job runs ends with its TTL"""
            for key in self.stage.redis.scan_iter(LEASES[self.library]):
                self.stage.redis.delete(key)

        async def work(io: SimPort) -> None:
            await io.call(lease_ends)

        return work

    @property
    def outcome(self) -> str | None:
        """What the library says became of the job."""
        told: str | None = self._watch.ask("outcome")
        return told

    def picture(self) -> dict[str, str]:
        keys = sorted(self.stage.redis.scan_iter("*"))
        return {"outcome": self.outcome or "none yet", "keys": ", ".join(keys) or "none"}

    def scene(self, judge: Callable[[], Verdict], **actors: Actor) -> Scene:
        """Itself, with actors."""
        return Scene(actors=actors, picture=self.picture, verdict=lambda play: judge())


def columns(schedule: str, scene: Callable[[Stage, str], Scene]) -> tuple[Column, ...]:
    """A column a library that has queues."""
    return columns_of(DESIGNS, schedule, scene)
