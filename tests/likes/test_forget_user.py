"""A user who leaves takes all likes along: those in SQL, and those on their way there."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import insert

from fencepost import Client
from fencepost.errors import Refused
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.likes.protocol import users
from fencepost.likes.sql import poison as sql_poison
from likes.test_protocol import dirty_item, play_every_order
from support.worlds.likes import (
    NEVER,
    TABLES,
    Actor,
    Lab,
    LabMaker,
    activities,
    goes_wrong,
    likes_table,
    open_database,
)

if TYPE_CHECKING:
    from pathlib import Path


def leaving(lab: Lab, user: str = "u1") -> Actor:
    return lambda io: users.forget_user(io, [lab.shard], [lab.known], user)


def leaves_beside_a_flusher(lab: Lab, leave: Actor) -> int:
    """SQL: u2. A like of u1 waits, and is flushed while u1 leaves."""
    return play_every_order(
        lab,
        lambda: dirty_item(lab),
        lambda item: {"f": lab.flush(item), "k": leave},
        {"u2"},
    )


def test_a_user_leaves_beside_a_flusher_in_every_order(lab: Lab) -> None:
    assert leaves_beside_a_flusher(lab, leaving(lab)) >= 100


def test_control_rows_before_the_journal(lab: Lab) -> None:
    """What is flushed between the two readings is in neither."""

    async def leave(io: Any) -> None:
        rows = (await io.call(lab.store.liked_by, "u1", 10, None)).rows
        owed = await users.pending_items(io, lab.shard, "u1")
        removal = users.UserRemoval([lab.shard], [lab.known], "u1")
        await removal.remove(io, [*owed, *(str(row.id) for row in rows)])

    with goes_wrong():
        leaves_beside_a_flusher(lab, leave)


def test_a_like_that_waits_behind_many_others_leaves_too(make_lab: LabMaker) -> None:
    """A flush takes one change: that of somebody else, perhaps."""
    lab = make_lab(batch_changes=1)
    item = lab.item("u1")
    for user in ("u2", "u3", "u4", "u5"):
        lab.like(item, user)
    assert lab.do(leaving(lab)) == 1
    assert "u1" not in lab.rows(item)
    lab.holds(item, {"u2", "u3", "u4", "u5"}, {"u1"})


def test_control_one_flush_takes_somebody_elses(make_lab: LabMaker) -> None:
    lab = make_lab(batch_changes=1)
    item = lab.item("u1")
    lab.like(item, "u2")
    lab.unlike(item, "u1")
    lab.flushed(item)
    assert "u1" in lab.rows(item)


def test_a_row_that_somebody_wrote_past_us_leaves_too(lab: Lab) -> None:
    """The cache has never heard of it, and says that there is nothing to take back."""
    item = lab.item("u2")
    lab.shows(item, {"u2"}, {"u1"})
    with lab.engine.begin() as connection:
        connection.execute(insert(likes_table), {"activity_id": item, "user_id": "u1"})
    assert lab.do(leaving(lab)) == 1
    assert lab.rows(item) == {"u2"}
    lab.shows(item, {"u2"}, {"u1"})


def object_to(lab: Lab, change: str) -> None:
    with lab.engine.begin() as connection:
        connection.exec_driver_sql(
            f"CREATE TRIGGER no BEFORE {change} BEGIN SELECT RAISE(ABORT, 'not that'); END"
        )


@pytest.mark.parametrize("room", [1_000, 0])
def test_a_like_that_sql_refuses_to_delete_is_told(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, room: int
) -> None:
    """It is set aside, or waits in the journal for ever."""
    monkeypatch.setattr(sql_poison, "KEPT_MAX", room)
    item, other = lab.item("u1", "u2"), lab.item("u1")
    object_to(lab, f"DELETE ON activities_likes WHEN OLD.activity_id = {item}")
    with pytest.raises(Refused, match=f"^1 of .* 1 remain, .*item {item}: not that"):
        lab.do(leaving(lab))
    assert (lab.rows(item), lab.rows(other)) == ({"u1", "u2"}, set())
    with lab.engine.begin() as connection:
        connection.exec_driver_sql("DROP TRIGGER no")
    lab.do(leaving(lab))
    assert lab.rows(item) == {"u2"}
    assert lab.store.poison(lab.shard.place, 10) == []


def test_a_like_behind_refused_changes_of_others_is_told(
    make_lab: LabMaker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They find no room, and each flush reads the same ones."""
    monkeypatch.setattr(sql_poison, "KEPT_MAX", 0)
    lab = make_lab(batch_changes=1)
    item = lab.item("u1")
    object_to(lab, "INSERT ON activities_likes")
    lab.like(item, "u2")
    with pytest.raises(Refused, match=r"^0 of .* 1 remain"):
        lab.do(leaving(lab))


def test_likes_of_a_thousand_items_that_wait_leave_too(
    server_url: str, namespace: str, tmp_path: Path
) -> None:
    """SQL was away for a while: more items of a shard wait than one look at it gives."""
    engine = open_database(tmp_path / "leaving.db")
    many = range(1, 1_102)
    with engine.begin() as connection:
        connection.execute(insert(activities), [{"id": n, "like_count": 0} for n in many])
    options = LikeOptions(shards=1, flush_delay=NEVER)
    with Client.from_url(server_url, namespace=namespace) as client:
        likes = client.likes("leaving", store=SqlLikes(engine, **TABLES), options=options)
        for item in many:
            likes.like(item, "bob" if item != many[-1] else "ann")
        assert likes.forget_user("ann") == 1
        assert not likes.status(many[-1], "ann").liked
    engine.dispose()
