"""Behaviour that all designs share."""

from abc import ABC, abstractmethod
from typing import ClassVar

from fencepost.testing.lab.story import Check, Scene, Stage
from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor


class Design(ABC):
    """An implementation whose methods can run as the steps of a schedule."""

    notes: ClassVar[dict[str, str]] = {}
    """Descriptions of the steps that have neither a script nor a fitting docstring."""

    def __init__(self, stage: Stage) -> None:
        self.stage, self.redis = stage, stage.redis

    @abstractmethod
    def picture(self) -> dict[str, str]:
        """Return the state to display after each step."""

    def scene(self, check_result: Check, **actors: Actor) -> Scene:
        """Return a scene with this design's picture and notes."""
        return Scene(actors=actors, picture=self.picture, verdict=check_result, notes=self.notes)

    def steps(self, *methods: str) -> Actor:
        """Return an actor that calls the named methods in order, one per step."""

        async def actor(io: SimPort) -> None:
            for method in methods:
                await io.call(getattr(self, method))

        return actor
