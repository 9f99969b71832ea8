"""Races R1 to R10, on reloading the cache. README.md describes them."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

import pytest

from fencepost.likes import SqlLikes
from fencepost.likes.protocol.state import LikeStatus
from likes.races.common_design import CommonDesign
from likes.races.common_variants import CommonVariant
from likes.races.schedules import COLD_SET, COLD_STATUS, r4, r5, r8, warmed
from support.worlds.likes import TABLES, Lab, LabMaker, field, must_fail, open_database, without

if TYPE_CHECKING:
    from pathlib import Path

    from sqlalchemy import Engine

    from fencepost.likes.store import Id, ShardId, Snapshot

MANY = [f"u{number:03}" for number in range(300)]
LAST = MANY[-1]


@pytest.mark.race(number=1)
def test_expiry_with_a_queued_unlike(lab: Lab) -> None:
    """u1 unlikes, the cache is lost, u2's page loads it: u1 stays unliked at every instant."""
    item = warmed(lab, "u1", "u2")
    lab.unlike(item, "u1")
    lab.lose_head(item)
    assert lab.read(item, "u2") == LikeStatus(True, 1)
    assert lab.read(item, "u1") == LikeStatus(False, 1)
    lab.assert_likers(item, {"u2"}, {"u1"})


@pytest.mark.race(number=1)
def test_control_removed_like_reappears(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1", "u2")).warm()
    lab.do(common.click("u1", False))
    common.expire()
    lab.do(common.details("u2"))
    lab.do(common.consume())
    assert common.select() == {"u2"}
    assert lab.do(common.details("u1")) == (True, 2)  # wrong, for all readers


@pytest.mark.race(number=2)
def test_expiry_with_a_queued_like(lab: Lab) -> None:
    """u3 likes, the cache is lost: u3 sees the like, and a second click changes nothing."""
    item = warmed(lab, "u1")
    lab.like(item, "u3")
    lab.lose_head(item)
    assert lab.read(item, "u3") == LikeStatus(True, 2)
    again = lab.like(item, "u3")
    assert (again.changed, again.count) == (False, 2)
    lab.assert_likers(item, {"u1", "u3"})


@pytest.mark.race(number=2)
def test_control_second_click_counts_twice(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1")).warm()
    lab.do(common.click("u3", True))
    common.expire()
    assert lab.do(common.details("u3")) == (False, 1)  # wrong, so the user clicks again
    assert lab.do(common.click("u3", True)) is True
    for _ in range(2):
        lab.do(common.consume(blind=True))
    assert common.read() == ({"u1", "u3"}, 3)  # wrong: +1 twice


@pytest.mark.race(number=3)
def test_snapshot_then_write_then_fill(lab: Lab) -> None:
    """A reads SQL; B loads and u2 likes; A's late fill merges, it does not overwrite."""
    item = lab.item("u1")
    schedule = f"a.hmget a.begin a.snapshot {COLD_SET.format('u2')} a.fill a.hmget"
    play = lab.run(schedule, a=lab.status(item, "u1"), u2=lab.set(item, "u2", True))
    assert play.result("a") == LikeStatus(True, 2)
    lab.assert_likers(item, {"u1", "u2"})


@pytest.mark.race(number=3)
def test_control_fill_hides_a_new_like(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1"))
    play = lab.run("a.look a.select", a=common.details("u1"))
    lab.do(common.click("u2", True))
    play.run("a.refill a.look")
    assert lab.do(common.details("u2")) == (False, 1)  # wrong: the like is only in the queue


@pytest.mark.race(number=4)
def test_two_rebuilds_the_older_one_last(lab: Lab) -> None:
    """A flush revokes the token of the load that read SQL before it."""
    r4(lab)


@pytest.mark.race(number=4)
def test_newer_load_wins_over_an_older_one(lab: Lab) -> None:
    """The older load must not overwrite a second load that finished first."""
    item = lab.item("u1")
    play = lab.run("a.hmget a.begin a.snapshot", a=lab.status(item, "u1"))
    lab.like(item, "u2")
    lab.flush_now(item)
    lab.lose_head(item)
    play.add(b=lab.status(item, "u2"))
    play.run(f"{COLD_STATUS.format('b')} a.fill a.hmget")
    assert play.result("a") == play.result("b") == LikeStatus(True, 2)
    lab.assert_likers(item, {"u1", "u2"})


@pytest.mark.race(number=4)
def test_control_older_load_wins_without_the_token(make_lab: LabMaker) -> None:
    guard = "stored[n] == presented"
    with must_fail():
        r4(make_lab(scripts=without("fill", guard, "true")))


@pytest.mark.race(number=4)
def test_control_common_design_lets_the_older_load_win(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1")).warm()
    lab.do(common.click("u2", True))
    common.expire()
    play = lab.run("a.look a.select", a=common.details("u1"))
    lab.do(common.consume())
    assert lab.do(common.details("u2")) == (True, 2)
    play.run("a.refill a.look")
    assert lab.do(common.details("u2")) == (False, 1)  # wrong until the set expires


@pytest.mark.race(number=5)
def test_fill_onto_a_newer_set(lab: Lab) -> None:
    """A reads {u1, u2}; B loads and u1 unlikes; A's fill must not bring u1 back."""
    r5(lab)


@pytest.mark.race(number=5)
def test_control_fill_overwrites(make_lab: LabMaker) -> None:
    with must_fail():
        r5(make_lab(scripts=without("fill", "HSETNX", "HSET")))


@pytest.mark.race(number=5)
def test_control_common_design_fills_over_an_unlike(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1", "u2"), replace=False)
    play = lab.run("a.look a.select", a=common.details("u2"))
    lab.do(common.click("u1", False))
    play.run("a.refill a.look")
    assert lab.do(common.details("u1"))[0] is True  # wrong: the deleted like is back


@pytest.mark.parametrize("seen_after", ["begin", "snapshot", "fill"])
@pytest.mark.race(number=6)
def test_chunked_fill_seen_half_way(lab: Lab, seen_after: str) -> None:
    """One script writes all likers, so a reader never sees only some of them."""
    item = lab.item(*MANY)
    play = lab.play(a=lab.status(item, "u000"))
    while (step := play.waits_at("a")) is not None:
        play.run(f"a.{step}")
        header = lab.header(item)
        assert not header or {field(user) for user in MANY} <= header.keys()
        if step == seen_after:
            assert lab.read(item, LAST) == LikeStatus(True, len(MANY))
    lab.assert_likers(item, MANY, {"u999"})


@pytest.mark.race(number=6)
def test_control_partial_set_is_trusted(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item(*MANY))
    lab.run("a.select a.counted a.chunk", a=common.rebuild_in_chunks(100))
    assert lab.do(common.details(LAST)) == (False, len(MANY))  # wrong: LAST likes it
    assert lab.do(common.click(LAST, True)) is True  # wrong: a change, and an event


@pytest.mark.parametrize("crash_before", ["begin", "snapshot", "fill"])
@pytest.mark.race(number=7)
def test_rebuild_dies_half_way(lab: Lab, crash_before: str) -> None:
    """A crashed load leaves only a token, which expires."""
    item = lab.item(*MANY)
    play = lab.play(a=lab.status(item, "u000"))
    while (step := play.waits_at("a")) not in (crash_before, None):
        play.run(f"a.{step}")
    play.run("a.crash")
    assert lab.header(item) == {}
    if crash_before != "begin":
        assert lab.pttl(lab.keys.tokens(str(item))) > 0
    assert lab.read(item, LAST) == LikeStatus(True, len(MANY))
    lab.assert_likers(item, MANY, {"u999"})


@pytest.mark.race(number=7)
def test_control_crashed_fill_hides_likers(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item(*MANY))
    lab.run("a.select a.counted a.chunk a.crash", a=common.rebuild_in_chunks(100))
    assert lab.pttl(common.likers) == -1  # wrong: believed complete, for ever
    assert lab.do(common.details(LAST))[0] is False


@pytest.mark.race(number=8)
def test_like_that_leaves_the_journal_during_a_load_is_kept(lab: Lab) -> None:
    """The like is in neither the snapshot nor the journal, so the ack must revoke the token."""
    r8(lab)


@pytest.mark.race(number=8)
def test_control_ack_keeps_the_header_token(make_lab: LabMaker) -> None:
    with must_fail():
        r8(make_lab(scripts=without("ack", "redis.call('HDEL', tokens, '#')\n")))


class LaggingReads(SqlLikes):
    """Loads from a copy of the database: a replica that has stopped applying."""

    copy: SqlLikes

    def snapshot(self, shard_id: ShardId, item: Id, user: Id | None, full_max: int) -> Snapshot:
        return self.copy.snapshot(shard_id, item, user, full_max)


def flushed_and_reloaded(lab: Lab, item: int) -> None:
    lab.like(item, "u2")
    lab.flush_now(item)
    lab.lose_head(item)
    lab.assert_visible(item, {"u1", "u2"})


@pytest.mark.race(number=9)
def test_rebuild_from_a_lagging_replica(lab: Lab) -> None:
    """A load must read the primary, because a flushed like is no longer in the journal."""
    flushed_and_reloaded(lab, warmed(lab, "u1"))


@pytest.mark.race(number=9)
def test_control_replica_gives_a_stale_load(make_lab: LabMaker, tmp_path: Path) -> None:
    def lagging(engine: Engine) -> SqlLikes:
        return LaggingReads(engine, **TABLES)

    lab = make_lab(store=lagging)
    item = lab.item("u1")
    lab.engine.dispose()  # all of it is in the file
    shutil.copy(str(lab.engine.url.database), tmp_path / "replica.db")
    store = lab.store
    assert isinstance(store, LaggingReads)
    replica = open_database(tmp_path / "replica.db")
    store.copy = SqlLikes(replica, **TABLES)
    lab.read(item)
    with must_fail():
        flushed_and_reloaded(lab, item)  # u2's like has vanished
    replica.dispose()


@pytest.mark.parametrize("lost_before", ["begin", "snapshot", "fill"])
@pytest.mark.race(number=10)
def test_evicted_staging_key_gives_no_partial_set(lab: Lab, lost_before: str) -> None:
    """A load that loses its keys starts over."""
    item = lab.item(*MANY)
    play = lab.play(a=lab.status(item, "u000"))
    while (step := play.waits_at("a")) not in (lost_before, None):
        play.run(f"a.{step}")
    lab.delete(lab.keys.header(str(item)), lab.keys.tokens(str(item)))
    play.run("a.*")
    assert play.result("a") == LikeStatus(True, len(MANY))
    lab.assert_likers(item, MANY, {"u999"})


@pytest.mark.race(number=10)
def test_control_evicted_chunk_loses_likers(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item(*MANY))
    play = lab.run("a.select a.chunk a.chunk", a=common.rebuild_staged(120))
    lab.delete(common.staging)
    play.run("a.chunk a.swap a.counted")
    assert lab.do(common.details("u000")) == (False, len(MANY))  # wrong: the first chunks are gone
    assert lab.do(common.details(LAST)) == (True, len(MANY))


# -- the sentinel


def test_the_sentinel_passes_the_last_unlike_and_fails_the_rebuild_races(lab: Lab) -> None:
    """A sentinel member fixes the last-unlike race in the common design, and no other race."""
    common = CommonDesign(lab, lab.item("u1")).warm()
    assert common.sentinel
    assert lab.do(common.click("u1", False)) is True
    assert lab.do(common.details("u1")) == (False, 0)
    assert common.select() == {"u1"}  # Nothing was flushed.
    lab.do(common.consume())
    assert lab.do(common.details("u1")) == (False, 0)
    for control in (
        test_control_removed_like_reappears,
        test_control_second_click_counts_twice,
        test_control_fill_hides_a_new_like,
    ):
        control(lab)
    evicted = CommonVariant(lab, lab.item()).warm()
    assert lab.do(evicted.click("u1", True)) is True
    lab.delete(evicted.queue)
    lab.do(evicted.consume())
    assert evicted.select() == set()  # wrong, and undetected
    assert lab.do(evicted.details("u1")) == (True, 1)
