"""Reads of many items, and of items that do not exist yet."""

import asyncio

import pytest

from fencepost._core.script import Call
from fencepost.errors import UnknownItem
from fencepost.likes import LikeStatus
from likes.test_batching import add_items, record_statements
from support.until import until
from support.worlds.likes import activities, add_item


@pytest.mark.parametrize("first_use", ["status", "status_many", "like", "committed"])
async def test_item_read_before_its_insert_can_be_used_at_once(open_likes, engine, first_use):
    reader, likes = open_likes(), open_likes()
    assert await reader.status_many([2], "ann") == {}
    add_item(engine, 2)
    if first_use == "status":
        assert await likes.status(2, "ann") == LikeStatus(False, 0)
    elif first_use == "status_many":
        assert await likes.status_many([2], "ann") == {2: LikeStatus(False, 0)}
    durability = "committed" if first_use == "committed" else "behind"
    assert (await likes.like(2, "ann", durability=durability)).count == 1
    assert await reader.status(2, "ann") == LikeStatus(True, 1)


async def test_made_up_ids_leave_no_keys(open_likes, client):
    likes = open_likes()
    for _ in range(10):
        assert await likes.status_many(range(2, 50), "ann") == {}
        with pytest.raises(UnknownItem):
            await likes.status(2)
        for durability in ("behind", "committed"):
            with pytest.raises(UnknownItem):
                await likes.like(3, "ann", durability=durability)
    assert await likes.preload(range(2, 50)) == 0
    await until(lambda: not likes.api.stats()["popular_pending"])
    names = client.command("KEYS", f"*{client.namespace}*")
    assert {name.partition(b"}:")[2] for name in names} == {b"E"}


def record_requests(monkeypatch):
    """Return a list that receives the command name and the arguments of each request."""
    requests, words = [], Call.words

    def record(call, *args, **kwargs):
        requests.append(words(call, *args, **kwargs))
        return requests[-1]

    monkeypatch.setattr(Call, "words", record)
    return requests


async def requests_for_a_page(likes, engine, monkeypatch, *, warm=True):
    items = [*add_items(engine, range(2, 40)), add_item(engine, 40, *(f"u{n}" for n in range(500)))]
    await likes.check()
    if warm:
        assert await likes.preload(items) == len(items)
        await likes.unlike(3, "ann")
        await likes.status(40, "ann")  # The process learns the number of this item's buckets.
    statements, requests = record_statements(engine), record_requests(monkeypatch)
    page = await likes.status_many(items, "ann")
    assert [item for item in items if not page[item].liked] == [3, 40][not warm :]
    assert (statements == []) is warm
    return requests


@pytest.mark.parametrize("warm", [True, False], ids=["", "negative control"])
async def test_warm_page_is_one_mget(open_likes, engine, monkeypatch, warm):
    likes = open_likes(shards=16)
    requests = await requests_for_a_page(likes, engine, monkeypatch, warm=warm)
    expected = ["MGET"] * (16 if likes.api._pages.per_shard else 1)
    assert ([request[0] for request in requests] == expected) is warm


@pytest.mark.extended
async def test_warm_page_is_one_mget_per_slot_on_a_cluster(
    open_likes, engine, monkeypatch, cluster
):
    requests = await requests_for_a_page(open_likes(url=cluster.url, shards=4), engine, monkeypatch)
    assert [request[0] for request in requests] == ["MGET"] * 4
    assert len({key.partition("}")[0] for request in requests for key in request[1:]}) == 4


async def test_cached_count_that_has_drifted_stops_at_zero(open_likes, engine):
    add_item(engine, 2, "ann", "bob")
    with engine.begin() as connection:
        connection.execute(activities.update().values(like_count=0))
    result = await open_likes(full_max=0).unlike(2, "ann")
    assert (result.changed, result.count) == (True, 0)


async def test_long_page_keeps_its_order(open_likes, engine):
    items = add_items(engine, range(601, 1, -1))
    likes = open_likes()
    await likes.unlike(50, "ann")
    expected = dict.fromkeys(items, LikeStatus(True, 2)) | {50: LikeStatus(False, 1)}
    assert [*(await likes.status_many([999, *items, 50], "ann")).items()] == [*expected.items()]
    assert await likes.status_many([]) == {}


@pytest.mark.extended
@pytest.mark.parametrize("hidden", [False, True], ids=["cluster", "cluster behind a proxy"])
async def test_page_is_split_by_shard_on_a_cluster(open_likes, engine, cluster, hidden):
    items = add_items(engine, range(2, 60))
    likes = open_likes(url=cluster.url, shards=16)
    assert likes.api._pages.per_shard
    likes.api._pages.per_shard = not hidden
    await likes.unlike(50, "ann")
    expected = dict.fromkeys(items, LikeStatus(True, 2)) | {50: LikeStatus(False, 1)}
    assert await likes.status_many(items, "ann") == expected
    assert likes.api._pages.per_shard


@pytest.mark.parametrize("per_shard", [False, True])
@pytest.mark.parametrize("cached", ["nothing", "counts", "likers"])
async def test_concurrent_pages_get_their_own_answers(open_likes, engine, per_shard, cached):
    items = [add_item(engine, item, f"u{item}") for item in range(2, 12)]
    likes = open_likes(memory=None if cached == "likers" else 0)
    likes.api._pages.per_shard = per_shard
    requests = [(items[:n], user) for n in items for user in (f"u{n}", None, "u2")]
    await likes.preload(items if cached == "likers" else [])
    for item in items if cached == "counts" else ():
        await likes.unlike(item, "nobody")
    pages = await asyncio.gather(*(likes.status_many([*ids, 99], user) for ids, user in requests))
    assert pages == [{i: LikeStatus(user == f"u{i}", 1) for i in ids} for ids, user in requests]
