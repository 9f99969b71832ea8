"""Run one job on a third-party queue, with each worker in its own process."""

from collections.abc import Callable
from typing import Final

from fencepost.testing.lab.designs.base import Design
from fencepost.testing.lab.peers import Peer, columns_of
from fencepost.testing.lab.story import Column, Scene, Stage
from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor

DESIGNS: Final = {"arq": "a worker with its defaults"}
LEASES: Final = {"arq": "arq:in-progress:*"}
"""The key pattern of each library's job leases."""


class PeerQueue(Design):
    """One job in a third-party queue. The stage's server is flushed first."""

    def __init__(self, stage: Stage, library: str) -> None:
        super().__init__(stage)
        self.library = library
        self.ended = 0
        stage.redis.flushall()
        self._observer = Peer(stage, library)
        self._observer.request("send")

    def worker(self, error: str = "") -> Actor:
        """Return an actor that runs the job, which fails if ``error`` is given."""
        peer = Peer(self.stage, self.library)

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

    def lease_ends(self) -> None:
        """The job's lease expires."""
        for key in self.redis.scan_iter(LEASES[self.library]):
            self.redis.delete(key)

    @property
    def outcome(self) -> str | None:
        """The outcome that the library has recorded."""
        reply: str | None = self._observer.request("outcome")
        return reply

    def picture(self) -> dict[str, str]:
        keys = sorted(self.redis.scan_iter("*"))
        return {"outcome": self.outcome or "none yet", "keys": ", ".join(keys) or "none"}


def columns(schedule: str, scene: Callable[[PeerQueue], Scene]) -> tuple[Column, ...]:
    """Return one column per queue library."""
    return columns_of(DESIGNS, schedule, lambda by, stage: scene(PeerQueue(stage, by)))
