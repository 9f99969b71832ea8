"""Races R39 to R44: deletions, direct SQL writes and retries. README.md describes them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import delete, update

from fencepost.errors import OutcomeUnknown, UnknownItem
from fencepost.likes.protocol import lifecycle
from fencepost.likes.protocol.state import LikeStatus, set_like
from fencepost.testing.lab.designs.likes import read_through as status
from likes.races.common_design import CommonDesign
from likes.races.schedules import CANCELLING, JOURNALLING, READ_LIKERS, r41, r42, warmed
from support.worlds.likes import (
    Actor,
    Lab,
    LabMaker,
    activities,
    delete_item,
    drifted,
    likes_table,
    must_fail,
    rows_of,
    without,
)

if TYPE_CHECKING:
    from fencepost.testing import SimPort


def forget(lab: Lab, item: int) -> Actor:
    return lambda io: lifecycle.delete_item(io, lab.own(), str(item), None)


def item_deleted(lab: Lab) -> None:
    """A flusher has read a like of an item, and another like waits, when the item is deleted."""
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    play = lab.run("f.claim", f=lab.flush(item))
    lab.like(item, "u3")
    lab.do(forget(lab, item))
    assert lab.journal(item) == {}
    with pytest.raises(UnknownItem):
        lab.read(item, "u1")
    play.run("f.commit f.invalidate f.ack")
    assert lab.drain() == 0
    assert lab.rows(item) == set()
    with pytest.raises(UnknownItem):
        lab.like(item, "u4")
    assert lab.journal(item) == {}


@pytest.mark.race(number=39)
def test_rows_of_a_deleted_item_never_return(lab: Lab) -> None:
    """The deletion drops the journal, and the flush in progress finds no item."""
    item_deleted(lab)


def deleted_under_a_reader(lab: Lab, rest: str) -> None:
    """A reader loads the item just before SQL deletes it."""
    item = warmed(lab, "u1")
    play = lab.run("k.claim", k=forget(lab, item))
    lab.lose_head(item)
    assert lab.read(item, "u1") == LikeStatus(True, 1), "it is there until SQL has deleted it"
    play.run(f"k.remove_item {rest}")
    with pytest.raises(UnknownItem):
        lab.read(item, "u1")


@pytest.mark.race(number=39)
def test_item_loaded_during_its_deletion(lab: Lab) -> None:
    """The cache is dropped after the deletion, which removes what the reader cached."""
    deleted_under_a_reader(lab, "k.invalidate k.unlink k.forget")


@pytest.mark.race(number=39)
def test_control_cache_is_kept_after_the_deletion(lab: Lab) -> None:
    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        deleted_under_a_reader(lab, "k.crash")


@pytest.mark.race(number=39)
def test_control_common_design_revives_a_deleted_item(lab: Lab) -> None:
    common = CommonDesign(lab, lab.item("u1")).warm()
    lab.do(common.click("u2", True))
    delete_item(lab.engine, common.item)
    assert lab.do(common.details("u1")) == (True, 2)  # wrong: it is gone
    lab.do(common.consume())
    assert common.select() == {"u2"}  # wrong: a row of an item that does not exist


@pytest.mark.race(number=39)
def test_control_deletion_keeps_the_journal(make_lab: LabMaker) -> None:
    scripts = without("forget", "'UNLINK', journal,", "'UNLINK',")
    with must_fail():
        item_deleted(make_lab(scripts=scripts))


def write_directly(lab: Lab) -> int:
    """Delete u1's row directly while u2's like is pending. Return the item."""
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    with lab.engine.begin() as connection:
        connection.execute(delete(likes_table).where(likes_table.c.user_id == "u1"))
        connection.execute(update(activities).values(like_count=0))
    return item


@pytest.mark.race(number=40)
def test_invalidate_shows_rows_written_directly(lab: Lab) -> None:
    """``invalidate`` keeps the journal, so the next reader sees both changes."""
    item = write_directly(lab)
    lab.do(lambda io: lifecycle.invalidate(io, lab.shard, str(item)))
    assert len(lab.journal(item)) == 1
    lab.assert_likers(item, {"u2"}, {"u1"})
    assert drifted(lab.engine) == []


@pytest.mark.race(number=40)
def test_a_load_from_before_the_write_stores_nothing(lab: Lab) -> None:
    """``invalidate`` also removes the log of a load in progress."""
    item = lab.item("u1")
    play = lab.run(READ_LIKERS.format("a"), a=lab.status(item, "u1"))
    with lab.engine.begin() as connection:
        connection.execute(delete(likes_table).where(likes_table.c.user_id == "u1"))
        connection.execute(update(activities).values(like_count=0))
    lab.do(lambda io: lifecycle.invalidate(io, lab.shard, str(item)))
    play.run("a.lrange a.store a.*")
    assert play.result("a") == LikeStatus(False, 0)
    lab.assert_likers(item, set(), {"u1"})


@pytest.mark.race(number=40)
def test_control_direct_write_without_invalidate(lab: Lab) -> None:
    item = write_directly(lab)
    assert lab.read(item, "u1") == LikeStatus(True, 2)  # wrong, up to its time to live


@pytest.mark.race(number=40)
def test_control_invalidate_drops_pending_changes(make_lab: LabMaker) -> None:
    """The common way to invalidate: delete the keys, the queue among them."""
    lab = make_lab()
    item = write_directly(lab)
    lab.delete(lab.keys.head(str(item)), lab.keys.journal(str(item)))
    with must_fail():
        lab.assert_likers(item, {"u2"}, {"u1"})


@pytest.mark.race(number=41)
def test_changes_that_cancel_out_during_a_flush_keep_the_latest_state(lab: Lab) -> None:
    """Changes that cancel out must keep their entry, because a flush is about to change SQL."""
    r41(lab)


@pytest.mark.race(number=41)
def test_control_dropping_undone_changes_loses_the_latest_state(make_lab: LabMaker) -> None:
    with must_fail():
        r41(make_lab(scripts=without("set", JOURNALLING, CANCELLING)))


@pytest.mark.race(number=42)
def test_late_ack_of_an_older_entry(lab: Lab) -> None:
    """The acknowledgement of a like must not remove a later unlike."""
    r42(lab)


@pytest.mark.race(number=42)
def test_control_ack_by_user_drops_the_newer_change(make_lab: LabMaker) -> None:
    exact = "stored[n] == entries[first + n][2]"
    any_entry = "stored[n]"
    with must_fail():
        r42(make_lab(scripts=without("ack", exact, any_entry)))


# Retries


@pytest.mark.race(number=43)
def test_retry_after_timeout(lab: Lab) -> None:
    """Liking is idempotent, so a retry is right whether or not the first request arrived."""
    for fault in ("lost", "dropped"):
        item = warmed(lab, "u1")
        play = lab.run(f"a.set!{fault}", a=lab.set(item, "u2", True))
        with pytest.raises(OutcomeUnknown):
            play.result("a")
        again = lab.like(item, "u2")
        assert (again.liked, again.changed) == (True, fault == "dropped")
        lab.assert_likers(item, {"u1", "u2"})


@pytest.mark.race(number=43)
def test_control_retried_toggle_undoes_the_like(lab: Lab) -> None:
    """An endpoint that flips what it finds, called again after a time-out."""
    item = warmed(lab, "u1")

    def toggle(io: SimPort) -> Any:
        async def protocol() -> None:
            now = await status(io, lab.own(), str(item), "u2")
            await set_like(io, lab.own(), str(item), "u2", not now.liked)

        return protocol()

    play = lab.run("a.mget a.set!lost", a=toggle)
    with pytest.raises(OutcomeUnknown):
        play.result("a")
    lab.do(toggle)
    assert lab.read(item, "u2") == LikeStatus(False, 1)  # wrong: the retry removed the like


@pytest.mark.race(number=44)
def test_requests_that_overtake_each_other(lab: Lab) -> None:
    """The order of arrival decides, in the cache and in SQL alike."""
    item = warmed(lab, "u1", "u2")
    play = lab.play(like=lab.set(item, "u2", True), unlike=lab.set(item, "u2", False))
    play.run("unlike.set")
    play.add(f=lab.flush(item))
    play.run("f.claim like.set f.commit f.ack")
    assert play.result("unlike").changed is True
    assert play.result("like").changed is True
    lab.assert_likers(item, {"u1", "u2"})


@pytest.mark.race(number=44)
def test_control_cache_and_database_disagree(lab: Lab) -> None:
    """In the common design two consumers may swap them once more: cache and database differ."""
    common = CommonDesign(lab, lab.item("u1", "u2")).warm()
    lab.do(common.click("u2", False))
    lab.do(common.click("u2", True))
    lab.run("c.pop d.pop d.apply c.apply", c=common.consume(), d=common.consume())
    assert lab.do(common.details("u2"))[0] is True
    assert rows_of(lab.engine, common.item) == {"u1"}  # wrong
