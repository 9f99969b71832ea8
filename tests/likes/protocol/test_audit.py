"""Audit and repair under concurrent writes."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, delete, insert, update

from fencepost import Client
from fencepost.errors import Refused
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.likes.protocol import lifecycle
from fencepost.likes.protocol.audit import Difference, audit_items
from fencepost.likes.store import Id, Inspected, ShardId
from support.worlds.likes import (
    NEVER,
    TABLES,
    Actor,
    Lab,
    LabMaker,
    activities,
    add_item,
    delete_item,
    likes_table,
    open_database,
    without,
)


def auditor(lab: Lab, item: int, *, repair: bool = False) -> Actor:
    async def actor(io: Any) -> list[Difference]:
        return (await audit_items(io, lab.own(), [str(item)], repair, erase=repair))[str(item)]

    return actor


def kinds(found: Sequence[Difference]) -> list[str]:
    return [difference.kind for difference in found]


def warmed(lab: Lab, *users: str) -> int:
    item = lab.item(*users)
    lab.read(item)
    return item


class WithoutFence(SqlLikes):
    """A store whose audits ignore the fencing token."""

    def inspect(
        self,
        shard_id: ShardId,
        epoch: int,
        fence: int | None,
        item: Id,
        users: Sequence[Id],
        repair: bool,
    ) -> Inspected:
        return super().inspect(shard_id, epoch, None, item, users, repair)


def flushed_between(lab: Lab) -> list[Difference]:
    """Flush a new like between the audit's Redis read and its SQL read."""
    item = warmed(lab, "u1")
    play = lab.run("a.inspect", a=auditor(lab, item))
    lab.like(item, "u2")
    lab.flush_now(item)
    play.run("a.*")
    found: list[Difference] = play.result("a")
    return found


def test_audit_retries_after_a_flush_between_its_reads(lab: Lab) -> None:
    assert flushed_between(lab) == []


def test_control_unfenced_audit_reports_a_false_difference(make_lab: LabMaker) -> None:
    lab = make_lab(store=lambda engine: WithoutFence(engine, **TABLES))
    assert kinds(flushed_between(lab)) == ["count"]


