"""Races R11 to R18, on the like count. README.md describes them."""

from __future__ import annotations

import pytest

from fencepost.likes.protocol.state import LikeStatus
from likes.races.common_design import CommonDesign
from likes.races.common_variants import CommonVariant
from likes.races.schedules import COUNT_TOKEN, warmed
from support.worlds.likes import Lab, LabMaker, drifted, must_fail, without

TEN = [f"u{number:02}" for number in range(10)]


@pytest.mark.race(number=11)
def test_count_expires_alone(lab: Lab) -> None:
    """Buckets without their head are a miss, so the journal is flushed and the item reloaded."""
    item = warmed(lab, *TEN)
    for user in ("x", "y", "z"):
        lab.like(item, user)
    lab.lose_head(item)
    assert f"L:0:{item}" in lab.all_keys()
    assert lab.read(item, "x") == LikeStatus(True, 13)
    lab.assert_likers(item, {*TEN, "x", "y", "z"}, {"w"})


@pytest.mark.race(number=11)
def test_control_reloaded_count_misses_pending_likes(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item(*TEN)).warm()
    for user in ("x", "y", "z"):
        lab.do(common.click(user, True))
    lab.delete(common.counter)
    assert lab.do(common.details_with_sql_fallback("x")) == (True, 10)  # wrong: 13 users like it


def stale_fallback(lab: Lab) -> None:
    """A load reads the count 10. Three likes are flushed and the head is lost before its fill."""
    item = lab.item(*TEN)
    play = lab.run("a.set a.begin a.statuses", a=lab.set(item, "w", True))
    for user in ("x", "y", "z"):
        lab.like(item, user)
    lab.flush_now(item)
    lab.lose_head(item)
    play.run("a.fill a.*")
    assert play.result("a").count == 14
    lab.assert_likers(item, {*TEN, "w", "x", "y", "z"})


@pytest.mark.race(number=12)
def test_count_read_before_a_flush_is_rejected(lab: Lab) -> None:
    """The flush revokes the load's token."""
    stale_fallback(lab)


@pytest.mark.race(number=12)
def test_control_old_count_returns_without_the_token(make_lab: LabMaker) -> None:
    with must_fail():
        stale_fallback(make_lab(scripts=without("fill", COUNT_TOKEN, "false")))


@pytest.mark.race(number=12)
def test_control_common_design_restores_an_old_count(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item(*TEN)).warm()
    for user in ("x", "y", "z"):
        lab.do(common.click(user, True))
    lab.delete(common.counter)
    play = lab.run("a.count a.read", a=common.click_with_sql_fallback("w", True))
    for _ in range(3):
        lab.do(common.consume())
    play.run("a.click a.count")
    assert play.result("a") == 11  # wrong: 14


@pytest.mark.parametrize("full_max", [100, 0], ids=["one statement", "pages"])
@pytest.mark.race(number=13)
def test_count_and_set_from_two_readings(make_lab: LabMaker, full_max: int) -> None:
    """A like is flushed at each step of a load. The cached count and likers must agree."""
    lab = make_lab(full_max=full_max)
    steps = lab.run("a.*", a=lab.load_likers(lab.item("u1"))).steps
    for moment in range(len(steps)):
        item = lab.item("u1")
        play = lab.run(" ".join(steps[:moment]), a=lab.load_likers(item))
        lab.like(item, "u2")
        lab.flush_now(item)
        play.run("a.*")
        assert lab.cached_likers(item) == {"u1", "u2"}
        lab.assert_likers(item, {"u1", "u2"}, {"u3"})


@pytest.mark.race(number=13)
def test_control_count_differs_from_the_likers(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item("u1")).warm()
    lab.do(common.click("u2", True))
    play = lab.run("a.select", a=common.details_of_two_readings())
    lab.do(common.consume())
    play.run("a.read")
    assert play.result("a") == ({"u1"}, 2)  # wrong: one liker and a count of 2


@pytest.mark.race(number=14)
def test_double_count_through_a_partial_set(lab: Lab) -> None:
    """An existing liker likes again at each step of a load, which must change nothing."""
    item = lab.item(*TEN)
    play = lab.play(a=lab.status(item, "u00"))
    while (step := play.waits_at("a")) is not None:
        again = lab.like(item, "u09")
        assert (again.changed, again.count) == (False, 10)
        play.run(f"a.{step}")
    lab.assert_likers(item, TEN)


