"""A user sees their own change on the next page, and a list counts no likes."""

import pytest
import sqlalchemy as sa

from fencepost import AsyncClient, Client, Refused
from fencepost.likes import LikeOptions, SqlLikes
from fencepost.likes.protocol import lists
from support.worlds.likes import NEVER, TABLES, activities, open_database


@pytest.fixture
def store(tmp_path):
    engine = open_database(tmp_path / "own.db")
    with engine.begin() as db:
        db.execute(activities.insert(), [{"id": n, "like_count": 0} for n in (1, 2, 3)])
    yield SqlLikes(engine, **{**TABLES, "count": None})
    engine.dispose()


@pytest.fixture
def make_likes(store, server_url, namespace):
    with Client.from_url(server_url, namespace=namespace, timeout=30) as client:
        yield lambda **options: client.likes(
            "posts", store=store, options=LikeOptions(shards=1, flush_delay=NEVER, **options)
        )


def saved(store):
    return sorted(row.id for row in store.liked_by("ann", 10, None).rows)


def test_list_has_pending_likes_by_default(make_likes):
    likes = make_likes()
    likes.like(1, "ann")
    assert likes.liked_by("ann").items == [1]
    assert likes.liked_by("ann", pending=False).items == []
    assert likes.liked_by("ann", pending=True).items == [1]
    with pytest.raises(Refused, match="pending must be True or False, got None"):
        likes.liked_by("ann", pending=None)


def test_durability_option_applies_unless_a_call_overrides_it(make_likes, store):
    likes = make_likes(durability="committed")
    likes.like(1, "ann")
    likes.set(2, "ann", liked=True)
    assert saved(store) == [1, 2]
    likes.unlike(1, "ann")
    likes.like(3, "ann", durability="behind")
    assert saved(store) == [2]
    with pytest.raises(Refused, match="durability"):
        LikeOptions(durability="commited")


async def test_durability_option_applies_to_the_async_api(store, server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=30) as client:
        likes = client.likes("posts", store=store, options=LikeOptions(durability="committed"))
        await likes.like(1, "ann")
        await likes.set(2, "ann", liked=True)
        assert saved(store) == [1, 2]
        await likes.unlike(1, "ann")
        assert saved(store) == [2]


@pytest.mark.parametrize("pending", [True, False])
def test_list_counts_no_likes(make_likes, store, pending):
    likes = make_likes()
    likes.like(1, "ann", durability="committed")
    likes.invalidate(1)
    statements = []
    sa.event.listen(store.engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
    assert likes.liked_by("ann", pending=pending).items == [1]
    assert "count(" not in str(statements)
    likes.status(1)
    assert "count(" in str(statements)


@pytest.mark.parametrize("search", ["none", "partial", "complete"])
def test_unlike_that_is_flushed_during_a_list_stays_hidden(make_likes, store, monkeypatch, search):
    likes = make_likes()
    for item in (1, 2, 3):
        likes.like(item, "ann", durability="committed")
    likes.unlike(1, "ann")
    likes.unlike(2, "ann")
    read = store.liked_by

    def read_and_flush(*args):
        listed = read(*args)
        assert likes.drain(60) == 0
        return listed

    monkeypatch.setattr(store, "liked_by", read_and_flush)
    if search == "partial":
        monkeypatch.setattr(lists, "_MAX_PENDING", 0)
    assert likes.liked_by("ann", pending=search != "none").items == [3]


def test_like_of_a_deleted_item_is_not_listed(make_likes, store):
    likes = make_likes()
    likes.like(1, "ann", durability="committed")
    with store.engine.begin() as db:
        db.exec_driver_sql("PRAGMA foreign_keys = OFF")
        db.execute(activities.delete())
    assert saved(store) == [1]
    assert likes.liked_by("ann").items == []
