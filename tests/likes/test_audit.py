"""Audits: two systems compared at one moment, while others go on writing to both."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, delete, insert, update

from fencepost import Client
from fencepost._core.keys import field_of
from fencepost.errors import Refused
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.likes.protocol import lifecycle
from fencepost.likes.protocol.audit import Difference, audit_item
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
)


def auditor(lab: Lab, item: int, *, repair: bool = False) -> Actor:
    async def actor(io: Any) -> list[Difference]:
        found, _ = await audit_item(io, lab.shard, lab.known, str(item), repair=repair)
        return found

    return actor


def kinds(found: Sequence[Difference]) -> list[str]:
    return [one.kind for one in found]


def warmed(lab: Lab, *users: str) -> int:
    item = lab.item(*users)
    lab.seen(item)
    return item


class WithoutFence(SqlLikes):
    """A store whose audits read whatever there is."""

    def inspect(
        self,
        place: ShardId,
        epoch: int,
        fence: int | None,
        item: Id,
        users: Sequence[Id],
        repair: bool,
    ) -> Inspected:
        return super().inspect(place, epoch, None, item, users, repair)


def flushed_between(lab: Lab) -> list[Difference]:
    """A like comes and is flushed between the two readings of an audit."""
    item = warmed(lab, "u1")
    play = lab.run("a.inspect", a=auditor(lab, item))
    lab.like(item, "u2")
    lab.flushed(item)
    play.run("a.*")
    found: list[Difference] = play.result("a")
    return found


def test_a_flush_between_the_readings_makes_it_begin_again(lab: Lab) -> None:
    assert flushed_between(lab) == []


def test_without_the_fence_it_would_be_a_false_alarm(make_lab: LabMaker) -> None:
    lab = make_lab(store=lambda engine: WithoutFence(engine, **TABLES))
    assert kinds(flushed_between(lab)) == ["count"]


def test_a_flusher_that_read_before_can_not_commit_after(lab: Lab) -> None:
    """Its fence is older than the audit's: it claims again, and nothing is lost by it."""
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    play = lab.run("f.claim a.inspect a.inspect", a=auditor(lab, item), f=lab.flush(item))
    assert play.result("a") == []
    play.run("f.commit")
    assert play.waits_at("f") == "claim"
    play.run("f.*")
    lab.holds(item, {"u1", "u2"})


