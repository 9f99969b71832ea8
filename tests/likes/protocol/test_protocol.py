"""Each like protocol with each fault at each step, and two flushers in every order.

The faults are ``lost`` (applied, but no reply), ``cut`` (not sent) and ``crash``. After recovery,
rows, count and cache must agree and include every acknowledged change.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from fencepost._core import commands
from fencepost.errors import FencepostError, OutcomeUnknown, Unavailable
from fencepost.likes.protocol import state as protocol
from fencepost.likes.protocol.state import LikeStatus
from fencepost.testing import Play, SimPort
from likes.races.schedules import BEGIN_DIRTY, FILL_DIRTY
from support.worlds.likes import Actor, Lab, LabMaker, drifted, field, flush_due, must_fail, without

FAULTS = ("lost", "cut", "crash")
Scene = Callable[[Lab], tuple[int, Actor]]


# Starting states that give each protocol its longest path


def warm_set(lab: Lab) -> tuple[int, Actor]:
    item = lab.item("u1")
    lab.read(item)
    return item, lab.set(item, "u2", True)


def cold_set(lab: Lab) -> tuple[int, Actor]:
    item = lab.item("u1")
    return item, lab.set(item, "u2", True)


def cold_unlike(lab: Lab) -> tuple[int, Actor]:
    item = lab.item("u1", "u2")
    return item, lab.set(item, "u2", False)


def dirty_set(lab: Lab) -> tuple[int, Actor]:
    """The shard is closed, the head is lost and the journal is not empty."""
    item = lab.item("u1", "u2")
    lab.unlike(item, "u2")
    lab.lose_head(item)
    lab.delete(lab.keys.epoch_record)
    return item, lab.set(item, "u2", True)


SETS: list[tuple[Scene, bool]] = [
    (warm_set, True),
    (cold_set, True),
    (cold_unlike, False),
    (dirty_set, True),
]


def cold_status(lab: Lab) -> tuple[int, Actor]:
    item = lab.item("u1")
    return item, lab.status(item, "u1")


def dirty_status(lab: Lab) -> tuple[int, Actor]:
    item = lab.item("u2")
    lab.like(item, "u1")
    lab.unlike(item, "u2")
    lab.lose_head(item)
    return item, lab.status(item, "u1")


def status_with_a_cached_count(lab: Lab) -> tuple[int, Actor]:
    item = lab.item("u2")
    lab.like(item, "u1")
    lab.unlike(item, "u2")
    return item, lab.status(item, "u1")


def flushing(lab: Lab) -> tuple[int, Actor]:
    item = lab.item("u2")
    lab.like(item, "u1")
    lab.unlike(item, "u2")
    return item, lab.flush(item)


def flushing_a_closed_shard(lab: Lab) -> tuple[int, Actor]:
    item, actor = flushing(lab)
    lab.delete(lab.keys.epoch_record)
    return item, actor


def draining(lab: Lab) -> tuple[int, Actor]:
    item, _ = flushing(lab)
    return item, lab.draining(1.0)


def due_flush(lab: Lab) -> tuple[int, Actor]:
    item, _ = flushing(lab)
    lab.command("ZADD", lab.keys.due, 0, str(item))  # Otherwise the clock decides the steps.
    return item, lambda io: flush_due(io, lab.own())


OTHERS: list[Scene] = [
    cold_status,
    dirty_status,
    status_with_a_cached_count,
    flushing,
    flushing_a_closed_shard,
    draining,
    due_flush,
]


def steps_of(lab: Lab, scene: Scene) -> list[str]:
    """The steps that a protocol takes when nothing fails."""
    _, actor = scene(lab)
    play = lab.play(a=actor)
    play.run("a.*")
    play.result("a")
    return [step.removeprefix("a.") for step in str(play).split()]


def run_with_fault(play: Play, at: int, fault: str) -> str | None:
    """Run actor ``a`` with a fault at step number ``at``. Return the name of that step."""
    for number in range(200):
        step = play.waits_at("a")
        if step is None:
            return None
        if number < at:
            play.run(f"a.{step}")
            continue
        play.run("a.crash" if fault == "crash" else f"a.{step}!{fault}")
        play.run("a.*")
        return step
    raise AssertionError(f"the actor does not finish: {play}")


def heal(lab: Lab) -> None:
    lab.open()
    assert lab.drain() == 0


def outcome(play: Play) -> Any:
    """Return the caller's result or error, or None if it crashed."""
    try:
        return play.result("a")
    except FencepostError as error:
        return error


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(("scene", "want"), SETS, ids=[scene.__name__ for scene, _ in SETS])
def test_click_with_a_fault_at_every_step(lab: Lab, scene: Scene, want: bool, fault: str) -> None:
    """An acknowledged like is applied, an unsent one is not, and none is applied twice."""
    steps = steps_of(lab, scene)
    assert len(steps) >= 1
    for at, name in enumerate(steps):
        lab.open()
        item, actor = scene(lab)
        play = lab.play(a=actor)
        assert run_with_fault(play, at, fault) == name
        result = outcome(play)
        lab.open()
        shown = lab.read(item, "u2").liked
        if isinstance(result, protocol.LikeResult):
            assert shown is want, play
        elif isinstance(result, Unavailable):
            assert shown is not want, play
        elif isinstance(result, OutcomeUnknown):
            assert shown is (want if at == len(steps) - 1 else not want), play
            lab.do(lab.set(item, "u2", want))  # Retrying is safe.
            shown = want
        else:
            assert result is None
            assert shown is not want, play
        likers = {"u1"} | ({"u2"} if shown else set())
        heal(lab)
        lab.assert_likers(item, likers, {"u1", "u2"})


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("scene", OTHERS)
def test_other_protocols_with_a_fault_at_every_step(lab: Lab, scene: Scene, fault: str) -> None:
    """No fault in a read or a flush changes the set of likers."""
    steps = steps_of(lab, scene)
    for at, name in enumerate(steps):
        lab.open()
        item, actor = scene(lab)
        play = lab.play(a=actor)
        assert run_with_fault(play, at, fault) == name
        result = outcome(play)
        if isinstance(result, LikeStatus):
            assert result == LikeStatus(True, 1)
        lab.open()
        lab.assert_likers(item, {"u1"}, {"u2"})


