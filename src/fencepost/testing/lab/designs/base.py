"""Behaviour that all designs share."""

from __future__ import annotations

from fencepost.testing.sim.port import SimPort
from fencepost.testing.sim.scenario import Actor


class Design:
    """An implementation whose methods can run as the steps of a schedule."""

    def steps(self, *methods: str) -> Actor:
        """Return an actor that calls the named methods in order, one per step."""

        async def actor(io: SimPort) -> None:
            for method in methods:
                await io.call(getattr(self, method))

        return actor
