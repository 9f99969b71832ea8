"""A server loses its data, so fencing tokens can go backwards."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fencepost.testing.lab.designs.quorum import BaselineQuorum, FencepostQuorum
from fencepost.testing.lab.story import Column, Scene, Story, Verdict

if TYPE_CHECKING:
    from fencepost.testing.lab.stage import Stage
    from fencepost.testing.sim.play import Play


def _baseline(stage: Stage) -> Scene:
    design = BaselineQuorum(stage, 3, (7, 7, 2))

    def check_result(play: Play) -> Verdict:
        fences = design.holders
        passed = fences["bob"] > fences["ann"] and design.written[-1] == "bob"
        return Verdict(
            passed,
            f"bob's newer token ({fences['bob']}) is lower than ann's ({fences['ann']}), so the "
            "resource accepts the old holder and rejects the new one",
        )

    return design.scene(
        check_result,
        ann=design.holder("ann", (0, 1)),
        world=design.world(0),
        bob=design.holder("bob", (0, 2)),
    )


def _fencepost(stage: Stage) -> Scene:
    design = FencepostQuorum(stage, 3)

    def check_result(play: Play) -> Verdict:
        ann, bob = design.holders["ann"].fence, design.holders["bob"].fence
        learned, refused = "ann" in design.messages, "ann writes" in design.messages
        passed = learned and refused and bob > ann and design.written == ["bob"]
        return Verdict(
            passed,
            "ann's renewal failed, bob acquired a higher token after the quarantine, and the resource"
            " rejected ann's write",
        )

    return design.scene(
        check_result,
        ann=design.holder("ann", (0, 1, 2), renews=True),
        world=design.world(0, "later"),
        bob=design.holder("bob", (0, 2, 1), tries=2),
    )


STORY = Story(
    name="empty-comeback",
    title="A server restarts empty and fencing tokens go backwards",
    sense=(
        "The restarted server has lost its vote and its token counter. A second client acquires "
        "the lock with a lower token than the first. The fencing check then rejects the wrong "
        "client."
    ),
    columns=(
        Column(
            name="redlock",
            kind="usual",
            title="SET NX and INCR at three servers",
            by="redis-py",
            schedule=(
                "ann.vote ann.vote ann.enter world.empty bob.vote bob.vote bob.enter ann.write bob.write"
            ),
            scene=_baseline,
        ),
        Column(
            name="fencepost",
            kind="ours",
            title="restart quarantine, and tokens stored on a majority",
            by="fencepost",
            schedule=(
                "ann.vote ann.vote ann.vote!cut ann.enter world.empty bob.vote bob.vote bob.vote "
                "bob.release ann.renew_vote ann.renew_vote ann.renew_vote ann.learn world.later "
                "bob.vote bob.vote bob.vote bob.status bob.status bob.status bob.config bob.admit "
                "bob.enter bob.write ann.write"
            ),
            scene=_fencepost,
        ),
    ),
)