def test_control_fault_exposes_an_ack_without_version_check(make_lab: LabMaker) -> None:
    exact = "stored[n] == entries[first + n][2]"
    lab = make_lab(scripts=without("ack", exact, "true"))
    item, actor = flushing(lab)
    play = lab.run("a.claim a.commit", a=actor)
    lab.unlike(item, "u1")
    play.run("a.ack")
    with must_fail():
        lab.assert_likers(item, set(), {"u1", "u2"})


def test_lost_reply_of_a_commit_is_repeated_with_the_same_result(lab: Lab) -> None:
    """The reply to COMMIT is lost, so the next flush finds the rows already written."""
    item, actor = flushing(lab)
    play = lab.run("a.claim a.commit!lost", a=actor)
    with pytest.raises(OutcomeUnknown):
        play.result("a")
    assert lab.rows(item) == {"u1"}
    assert lab.flush_now(item).changed == 0
    lab.assert_likers(item, {"u1"}, {"u2"})


def test_acks_share_one_pipeline(lab: Lab) -> None:
    """If the pipeline is lost, the next flush repeats it."""
    items = [lab.item("u1") for _ in range(3)]
    for item in items:
        lab.like(item, "u2")
    play = lab.run("a.claim a.commit a.ack!lost", a=lab.flush(*items))
    with pytest.raises(OutcomeUnknown):
        play.result("a")
    for item in items:
        lab.assert_likers(item, {"u1", "u2"})


# -- all orders


Choose = Callable[[list[str]], str]


