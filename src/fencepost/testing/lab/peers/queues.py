"""Run one job on a third-party queue, with each worker in its own process."""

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
"""The key pattern of each library's job leases."""
_WORKER: Final = Path(__file__).with_name("queue_worker.py")


class PeerQueue:
    """One job in a third-party queue. The stage's server is flushed first."""

    def __init__(self, stage: Stage, library: str) -> None:
        self.stage, self.library = stage, library
        self.ended = 0
        stage.redis.flushall()
        self._observer = Peer(stage, library, worker=_WORKER)
        self._observer.request("send")

    def worker(self, error: str = "") -> Actor:
        """Return an actor that runs the job, which fails if ``error`` is given."""
        peer = Peer(self.stage, self.library, worker=_WORKER)

        def take() -> None:
            """The library's worker claims the job and starts it."""
            peer.request("take")

        def end() -> None:
            """The job finishes, and the library records the outcome."""
            peer.request("end", error=error)
            self.ended += 1

        async def work(io: SimPort) -> None:
            try:
                await io.call(take)
                await io.call(end)
            finally:
                peer.close()  # A simulated crash also kills the real process.

        return work

    def world(self) -> Actor:
        """Return an actor that expires the job's lease."""

        def lease_ends() -> None:
            """The job's lease expires."""
            for key in self.stage.redis.scan_iter(LEASES[self.library]):
                self.stage.redis.delete(key)

        async def work(io: SimPort) -> None:
            await io.call(lease_ends)

        return work

    @property
    def outcome(self) -> str | None:
        """The outcome that the library has recorded."""
        reply: str | None = self._observer.request("outcome")
        return reply

    def picture(self) -> dict[str, str]:
        keys = sorted(self.stage.redis.scan_iter("*"))
        return {"outcome": self.outcome or "none yet", "keys": ", ".join(keys) or "none"}

    def scene(self, check_result: Callable[[], Verdict], **actors: Actor) -> Scene:
        return Scene(actors=actors, picture=self.picture, verdict=lambda play: check_result())


def columns(schedule: str, scene: Callable[[Stage, str], Scene]) -> tuple[Column, ...]:
    """Return one column per queue library."""
    return columns_of(DESIGNS, schedule, scene)
