"""Races that follow when a server of a quorum restarts without its data."""

from fencepost.testing.lab.designs.quorum import BaselineQuorum, FencepostQuorum
from fencepost.testing.lab.story import Scene, Stage, Story, Verdict, fix, ours, usual, verdict
from fencepost.testing.sim.play import Play


def _third_vote_redlock(stage: Stage) -> Scene:
    design = BaselineQuorum(stage, (1, 1, 1, 1, 1))

    def check_result(play: Play) -> Verdict:
        holders = " and ".join(design.holders)
        return Verdict(len(design.holders) < 2, f"{holders} hold the lock at the same time")

    return design.scene(
        check_result,
        ann=design.holder("ann", (0, 1, 2)),
        world=design.world(2),
        bob=design.holder("bob", (2, 3, 4)),
    )


def _third_vote_fencepost(stage: Stage) -> Scene:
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


THIRD_VOTE = Story(
    name="third-vote",
    title="A restarted server votes twice",
    sense=(
        "A client holds a lock on three of five servers. One of them restarts without its latest "
        "writes and votes for a second client. Both clients now have a majority."
    ),
    columns=(
        usual(
            name="redlock",
            title="SET NX at five servers",
            schedule="ann.vote ann.vote ann.vote ann.enter world.empty bob.vote bob.vote bob.vote bob.enter bob.write",
            scene=_third_vote_redlock,
        ),
        ours(
            title="a restarted server is quarantined",
            schedule="ann.vote ann.vote ann.vote ann.vote!cut ann.vote!cut ann.enter world.empty "
            "bob.vote bob.vote bob.vote bob.vote bob.vote bob.release bob.release",
            scene=_third_vote_fencepost,
        ),
    ),
)


def _comeback_redlock(stage: Stage) -> Scene:
    design = BaselineQuorum(stage, (7, 7, 2))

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


def _comeback_fencepost(stage: Stage) -> Scene:
    design = FencepostQuorum(stage, 3)

    def check_result(play: Play) -> Verdict:
        ann, bob = design.holders["ann"].fence, design.holders["bob"].fence
        learned, refused = "ann" in design.messages, "ann writes" in design.messages
        return verdict(
            learned and refused and bob > ann and design.written == ["bob"],
            "ann's renewal failed, bob acquired a higher token after the quarantine, and the resource"
            " rejected ann's write",
            f"ann has token {ann} and bob has {bob}; the resource accepted writes by {design.written}",
        )

    return design.scene(
        check_result,
        ann=design.holder("ann", (0, 1, 2), renews=True),
        world=design.world(0, "later"),
        bob=design.holder("bob", (0, 2, 1), tries=2),
    )


EMPTY_COMEBACK = Story(
    name="empty-comeback",
    title="A server restarts empty and fencing tokens go backwards",
    sense=(
        "The restarted server has lost its vote and its token counter. A second client acquires "
        "the lock with a lower token than the first. The fencing check then rejects the wrong "
        "client."
    ),
    columns=(
        usual(
            name="redlock",
            title="SET NX and INCR at three servers",
            schedule="ann.vote ann.vote ann.enter world.empty bob.vote bob.vote bob.enter ann.write bob.write",
            scene=_comeback_redlock,
        ),
        ours(
            title="restart quarantine, and tokens stored on a majority",
            schedule="ann.vote ann.vote ann.vote!cut ann.enter world.empty bob.vote bob.vote bob.vote "
            "bob.release ann.renew_vote ann.renew_vote ann.renew_vote ann.learn world.later "
            "bob.vote bob.vote bob.vote bob.status bob.status bob.status bob.config bob.admit "
            "bob.enter bob.write ann.write",
            scene=_comeback_fencepost,
        ),
    ),
)


def _clock_forward(stage: Stage, *, gate: bool) -> Scene:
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


_CLOCK_JUMP = (
    "ann.vote ann.vote ann.vote!cut ann.enter world.empty bob.vote bob.vote bob.vote bob.release "
    "world.forward bob.vote bob.vote bob.vote bob.status bob.status bob.status bob.config bob.admit "
    "bob.vote bob.vote bob.vote bob.agree bob.enter bob.write ann.write"
)


CLOCK_FORWARD = Story(
    name="clock-forward",
    title="A server restarts empty and its clock jumps forward",
    sense=(
        "A restarted server must not vote until all earlier leases have expired. If its clock "
        "jumps forward, it votes too early and a second client acquires the lock. A fencing check"
        " at the resource does not depend on clocks."
    ),
    columns=(
        fix(
            name="no-gate",
            title="restart quarantine without a fencing check",
            by="fencepost without a gate",
            schedule=_CLOCK_JUMP,
            scene=lambda stage: _clock_forward(stage, gate=False),
        ),
        ours(
            title="restart quarantine with a fencing check",
            schedule=_CLOCK_JUMP,
            scene=lambda stage: _clock_forward(stage, gate=True),
        ),
    ),
)


STORIES = (THIRD_VOTE, EMPTY_COMEBACK, CLOCK_FORWARD)