@pytest.mark.race(number=14)
def test_control_liker_is_counted_twice(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item(*TEN))
    play = lab.run("a.select a.counted a.chunk", a=common.rebuild_in_chunks(4))
    assert lab.do(common.click("u09", True)) is True
    play.run("a.*")
    assert lab.do(common.details("u09")) == (True, 11)  # wrong: ten like it


@pytest.mark.race(number=15)
def test_count_never_becomes_negative(lab: Lab) -> None:
    """A pending like is removed after the head was lost. The count must be 0."""
    item = warmed(lab)
    lab.like(item, "u1")
    lab.lose_head(item)
    result = lab.unlike(item, "u1")
    assert (result.changed, result.count) == (True, 0)
    lab.assert_likers(item, set(), {"u1"})


@pytest.mark.race(number=15)
def test_control_count_becomes_negative(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item()).warm()
    lab.do(common.click("u1", True))
    lab.delete(common.counter)
    assert lab.do(common.click_with_sql_fallback("u1", False)) == -1  # wrong


@pytest.mark.parametrize("crash_before", ["claim", "commit", "ack"])
@pytest.mark.race(number=16)
def test_crash_between_row_and_count(lab: Lab, crash_before: str) -> None:
    """The row and the count share a transaction, so a crash cannot separate them."""
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    steps = ["claim", "commit", "ack"]
    before = " ".join(f"f.{step}" for step in steps[: steps.index(crash_before)])
    play = lab.run(before, f=lab.flush(item))
    assert play.waits_at("f") == crash_before
    play.run("f.crash")
    assert drifted(lab.engine) == []
    lab.assert_likers(item, {"u1", "u2"})


@pytest.mark.race(number=16)
def test_control_row_is_saved_without_its_count(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1")).warm()
    lab.do(common.click("u2", True))
    lab.run("c.pop c.read c.write_row c.crash", c=common.consume(apart=True))
    assert common.read() == ({"u1", "u2"}, 1)  # wrong, for good


@pytest.mark.parametrize("whole", [True, False], ids=["whole journal", "a part of it"])
@pytest.mark.race(number=17)
def test_the_same_change_applied_twice(make_lab: LabMaker, whole: bool) -> None:
    """The count follows the rows that changed. For partial batches, this is the only guard."""
    lab = make_lab(batch_changes=1000 if whole else 1)
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    if not whole:
        lab.unlike(item, "u1")
    play = lab.run("f.claim f.commit g.claim g.commit", f=lab.flush(item), g=lab.flush(item))
    # To g, a part of the journal that changes no row looks like a difference from SQL.
    play.run("f.ack g.ack" if whole else "f.ack g.invalidate g.unlink g.ack")
    assert play.result("f").changed == 1
    assert play.result("g").changed == 0
    assert drifted(lab.engine) == []
    lab.assert_likers(item, {"u1", "u2"} if whole else {"u2"})


@pytest.mark.race(number=17)
def test_control_repeated_event_counts_twice(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1")).warm()
    lab.do(common.click("u2", True))
    schedule = "c.peek c.apply_blindly d.peek d.apply_blindly c.remove d.remove"
    consume = common.consume(reliable=True, blind=True)
    lab.run(schedule, c=consume, d=consume)
    assert common.read() == ({"u1", "u2"}, 3)  # wrong, for good


@pytest.mark.parametrize(
    "schedule",
    [
        "f.claim g.claim f.commit g.commit f.ack g.ack",
        "f.claim g.claim g.commit f.commit f.claim g.ack f.commit f.ack",
        "f.claim g.claim g.commit g.ack f.commit f.claim f.ack",
        "f.claim f.commit g.claim g.commit g.ack f.ack",
    ],
)
@pytest.mark.race(number=18)
def test_overlapping_flushers(lab: Lab, schedule: str) -> None:
    """Each delta is exact, because it is computed under the row lock."""
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.unlike(item, "u1")
    lab.run(schedule, f=lab.flush(item), g=lab.flush(item))
    lab.assert_likers(item, {"u2"}, {"u1"})


@pytest.mark.race(number=18)
def test_control_overlapping_consumers_lose_a_count(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1")).warm()
    lab.do(common.click("u2", True))
    lab.do(common.click("u3", True))
    consume = common.consume(apart=True)
    schedule = "c.pop d.pop c.read d.read c.write_row d.write_row c.write_count d.write_count"
    lab.run(schedule, c=consume, d=consume)
    assert common.read() == ({"u1", "u2", "u3"}, 2)  # wrong though the rows are right
