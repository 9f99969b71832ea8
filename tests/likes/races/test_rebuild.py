"""Races R1 to R10, on reloading the cache. README.md describes them."""

from __future__ import annotations

import itertools
import shutil
from typing import TYPE_CHECKING

import pytest

from fencepost.likes import SqlLikes
from fencepost.likes.protocol.layout import interpret, parse_head, viewer_of
from fencepost.likes.protocol.load_buckets import Sizes
from fencepost.likes.protocol.state import LikeStatus
from likes.races.common_design import CommonDesign
from likes.races.common_variants import CommonVariant
from likes.races.schedules import (
    COLD_SET,
    COLD_STATUS,
    COUNT_TOKEN,
    LOGGING,
    READ_LIKERS,
    REPLAY,
    like_and_lose_head,
    r4,
    r5,
    r8,
    warmed,
)
from support.worlds.likes import TABLES, Lab, LabMaker, must_fail, open_database, without

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from sqlalchemy import Engine

    from fencepost.likes.store import Id, ShardId, Snapshot
    from fencepost.testing import Play

MANY = [f"u{number:03}" for number in range(300)]
LAST = MANY[-1]
PIECES = Sizes(
    page=200, bucket=400, piece=2
)  # MANY takes two pages, and two pieces of two buckets.
SAMPLE = [*MANY[::25], "u999"]  # Each bucket has some of these.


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
    """A reads SQL; B loads and u2 likes; A finds that like in its log."""
    item = lab.item("u1")
    schedule = f"{READ_LIKERS.format('a')} {COLD_SET.format('u2')} a.lrange a.store a.mget"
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
    play = lab.run(f"{READ_LIKERS.format('a')} a.lrange", a=lab.status(item, "u1"))
    like_and_lose_head(lab, item, "u2")
    play.add(b=lab.status(item, "u2"))
    play.run(f"{COLD_STATUS.format('b')} a.store a.mget")
    assert play.result("a") == play.result("b") == LikeStatus(True, 2)
    lab.assert_likers(item, {"u1", "u2"})


@pytest.mark.race(number=4)
def test_control_older_load_wins_without_the_token(make_lab: LabMaker) -> None:
    with must_fail():
        r4(make_lab(scripts=without("fill", COUNT_TOKEN, "false")))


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
        r5(make_lab(scripts=without("store", REPLAY)))


@pytest.mark.race(number=5)
def test_control_common_design_fills_over_an_unlike(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1", "u2"), replace=False)
    play = lab.run("a.look a.select", a=common.details("u2"))
    lab.do(common.click("u1", False))
    play.run("a.refill a.look")
    assert lab.do(common.details("u1"))[0] is True  # wrong: the deleted like is back


def load_in_pieces(lab: Lab) -> Iterator[tuple[int, Play]]:
    """Yield a new item and its load, paused before each of the load's steps in turn."""
    for steps in itertools.count():
        item = lab.item(*MANY)
        play = lab.play(a=lab.load_likers(item, PIECES))
        for _ in range(steps):
            play.run(f"a.{play.waits_at('a')}")
        if play.waits_at("a") is None:
            assert str(play).count("store") == 2
            return
        yield item, play


def assert_no_partial_set(lab: Lab, item: int) -> None:
    """Assert that whatever a read finds in the cache is right, without loading anything."""
    mask = head.mask if (head := lab.head(item)) else 0
    for user in SAMPLE:
        viewer = viewer_of(user)
        keys = lab.keys.head(str(item)), lab.keys.bucket(str(item), viewer.hash & mask)
        stored, bucket = lab.command("MGET", *keys)
        found = interpret(parse_head(stored or b""), bucket, lab.known.epoch, mask, viewer)
        assert found in (None, len(MANY), LikeStatus(user in MANY, len(MANY)))


either_load = pytest.mark.parametrize("full_max", [1000, 10], ids=["one statement", "pages"])


@either_load
@pytest.mark.race(number=6)
def test_chunked_fill_seen_half_way(make_lab: LabMaker, full_max: int) -> None:
    """A bucket that is not stored yet is a miss, and never an empty set."""
    lab = make_lab(full_max=full_max)
    for item, play in load_in_pieces(lab):
        assert_no_partial_set(lab, item)
        play.run("a.*")
        assert lab.cached_likers(item) == set(MANY)


@pytest.mark.race(number=6)
def test_control_partial_set_is_trusted(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item(*MANY))
    lab.run("a.select a.counted a.chunk", a=common.rebuild_in_chunks(100))
    assert lab.do(common.details(LAST)) == (False, len(MANY))  # wrong: LAST likes it
    assert lab.do(common.click(LAST, True)) is True  # wrong: a change, and an event


@either_load
@pytest.mark.race(number=7)
def test_rebuild_dies_half_way(make_lab: LabMaker, full_max: int) -> None:
    """A crashed load leaves only keys that expire, and the next load completes the item."""
    lab = make_lab(full_max=full_max)
    for item, play in load_in_pieces(lab):
        play.run("a.crash")
        assert_no_partial_set(lab, item)
        lab.do(lab.load_likers(item, PIECES))
        assert lab.cached_likers(item) == set(MANY)
        lab.run("b.watch b.crash", b=lab.load_likers(item))
    assert [key for key, (_, expires) in lab.dump().items() if not expires] == ["E"]


@pytest.mark.race(number=7)
def test_control_crashed_fill_hides_likers(lab: Lab) -> None:
    common = CommonVariant(lab, lab.item(*MANY))
    lab.run("a.select a.counted a.chunk a.crash", a=common.rebuild_in_chunks(100))
    assert lab.pttl(common.likers) == -1  # wrong: believed complete, for ever
    assert lab.do(common.details(LAST))[0] is False


@pytest.mark.race(number=8)
def test_like_that_leaves_the_journal_during_a_load_is_kept(lab: Lab) -> None:
    """The like is in neither the snapshot nor the journal, but it is in the load's log."""
    r8(lab)


@pytest.mark.race(number=8)
def test_control_like_is_not_logged(make_lab: LabMaker) -> None:
    with must_fail():
        r8(make_lab(scripts=without("set", LOGGING)))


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


@pytest.mark.parametrize("lost", ["N", "W", "L:0"], ids=["head", "log", "bucket"])
@either_load
@pytest.mark.race(number=10)
def test_evicted_key_gives_no_partial_set(make_lab: LabMaker, full_max: int, lost: str) -> None:
    """A load that loses a key stops, or leaves a bucket that is a miss."""
    lab = make_lab(full_max=full_max)
    for item, play in load_in_pieces(lab):
        lab.delete(f"{lab.keys.tag}:{lost}:{item}")
        play.run("a.*")
        play.result("a")
        assert_no_partial_set(lab, item)
        assert lab.read(item, LAST) == LikeStatus(True, len(MANY))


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
