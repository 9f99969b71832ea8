"""``likers`` and ``liked_by`` through the public API."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event, insert, select, text

from fencepost import Client
from fencepost.errors import Refused
from fencepost.likes import LikeOptions, Likes, Page, SqlLikes
from fencepost.likes.sql.reading import reads
from support.worlds.likes import NEVER, TABLES, activities, likes_table, open_database

pytestmark = pytest.mark.usefixtures("no_background_loads")
ITEMS = range(1, 13)
# For tests of code that runs before or without a list query.
only_sqlite = pytest.mark.parametrize("engine", ["sqlite"], indirect=True)


@pytest.fixture(params=["sqlite", "postgres", "mariadb"])
def engine(tmp_path: Path, request: pytest.FixtureRequest, emptied_database) -> Iterator[Engine]:
    if request.param != "sqlite":
        engine = create_engine(emptied_database(request.param))
    else:
        engine = open_database(tmp_path / "lists.db")
    with engine.begin() as connection:
        connection.execute(insert(activities), [{"id": n, "like_count": 0} for n in ITEMS])
    yield engine
    engine.dispose()


@pytest.fixture
def likes(client: Client, engine: Engine) -> Likes:
    store = SqlLikes(engine, **TABLES)
    options = LikeOptions(shards=4, flush_delay=NEVER)
    return client.likes("lists", store=store, options=options)


def walk(read_page: Callable[..., Page[Any]]) -> list[Any]:
    """Return all pages of a list, with a bound in case the cursor loops."""
    found: list[Any] = []
    after = None
    for _ in range(20):
        page = read_page(limit=5, after=after)
        found += page.items
        after = page.after
        if after is None:
            return found
    raise AssertionError(f"pagination does not end: {found}")


def test_new_likes_do_not_shift_later_pages(likes: Likes) -> None:
    for number in range(7):
        likes.like(1, f"u{number}")
    likes.drain()
    first = likes.likers(1, limit=3)
    likes.like(1, "late")
    likes.drain()
    second = likes.likers(1, limit=3, after=first.after)
    third = likes.likers(1, limit=3, after=second.after)
    assert [*first.items, *second.items, *third.items] == [f"u{n}" for n in range(6, -1, -1)]
    assert third.after is None


def test_liked_by_includes_unflushed_likes(likes: Likes) -> None:
    for item in (1, 2, 3):
        likes.like(item, "ann")
    likes.drain()
    likes.like(4, "ann")
    likes.unlike(2, "ann")
    assert likes.liked_by("ann").items == [4, 3, 1]


def test_liked_by_looks_up_all_pending_likes_in_one_query(likes: Likes, engine: Engine) -> None:
    """The other two queries read the rows with a timestamp and those without one."""
    for item in (1, 2, 3, 4):
        likes.like(item, "ann")
    statements: list[str] = []
    event.listen(engine, "before_cursor_execute", lambda *seen: statements.append(seen[2]))
    assert likes.liked_by("ann").items == [4, 3, 2, 1]
    selects = [each for each in statements if "activities" in each]
    assert len(selects) == 3, selects


def test_item_liked_again_is_listed_once(likes: Likes) -> None:
    """Its old row is on a later page, so the pending like must not appear on the first."""
    for item in ITEMS:
        likes.like(item, "ann")
    likes.drain()
    likes.unlike(1, "ann")
    likes.like(1, "ann")
    assert sorted(walk(partial(likes.liked_by, "ann"))) == list(ITEMS), "each once"


def test_user_who_liked_again_is_listed_once(likes: Likes) -> None:
    users = [f"u{number:02}" for number in range(12)]
    for user in users:
        likes.like(1, user)
    likes.drain()
    likes.unlike(1, users[0])
    likes.like(1, users[0])
    assert sorted(walk(partial(likes.likers, 1))) == users, "each once"


@pytest.mark.parametrize("moment", ["CURRENT_TIMESTAMP", "NULL", "'1970-01-01 00:00:00'"])
def test_pagination_with_equal_or_missing_timestamps(
    likes: Likes, engine: Engine, moment: str
) -> None:
    users = [f"u{number:02}" for number in range(12)]
    if engine.name in ("mysql", "mariadb"):  # Its CURRENT_TIMESTAMP is local time.
        moment = moment.replace("CURRENT", "UTC")
    likes.like(1, "first")
    likes.drain()
    with engine.begin() as connection:
        for user in users:
            connection.execute(
                text(f"INSERT INTO activities_likes VALUES (1, :user, {moment})"), {"user": user}
            )
    likes.invalidate(1)
    likes.like(1, "last")
    likes.drain()
    pages = walk(partial(likes.likers, 1))
    assert sorted(pages) == sorted(["first", "last", *users]), "each once"
    assert pages[0] == "last"


def test_unliked_item_is_never_listed(likes: Likes, engine: Engine) -> None:
    likes.like(1, "ann")
    likes.drain()
    likes.unlike(1, "ann")
    with engine.connect() as connection:
        assert connection.execute(select(likes_table)).first() is not None, "the row is still there"
    assert likes.liked_by("ann").items == []


@pytest.mark.parametrize("limit", [0, -1, 1001, "x"])
@only_sqlite
def test_wrong_limits_are_refused(likes: Likes, limit: int) -> None:
    with pytest.raises(Refused, match="limit"):
        likes.likers(1, limit=limit)


@pytest.mark.parametrize("cursor", ["", "x", "WzFd", "bnVsbA", "é"])
@only_sqlite
def test_invalid_cursors_are_rejected(likes: Likes, cursor: str) -> None:
    with pytest.raises(Refused, match="cursor"):
        likes.liked_by("ann", after=cursor)


def test_liked_by_lists_only_saved_likes_on_request(likes: Likes) -> None:
    for item in (1, 2):
        likes.like(item, "ann", durability="committed")
    likes.unlike(2, "ann")
    likes.like(3, "bob")
    likes.like(4, "ann")
    assert likes.liked_by("ann").items == [4, 1]
    assert likes.liked_by("ann", pending=False).items == [1]


@only_sqlite
@pytest.mark.parametrize("flush_after", [None, 0])
@pytest.mark.parametrize("pending", [2, 3, 8])
@pytest.mark.parametrize("listing", ["likers", "liked_by"])
def test_limit_holds_with_pending_likes(likes, listing, pending, flush_after):
    for number in ITEMS:
        likes.like(*((1, str(number)) if listing == "likers" else (number, "ann")))
        if number == len(ITEMS) - pending:
            likes.drain()
    found = []
    after = None
    for number in range(4):
        page = getattr(likes, listing)(1 if listing == "likers" else "ann", 3, after)
        assert len(page.items) == 3
        found += page.items
        after = page.after
        if number == flush_after:
            likes.drain()
    assert after is None
    assert sorted(map(int, found)) == list(ITEMS)


@only_sqlite
def test_full_cursor_loses_no_pending_like(likes, monkeypatch):
    monkeypatch.setattr("fencepost.likes.protocol.lists._MAX_SHOWN", 5)
    for user in range(20):
        likes.like(1, str(user), durability="committed" if user < 3 else "behind")
    assert walk(partial(likes.likers, 1)) == [str(user) for user in reversed(range(20))]


@only_sqlite
@pytest.mark.parametrize("cursor", [".", ".AA", "x=AAAAAA", "WzEsMV0=AA", b".", 7])
def test_invalid_checksums_in_a_cursor_are_rejected(likes, cursor):
    with pytest.raises(Refused, match="cursor"):
        likes.likers(1, after=cursor)


@only_sqlite
def test_large_first_page_has_a_short_cursor(likes, monkeypatch):
    monkeypatch.setattr("fencepost.likes.protocol.lists._MAX_SHOWN", 2)
    for user in "abcde":
        likes.like(1, user, durability="committed" if user in "ab" else "behind")
    first = likes.likers(1, 3)
    assert "=" not in first.after
    assert first.items + likes.likers(1, 3, first.after).items == [*"edcba"]


def test_previews_take_one_statement(likes, engine):
    for user in "bca":
        likes.like(1, user)
    likes.like(2, "a")
    likes.drain()
    with engine.begin() as connection:
        connection.execute(text("INSERT INTO activities_likes VALUES (2, 'untimed', NULL)"))
    statements = []
    event.listen(engine, "before_cursor_execute", lambda *seen: statements.append(seen[2]))
    previews = likes.likers_many([2, 1, 3, 99, 2**70], limit=2)
    assert [*previews.values()] == [["a", "untimed"], ["a", "c"], [], [], []]
    assert len([each for each in statements if "activities" in each]) == 1
    assert likes.likers_many(range(260, 0, -1), limit=1)[2] == ["a"]
    assert likes.likers_many([]) == {}
    with pytest.raises(Refused, match="collection"):
        likes.likers_many("12")


class OwnLists(SqlLikes):
    """Its own list methods rule out the inherited extensions, as in a store that has none."""

    def likers(self, *args):
        return super().likers(*args)

    def liked_by(self, *args):
        return super().liked_by(*args)


@pytest.mark.anyio
@pytest.mark.parametrize("kind", [SqlLikes, OwnLists])
async def test_previews_and_totals_include_pending_changes(open_likes, engine, kind):
    likes = open_likes(kind(engine, **TABLES))
    for user in "abcd":
        await likes.like(1, user)
    await likes.like(2, "a")
    await likes.drain()
    for user in "acd":
        await likes.unlike(1, user)
    await likes.like(1, "a")  # It keeps its row and its position.
    await likes.like(2, "b")
    await likes.like(3, "a")
    for _ in ("pending", "saved"):
        assert await likes.likers_many([1, 2, 3], 2) == {1: ["b", "a"], 2: ["b", "a"], 3: ["a"]}
        assert [await likes.count_liked_by(user) for user in "abc"] == [3, 2, 0]
        await likes.drain()


def test_previews_reuse_their_statement(likes, engine):
    statements = []
    likes.likers_many([1, 2], limit=2)
    event.listen(engine, "before_execute", lambda *seen: statements.append(seen[1]))
    likes.likers_many([3, 4], limit=3)
    likes.likers_many([5, 1], limit=1)
    first, second = (each for each in statements if "UNION" in str(each))
    assert first is second


@pytest.mark.parametrize("pending", [True, False])
def test_later_page_rechecks_its_rows_only_if_one_of_its_items_is_changing(likes, engine, pending):
    for item in range(1, 7):
        likes.like(item, "ann")
        likes.drain()
    after = likes.liked_by("ann", 2).after
    likes.like(12, "bob")
    statements = []
    event.listen(engine, "before_cursor_execute", lambda *seen: statements.append(seen[2]))
    assert likes.liked_by("ann", 2, after, pending=pending).items == [4, 3]
    assert len([each for each in statements if likes_table.name in each]) == 1
    likes.unlike(4, "ann")
    assert likes.liked_by("ann", 2, after, pending=pending).items == [3]


def test_first_pages_reuse_their_statement(likes, engine):
    statements = []
    likes.liked_by("ann")
    event.listen(engine, "before_execute", lambda *seen: statements.append(seen[1]))
    likes.liked_by("bob", limit=3)
    likes.liked_by("eve", limit=1)
    first, second = (each for each in statements if "liked_at DESC" in str(each))
    assert first is second


@only_sqlite
def test_first_page_lists_an_item_whose_id_no_call_accepts(likes, monkeypatch):
    """Other code may have written such a row, with an id that is too long for a key."""

    def refuse(_):
        raise Refused("too long")

    likes.like(1, "ann")
    likes.drain()
    monkeypatch.setattr(SqlLikes, "item_key", lambda _, item: refuse(item))
    assert likes.liked_by("ann").items == [1]


@only_sqlite
def test_later_page_sees_an_unlike_among_more_items_than_it_lists(likes, monkeypatch):
    monkeypatch.setattr("fencepost.likes.engine.lists._FEW_ITEMS", 1)
    for item in range(1, 7):
        likes.like(item, "ann")
        likes.drain()
    after = likes.liked_by("ann", 2).after
    likes.unlike(4, "ann")
    for item in ITEMS:
        likes.like(item, "bob")
    assert likes.liked_by("ann", 2, after).items == [3]


def test_lists_need_a_transaction_only_for_pending_likes(likes, engine):
    likes.like(1, "ann", durability="committed")
    likes.like(1, "bob", durability="committed")
    likes.likers_many([1, 2])
    statements = []
    event.listen(engine, "after_cursor_execute", lambda *seen: statements.append(seen[2]))
    assert likes.likers_many([1, 2]) == {1: ["bob", "ann"], 2: []}
    likes.unlike(1, "bob")
    del statements[1:]
    assert likes.likers_many([1, 2]) == {1: ["ann"], 2: []}
    assert likes.count_liked_by("ann") == 1
    assert len(statements) == 3


@pytest.mark.parametrize("engine", ["postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize("protected", [True, False])
def test_preview_keeps_a_like_that_is_flushed_after_its_rows_were_read(
    likes, monkeypatch, protected
):
    first_likers = reads.first_likers

    def read_and_flush(*args, **kwargs):
        pages = first_likers(*args, **kwargs)
        with ThreadPoolExecutor(1) as thread:
            thread.submit(likes.drain).result()
        return pages

    async def without_snapshot(store, work, *args):
        with store.engine.connect() as connection:
            return work(connection.execution_options(isolation_level="AUTOCOMMIT"), *args)

    likes.like(1, "ann")
    likes.likers_many([1])
    with monkeypatch.context() as patch:
        patch.setattr(reads, "first_likers", read_and_flush)
        if not protected:
            patch.setattr(SqlLikes, "_reading", without_snapshot)
        assert likes.likers_many([1]) == {1: ["ann"] * protected}
