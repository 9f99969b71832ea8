"""A client holds three of five votes, and one of those servers loses its data."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.quorum import BaselineQuorum, FencepostQuorum
from fencepost.testing.lab.story import Column, Scene, Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play


def _baseline(stage: Stage) -> Scene:
    design = BaselineQuorum(stage, 5, (1, 1, 1, 1, 1))

    def check_result(play: Play) -> Verdict:
        holders = " and ".join(design.holders)
        return Verdict(len(design.holders) < 2, f"{holders} hold the lock at the same time")

    return design.scene(
        check_result,
        ann=design.holder("ann", (0, 1, 2)),
        world=design.world(2),
        bob=design.holder("bob", (2, 3, 4)),
    )


def _fencepost(stage: Stage) -> Scene:
    design = FencepostQuorum(stage, 5)

    def check_result(play: Play) -> Verdict:
        alone = list(design.holders) == ["ann"]
        return Verdict(alone, f"only ann holds the lock; bob got {design.messages.get('bob', '')}")

    return design.scene(
        check_result,
        ann=design.holder("ann", (0, 1, 2, 3, 4)),
        world=design.world(2),
        bob=design.holder("bob", (4, 3, 2, 1, 0)),
    )


STORY = Story(
    name="third-vote",
    title="A restarted server votes twice",
    sense=(
        "A client holds a lock on three of five servers. One of them restarts without its latest "
        "writes and votes for a second client. Both clients now have a majority."
    ),
    columns=(
        Column(
            name="redlock",
            kind="usual",
            title="SET NX at five servers",
            by="redis-py",
            schedule="ann.vote ann.vote ann.vote ann.enter world.empty bob.vote bob.vote bob.vote bob.enter bob.write",
            scene=_baseline,
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="a restarted server is quarantined",
            by="fencepost",
            schedule=(
                "ann.vote ann.vote ann.vote ann.vote!cut ann.vote!cut ann.enter world.empty "
                "bob.vote bob.vote bob.vote bob.vote bob.vote bob.release bob.release"
            ),
            scene=_fencepost,
        ),
    ),
)
