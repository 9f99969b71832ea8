"""A clock jump breaks a quorum's mutual exclusion, but not its fencing tokens."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.quorum import FencepostQuorum
from fencepost.testing.lab.story import Column, Scene, Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play


def _scene(stage: Stage, *, gate: bool) -> Scene:
    design = FencepostQuorum(stage, 3, gate=gate)

    def check_result(play: Play) -> Verdict:
        if design.written == ["bob", "ann"]:
            return Verdict(False, "both clients hold the lock, and ann overwrites bob's write")
        passed = design.written == ["bob"] and "ann writes" in design.messages
        return Verdict(
            passed, "both clients hold the lock, but the resource accepts only the newer token"
        )

    return design.scene(
        check_result,
        ann=design.holder("ann", (0, 1, 2)),
        world=design.world(0, "forward"),
        bob=design.holder("bob", (0, 2, 1), tries=2),
    )


_SCHEDULE = (
    "ann.vote ann.vote ann.vote!cut ann.enter world.empty bob.vote bob.vote bob.vote bob.release "
    "world.forward bob.vote bob.vote bob.vote bob.status bob.status bob.status bob.config bob.admit "
    "bob.vote bob.vote bob.vote bob.agree bob.enter bob.write ann.write"
)

STORY = Story(
    name="clock-forward",
    title="A server restarts empty and its clock jumps forward",
    sense=(
        "A restarted server must not vote until all earlier leases have expired. If its clock "
        "jumps forward, it votes too early and a second client acquires the lock. A fencing check"
        " at the resource does not depend on clocks."
    ),
    columns=(
        Column(
            name="no-gate",
            kind="fix",
            title="restart quarantine without a fencing check",
            by="fencepost without a gate",
            schedule=_SCHEDULE,
            scene=lambda stage: _scene(stage, gate=False),
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="restart quarantine with a fencing check",
            by="fencepost",
            schedule=_SCHEDULE,
            scene=lambda stage: _scene(stage, gate=True),
        ),
    ),
)