def every_order(run: Callable[[Choose], None], limit: int = 20_000) -> Iterator[int]:
    """Run a function with every possible sequence of choices.

    Each run increments the last choice that has options left, as TigerBeetle's generator does.
    """
    path: list[list[int]] = []  # [chosen, out of]
    for number in range(limit):
        depth = 0

        def choose(names: list[str]) -> str:
            nonlocal depth
            if depth == len(path):
                path.append([0, len(names)])
            assert path[depth][1] == len(names), "the same choices gave another run"
            depth += 1
            return names[path[depth - 1][0]]

        run(choose)
        del path[depth:]
        yield number
        while path and path[-1][0] + 1 == path[-1][1]:
            path.pop()
        if not path:
            return
        path[-1][0] += 1
    raise AssertionError(f"more than {limit} orders")


Cast = Callable[[int], dict[str, Actor]]


def play_every_order(lab: Lab, prepare: Callable[[], int], cast: Cast, likers: set[str]) -> int:
    """Play actors in every order of their steps, each time on an item of its own.

    Returns:
        How many orders there are.
    """

    def once(choose: Choose) -> None:
        item = prepare()
        actors = cast(item)
        play = lab.play(**actors)
        while waiting := [name for name in actors if play.waits_at(name) is not None]:
            name = choose(waiting)
            play.run(f"{name}.{play.waits_at(name)}")
        try:
            for name in actors:
                play.result(name)
            lab.assert_visible(item, likers, {"u1", "u2"})
            assert lab.drain() == 0
            assert lab.rows(item) == likers
            lab.assert_visible(item, likers, {"u1", "u2"})
        except AssertionError as error:
            error.add_note(f"the schedule: {play}")
            raise

    orders = sum(1 for _ in every_order(once))
    assert drifted(lab.engine) == []
    return orders


def dirty_item(lab: Lab) -> int:
    """Return an item with u2's like in SQL and u1's like pending."""
    item = lab.item("u2")
    lab.like(item, "u1")
    return item


def losing(lab: Lab, item: int) -> Actor:
    """Return an actor that deletes the item's head."""
    return lambda io: io.run(commands.raw("DEL", lab.keys.head(str(item))))


def two_flushers(lab: Lab) -> int:
    return play_every_order(
        lab,
        lambda: dirty_item(lab),
        lambda item: {
            "f": lab.flush(item),
            "g": lab.flush(item),
            "u1": lab.set(item, "u1", False),
        },
        {"u2"},
    )


@pytest.mark.explore
def test_two_flushers_and_an_unlike_in_every_order(lab: Lab) -> None:
    assert two_flushers(lab) >= 140


def test_two_flushers_control(make_lab: LabMaker) -> None:
    exact = "stored[n] == entries[first + n][2]"
    with must_fail():
        two_flushers(make_lab(scripts=without("ack", exact, "true")))


def test_two_flushers_of_parts_in_every_order(make_lab: LabMaker) -> None:
    """Each claim holds one of two changes."""
    lab = make_lab(batch_changes=1)

    def two_changes() -> int:
        item = dirty_item(lab)
        lab.unlike(item, "u2")
        return item

    orders = play_every_order(
        lab,
        two_changes,
        lambda item: {"f": lab.flush(item), "g": lab.flush(item)},
        {"u1"},
    )
    assert orders >= 20


def loader_and_flusher(lab: Lab, load: Callable[[int], Actor]) -> int:
    return play_every_order(
        lab,
        lambda: dirty_item(lab),
        lambda item: {
            "r": load(item),
            "f": lab.flush(item),
            "lost": losing(lab, item),
        },
        {"u1", "u2"},
    )


@pytest.mark.explore
def test_loader_flusher_and_a_lost_head_in_every_order(lab: Lab) -> None:
    assert loader_and_flusher(lab, lambda item: lab.load(item, "u1")) >= 140


def test_load_of_likers_and_a_flusher_in_every_order(lab: Lab) -> None:
    orders = play_every_order(
        lab,
        lambda: dirty_item(lab),
        lambda item: {"r": lab.load_likers(item), "f": lab.flush(item)},
        {"u1", "u2"},
    )
    assert orders >= 50