def test_what_is_owed_is_no_difference(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.unlike(item, "u1")
    assert lab.do(auditor(lab, item)) == []


def test_what_is_committed_and_not_acknowledged_is_no_difference(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.run("f.claim f.commit", f=lab.flush(item))
    assert lab.do(auditor(lab, item)) == []


def test_rows_written_past_us_are_found_and_mended(lab: Lab) -> None:
    item = warmed(lab, "u1", "u2")
    lab.like(item, "u3")  # stays owed through it all
    with lab.engine.begin() as connection:
        connection.execute(insert(likes_table).values(activity_id=item, user_id="x"))
        connection.execute(delete(likes_table).where(likes_table.c.user_id == "u1"))
    found = lab.do(auditor(lab, item))
    assert kinds(found) == ["heart"]
    assert (found[0].expected, found[0].found) == ("u1: False", "True")
    assert kinds(lab.do(auditor(lab, item, repair=True))) == ["heart"]
    assert lab.do(auditor(lab, item)) == []
    lab.holds(item, {"u2", "x", "u3"})


@pytest.mark.parametrize("pending", [False, True], ids=["clean", "dirty"])
def test_an_item_that_is_deleted_between_the_readings_is_no_difference(
    lab: Lab, pending: bool
) -> None:
    item = warmed(lab, "u1")
    if pending:
        lab.like(item, "u2")
    play = lab.run("a.inspect", a=auditor(lab, item))
    lab.do(lambda io: lifecycle.forget_item(io, lab.shard, lab.known, str(item), None))
    play.run("a.*")
    assert play.result("a") == []


def test_a_count_written_past_us_is_found_and_mended(lab: Lab) -> None:
    item = warmed(lab, "u1")
    with lab.engine.begin() as connection:
        connection.execute(update(activities).values(like_count=7))
    assert kinds(lab.do(auditor(lab, item))) == ["rows"]
    assert kinds(lab.do(auditor(lab, item, repair=True))) == ["rows"]
    assert lab.do(auditor(lab, item)) == []
    lab.holds(item, {"u1"})


def test_a_load_under_way_does_not_bring_back_the_count_that_was_mended(
    make_lab: LabMaker,
) -> None:
    """Of a sparse item the count is read, not counted: the load has the wrong one in its hands."""
    lab = make_lab(full_max=0)
    item = lab.item("u1", "u2")
    with lab.engine.begin() as connection:
        connection.execute(update(activities).values(like_count=7))
    play = lab.run("s.hmget s.begin s.snapshot", s=lab.status(item, "u1"))
    assert kinds(lab.do(auditor(lab, item, repair=True))) == ["rows"]
    play.run("s.*")
    lab.shows(item, {"u1", "u2"})


def test_a_wrong_heart_in_the_cache_is_found_and_mended(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.command("HSET", lab.keys.header(str(item)), field_of("u1"), "0")
    assert "heart" in kinds(lab.do(auditor(lab, item, repair=True)))
    assert lab.do(auditor(lab, item)) == []
    lab.holds(item, {"u1"})


def test_an_older_journal_that_came_back_is_named(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    old = lab.journal(item)
    lab.unlike(item, "u2")
    lab.flushed(item)
    for who, version in old.items():
        lab.command("HSET", lab.keys.journal(str(item)), who, version)
    assert "superseded" in kinds(lab.do(auditor(lab, item)))


def test_changes_that_are_due_for_nothing_are_named_and_due_again(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.delete(lab.keys.due)
    assert lab.drain() == 0
    assert lab.rows(item) == {"u1"}  # it would lie there for ever
    assert kinds(lab.do(auditor(lab, item))) == ["stranded"]
    assert lab.do(auditor(lab, item)) == []
    lab.holds(item, {"u1", "u2"})


def test_a_journal_that_was_lost_alone_is_named(lab: Lab) -> None:
    item = warmed(lab, "u1")
    lab.like(item, "u2")
    lab.delete(lab.keys.journal(str(item)))
    found = lab.do(auditor(lab, item, repair=True))
    assert kinds(found) == ["count", "heart"]
    assert all("lost the item's journal" in one.explanation for one in found)
    lab.shows(item, {"u1"}, {"u2"})


@pytest.mark.parametrize("pending", [False, True], ids=["clean", "dirty"])
def test_an_item_deleted_past_us_is_named(lab: Lab, pending: bool) -> None:
    item = warmed(lab, "u1")
    if pending:
        lab.like(item, "u2")
    with lab.engine.begin() as connection:
        connection.execute(delete(activities))
    assert kinds(lab.do(auditor(lab, item))) == (["orphan", "count"] if pending else ["count"])


def test_a_sample_has_some_of_all_and_some_of_what_waits(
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
        told: list[int] = []
        some = likes.audit(sample=5, progress=told.append)
        assert 5 <= some.items <= 10
        assert told == list(range(1, some.items + 1))
        report = likes.audit()
        assert report.items == 40, "those that are there, and the one that only its journal knows"
        assert {(one.item, one.kind) for one in report.differences} >= {(30, "orphan")}
    engine.dispose()


@pytest.mark.parametrize("number", [0, -1, "x"])
def test_a_sample_of_nothing_is_refused(server_url: str, engine: Engine, number: Any) -> None:
    with Client.from_url(server_url) as client:
        likes = client.likes("likes", store=SqlLikes(engine, **TABLES))
        for ask in (likes.audit, likes.repair, likes.poison):
            with pytest.raises(Refused, match=r"sample|limit"):
                ask(number)
