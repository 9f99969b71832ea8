"""Reads of many items, and of items that do not exist yet."""

import asyncio

import pytest

from fencepost.errors import UnknownItem
from fencepost.likes import LikeStatus
from likes.test_batching import add_items
from support.worlds.likes import activities, add_item


@pytest.mark.parametrize("first_use", ["status", "status_many", "like", "committed"])
async def test_item_read_before_its_insert_can_be_used_at_once(open_likes, engine, first_use):
    reader, likes = open_likes(missing_ttl=3600), open_likes(missing_ttl=3600)
    assert await reader.status_many([2], "ann") == {}
    add_item(engine, 2)
    if first_use == "status":
        assert await likes.status(2, "ann") == LikeStatus(False, 0)
    elif first_use == "status_many":
        assert await likes.status_many([2], "ann") == {2: LikeStatus(False, 0)}
    durability = "committed" if first_use == "committed" else "behind"
    assert (await likes.like(2, "ann", durability=durability)).count == 1
    assert await reader.status(2, "ann") == LikeStatus(True, 1)


async def test_reads_of_missing_items_store_nothing(open_likes, client):
    likes = open_likes()
    for _ in range(10):
        assert await likes.status_many(range(2, 50), "ann") == {}
    with pytest.raises(UnknownItem):
        await likes.status(2)
    assert client.command("KEYS", f"*{client.namespace}*:[GH]:*") == []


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
    assert likes.api._pages._per_shard
    likes.api._pages._per_shard = not hidden
    await likes.unlike(50, "ann")
    expected = dict.fromkeys(items, LikeStatus(True, 2)) | {50: LikeStatus(False, 1)}
    assert await likes.status_many(items, "ann") == expected
    assert likes.api._pages._per_shard


@pytest.mark.parametrize("per_shard", [False, True])
@pytest.mark.parametrize("full_max", [0, 100])
async def test_concurrent_pages_get_their_own_answers(open_likes, engine, per_shard, full_max):
    items = [add_item(engine, item, f"u{item}") for item in range(2, 12)]
    likes = open_likes(full_max=full_max)
    likes.api._pages._per_shard = per_shard
    requests = [(items[:n], user) for n in items for user in (f"u{n}", None, "u2")]
    for _ in ("cold", "warm"):
        pages = await asyncio.gather(
            *(likes.status_many([*ids, 99], user) for ids, user in requests)
        )
        assert pages == [{i: LikeStatus(user == f"u{i}", 1) for i in ids} for ids, user in requests]