def test_loader_and_flusher_control(make_lab: LabMaker) -> None:
    """Some order fails if neither begin nor fill checks the journal."""
    blind = without("fill", FILL_DIRTY).fill
    lab = make_lab(scripts=dataclasses.replace(without("begin", BEGIN_DIRTY, "false"), fill=blind))
    with must_fail():
        loader_and_flusher(lab, lambda item: lab.load(item, "u1"))


# -- a flusher that stops and comes back


def test_paused_flusher_resumes_after_all_is_done(lab: Lab) -> None:
    """Others flushed newer changes during the pause, so its commit is rejected."""
    item = dirty_item(lab)
    play = lab.run("paused.claim", paused=lab.flush(item))
    for liked in (False, True, False):
        lab.do(lab.set(item, "u1", liked))
        lab.flush_now(item)
    play.run("paused.commit paused.claim paused.ack")
    assert play.result("paused").entries == 0
    lab.assert_likers(item, {"u2"}, {"u1"})


def test_paused_flusher_resumes_before_its_ack(lab: Lab) -> None:
    """The entries that it acknowledges late are gone or have newer versions."""
    item = dirty_item(lab)
    play = lab.run("paused.claim paused.commit", paused=lab.flush(item))
    lab.flush_now(item)
    lab.unlike(item, "u1")
    play.run("paused.ack")
    lab.assert_likers(item, {"u2"}, {"u1"})


def test_flushers_that_die_one_after_the_other(lab: Lab) -> None:
    """Each flusher crashes after its claim, which only increments the fencing token."""
    item = dirty_item(lab)
    for _ in range(5):
        lab.run("f.claim f.crash", f=lab.flush(item))
    assert lab.epoch_record()["f"] == "5"
    lab.assert_likers(item, {"u1", "u2"})


def test_change_during_a_flush_is_saved_by_the_next(lab: Lab) -> None:
    item = dirty_item(lab)
    play = lab.run("f.claim", f=lab.flush(item))
    lab.like(item, "u3")
    play.run("f.commit f.ack")
    assert (play.result("f").entries, lab.rows(item)) == (1, {"u1", "u2"})
    assert set(lab.journal(item)) == {field("u3")}
    lab.assert_likers(item, {"u1", "u2", "u3"})


def test_drain_flushes_long_journals_in_parts(make_lab: LabMaker) -> None:
    lab = make_lab(batch_changes=3, batch_items=2)
    items = [lab.item() for _ in range(5)]
    users = {f"u{number}" for number in range(8)}
    for item in items:
        for user in users:
            lab.like(item, user)
    assert lab.drain() == 0
    for item in items:
        assert lab.rows(item) == users
    assert drifted(lab.engine) == []


def test_drain_ends_at_its_deadline(lab: Lab) -> None:
    """Likes arrive faster than they are flushed."""
    item = dirty_item(lab)
    times = iter(range(100))

    async def against_the_clock(io: SimPort) -> int:
        io.clock = lambda: float(next(times))
        left: int = await lab.draining(8.0)(io)
        return left

    play = lab.play(d=against_the_clock)
    while (step := play.waits_at("d")) is not None:
        if step == "ack":
            lab.do(lab.set(item, "u1", "u1" not in lab.rows(item)))
        play.run(f"d.{step}")
    assert play.result("d") == 1


def test_drain_retries_transient_errors(lab: Lab) -> None:
    item = dirty_item(lab)
    actor = lab.draining(1.0)
    play = lab.run("d.zrange d.claim!cut d.stall d.zcard d.sleep", d=actor)
    play.run("d.zrange d.claim d.commit!cut d.stall d.zcard d.sleep")
    play.run("d.zrange d.claim d.commit d.ack d.zrange")
    assert play.result("d") == 0
    assert lab.rows(item) == {"u1", "u2"}