def test_flusher_with_an_earlier_claim_must_claim_again(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    play = lab.run("f.claim a.inspect a.inspect", a=auditor(lab, item), f=lab.flush(item))
    play.run("f.commit")
    assert play.waits_at("f") == "claim"
    play.run("f.* a.*")
    assert play.result("a") == []
    lab.assert_likers(item, {"u1", "u2"})


@pytest.mark.parametrize("full_max", [100, 0], ids=["one statement", "pages"])
@pytest.mark.parametrize("flushed", [False, True], ids=["pending", "flushed"])
def test_changes_at_any_step_are_not_differences(
    make_lab: LabMaker, full_max: int, flushed: bool
) -> None:
    """The buckets and the rows are read at different times."""
    lab = make_lab(full_max=full_max)
    steps = lab.run("a.*", a=auditor(lab, warmed(lab, "u1", "u2"))).steps
    for moment in range(len(steps)):
        item = warmed(lab, "u1", "u2")
        play = lab.run(" ".join(steps[:moment]), a=auditor(lab, item))
        lab.unlike(item, "u1")
        lab.like(item, "u3")
        if flushed:
            lab.flush_now(item)
        play.run("a.*")
        assert play.result("a") == [], play


def long_journal(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> int:
    """Return an item whose journal is too long for one call."""
    monkeypatch.setattr("fencepost.likes.pending.ENTRIES_PER_CALL", 2)
    item = warmed(lab, "u1", "u2")
    lab.unlike(item, "u1")
    for user in ("u3", "u4", "u5"):
        lab.like(item, user)
    return item


def test_long_journal_is_read_outside_the_script_and_compared_exactly(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    item = long_journal(lab, monkeypatch)
    with lab.engine.begin() as connection:
        connection.execute(delete(likes_table).where(likes_table.c.user_id == "u2"))
    play = lab.run("a.inspect a.hscan", a=auditor(lab, item))
    play.run("a.*")
    assert kinds(play.result("a")) == ["rows", "count", "heart"]
    assert [(each.expected, each.found) for each in play.result("a")][1] == ("3", "4")


def changes_during_the_scan(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> list[Difference]:
    """Add entries and replace others before each step of an audit in turn."""
    found: list[Difference] = []
    steps = lab.run("a.*", a=auditor(lab, long_journal(lab, monkeypatch))).steps
    for moment in range(len(steps)):
        item = long_journal(lab, monkeypatch)
        play = lab.run(" ".join(steps[:moment]), a=auditor(lab, item))
        lab.unlike(item, "u3")
        for user in ("u6", "u7", "u8"):
            lab.like(item, user)
        play.run("a.*")
        found += play.result("a")
    return found


def test_changes_to_a_long_journal_are_not_differences(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert changes_during_the_scan(lab, monkeypatch) == []


def test_control_scan_that_includes_later_entries_reports_a_false_difference(
    make_lab: LabMaker, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = make_lab(scripts=without("inspect", "tonumber(seq) or 0", "1000000"))
    assert "count" in kinds(changes_during_the_scan(lab, monkeypatch))


@pytest.mark.parametrize("control", [False, True], ids=["", "negative control"])
def test_entry_of_a_suspect_is_read_with_its_bucket(
    make_lab: LabMaker, monkeypatch: pytest.MonkeyPatch, control: bool
) -> None:
    lab = make_lab(
        scripts=without("inspect", "if entry then", f"if {'false' if control else 'entry'} then")
    )
    item = long_journal(lab, monkeypatch)
    play = lab.run("a.inspect", a=auditor(lab, item))
    lab.like(item, "u6")  # The audit finds this user only in a bucket.
    while play.steps.count("a.inspect") < 3:  # The second step of this name reads SQL.
        play.run(f"a.{play.waits_at('a')}")
    lab.unlike(item, "u6")
    play.run("a.*")
    assert kinds(play.result("a")) == (["heart"] if control else [])


def test_pending_changes_are_not_differences(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.unlike(item, "u1")
    assert lab.do(auditor(lab, item)) == []


def test_committed_but_unacknowledged_changes_are_not_differences(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.run("f.claim f.commit", f=lab.flush(item))
    assert lab.do(auditor(lab, item)) == []


def test_direct_row_changes_are_found_and_repaired(lab: Lab) -> None:
    item = warmed(lab, "u1", "u2")
    lab.like(item, "u3")  # This stays pending throughout.
    with lab.engine.begin() as connection:
        connection.execute(insert(likes_table).values(activity_id=item, user_id="x"))
        connection.execute(delete(likes_table).where(likes_table.c.user_id == "u1"))
    found = lab.do(auditor(lab, item))
    assert [(each.expected, each.found) for each in found] == [
        ("u1: False", "True"),
        ("x: True", "False"),
    ]
    assert kinds(lab.do(auditor(lab, item, repair=True))) == ["heart", "heart"]
    assert lab.do(auditor(lab, item)) == []
    lab.assert_likers(item, {"u2", "x", "u3"})


@pytest.mark.parametrize("pending", [False, True], ids=["clean", "dirty"])
def test_item_deleted_during_the_audit_is_not_a_difference(lab: Lab, pending: bool) -> None:
    item = warmed(lab, "u1")
    if pending:
        lab.like(item, "u2")
    play = lab.run("a.inspect", a=auditor(lab, item))
    lab.do(lambda io: lifecycle.delete_item(io, lab.own(), str(item), None))
    play.run("a.*")
    assert play.result("a") == []


def test_direct_count_change_is_found_and_repaired(lab: Lab) -> None:
    item = warmed(lab, "u1")
    with lab.engine.begin() as connection:
        connection.execute(update(activities).values(like_count=7))
    assert kinds(lab.do(auditor(lab, item))) == ["rows"]
    assert kinds(lab.do(auditor(lab, item, repair=True))) == ["rows"]
    assert lab.do(auditor(lab, item)) == []
    lab.assert_likers(item, {"u1"})


def test_load_in_progress_cannot_undo_a_repair(
    make_lab: LabMaker,
) -> None:
    """The load of a large item has already read the wrong count column."""
    lab = make_lab(full_max=0)
    item = lab.item("u1", "u2")
    with lab.engine.begin() as connection:
        connection.execute(update(activities).values(like_count=7))
    play = lab.run("s.begin s.statuses", s=lab.load(item, "u1"))
    assert kinds(lab.do(auditor(lab, item, repair=True))) == ["rows"]
    play.run("s.*")
    lab.assert_visible(item, {"u1", "u2"})


def test_wrong_cached_state_is_found_and_repaired(lab: Lab) -> None:
    item = warmed(lab, "u1")
    bucket = lab.keys.bucket(str(item), 0)
    lab.command("SET", bucket, lab.command("GET", bucket).replace(b" u1 ", b" "), "KEEPTTL")
    assert "heart" in kinds(lab.do(auditor(lab, item, repair=True)))
    assert lab.do(auditor(lab, item)) == []
    lab.assert_likers(item, {"u1"})


def test_outdated_journal_is_reported(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    old = lab.journal(item)
    lab.unlike(item, "u2")
    lab.flush_now(item)
    for user_field, version in old.items():
        lab.command("HSET", lab.keys.journal(str(item)), user_field, version)
    assert "superseded" in kinds(lab.do(auditor(lab, item)))


def test_unscheduled_changes_are_reported_and_scheduled(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.delete(lab.keys.due)
    assert lab.drain() == 0
    assert lab.rows(item) == {"u1"}  # No flusher would find it.
    assert kinds(lab.do(auditor(lab, item))) == ["stranded"]
    assert lab.do(auditor(lab, item)) == []
    lab.assert_likers(item, {"u1", "u2"})


def test_lost_journal_is_reported(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.delete(lab.keys.journal(str(item)))
    found = lab.do(auditor(lab, item, repair=True))
    assert kinds(found) == ["count", "heart"]
    assert all("lost the item's journal" in difference.explanation for difference in found)
    lab.assert_visible(item, {"u1"}, {"u2"})


@pytest.mark.parametrize("pending", [False, True], ids=["clean", "dirty"])
def test_item_deleted_directly_in_sql_is_reported(lab: Lab, pending: bool) -> None:
    item = warmed(lab, "u1")
    if pending:
        lab.like(item, "u2")
    with lab.engine.begin() as connection:
        connection.execute(delete(activities))
    assert kinds(lab.do(auditor(lab, item))) == (["orphan", "count"] if pending else ["count"])


def test_sample_includes_random_and_dirty_items(
    server_url: str, namespace: str, tmp_path: Path
) -> None:
    engine = open_database(tmp_path / "sample.db")
    for item in range(1, 41):
        add_item(engine, item)
    options = LikeOptions(shards=1, flush_delay=NEVER)
    with Client.from_url(server_url, namespace=namespace) as client:
        likes = client.likes("likes", store=SqlLikes(engine, **TABLES), options=options)
        for item in range(1, 31):
            likes.like(item, "ann")
        delete_item(engine, 30)
        progress: list[int] = []
        sampled = likes.audit(sample=5, progress=progress.append)
        assert 5 <= sampled.items <= 10
        assert progress == list(range(1, sampled.items + 1))
        report = likes.audit()
        assert report.items == 40, "39 items in SQL, and one that is only in the journal"
        assert {(difference.item, difference.kind) for difference in report.differences} >= {
            (30, "orphan")
        }
    engine.dispose()


@pytest.mark.parametrize("number", [0, -1, "x"])
def test_invalid_sample_size_is_rejected(server_url: str, engine: Engine, number: Any) -> None:
    with Client.from_url(server_url) as client:
        likes = client.likes("likes", store=SqlLikes(engine, **TABLES))
        for method in (likes.audit, likes.repair, likes.dead_letters):
            with pytest.raises(Refused, match=r"sample|limit"):
                method(number)
