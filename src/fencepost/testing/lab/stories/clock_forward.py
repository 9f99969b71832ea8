"""A server comes back empty with its clock set forward: what a lock on several servers rests on."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.story import Column, Scene, Story, Verdict
from fencepost.testing.lab.voters import OurVoters

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play


def _scene(stage: Stage, *, gate: bool) -> Scene:
    it = OurVoters(stage, 3, gate=gate)

    def judge(play: Play) -> Verdict:
        if it.written == ["bob", "ann"]:
            return Verdict(
                False, "two hold the lock at once, and ann writes over what bob has written"
            )
        right = it.written == ["bob"] and "ann writes" in it.said
        return Verdict(
            right, "two hold the lock at once, and the gate lets only the newer one write"
        )

    return it.scene(
        judge,
        ann=it.holds("ann", (0, 1, 2)),
        world=it.world(0, "forward"),
        bob=it.holds("bob", (0, 2, 1), tries=2),
    )


_SCHEDULE = (
    "ann.vote ann.vote ann.vote!cut ann.enter world.empty bob.vote bob.vote bob.vote bob.release "
    "world.forward bob.vote bob.vote bob.vote bob.births bob.births bob.births bob.config bob.admit "
    "bob.vote bob.vote bob.vote bob.agree bob.enter bob.write ann.write"
)

STORY = Story(
    name="clock-forward",
    title="A server comes back empty, and its clock is set forward",
    sense=(
        "A server that has forgotten its votes waits until every lease from before is over; it can only wait by its "
        "clock. One that is set forward votes too early, and a second holder gets in. A gate needs no clock."
    ),
    columns=(
        Column(
            name="no-gate",
            kind="fix",
            title="a quorum with a birth record, but no gate",
            by="fencepost without a gate",
            schedule=_SCHEDULE,
            scene=lambda stage: _scene(stage, gate=False),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="the same, and a gate that compares fences",
            by="fencepost",
            schedule=_SCHEDULE,
            scene=lambda stage: _scene(stage, gate=True),
        ),
    ),
)
