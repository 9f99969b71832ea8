"""Reads of many items, and of items that do not exist yet."""

import asyncio
import contextlib
import itertools

import hiredis
import pytest

from fencepost.errors import Refused, UnknownItem
from fencepost.likes import LikeStatus
from fencepost.likes.protocol import cached
from fencepost.likes.protocol.layout import viewer_of
from fencepost.wire.base import BaseServer
from likes.explored.mutants import edited
from likes.test_batching import add_items, record_statements
from support.until import until
from support.worlds.likes import activities, add_item, likes_table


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
    requests, encode, reader = [], BaseServer._encode, hiredis.Reader(encoding="utf-8")

    def record(*args):
        reader.feed(encoded := encode(*args))
        requests.append(reader.gets())
        return encoded

    monkeypatch.setattr(BaseServer, "_encode", record)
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
    expected = ["MGET"] * (16 if likes.api._engine.cache.per_shard else 1)
    assert ([request[0] for request in requests] == expected) is warm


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


@pytest.mark.parametrize("hidden", [False, True], ids=["cluster", "cluster behind a proxy"])
async def test_page_is_split_by_shard_on_a_cluster(open_likes, engine, cluster, hidden):
    items = add_items(engine, range(2, 60))
    likes = open_likes(url=cluster.url, shards=16)
    assert likes.api._engine.cache.per_shard
    likes.api._engine.cache.per_shard = not hidden
    await likes.unlike(50, "ann")
    expected = dict.fromkeys(items, LikeStatus(True, 2)) | {50: LikeStatus(False, 1)}
    assert await likes.status_many(items, "ann") == expected


async def test_reader_notices_that_one_server_has_slots(open_likes, engine, cluster, namespace):
    items = add_items(engine, range(2, 20))
    for attempt in itertools.count():  # One node has both shards, as a proxy's one address has.
        likes = open_likes(url=cluster.url, client={"namespace": f"{namespace}-{attempt}"})
        await likes.check()
        if len({shard.known.server for shard in likes.api._shards}) == 1:
            break
    likes.api._engine.cache.per_shard = False
    assert await likes.status_many(items, "ann") == dict.fromkeys(items, LikeStatus(True, 2))
    assert likes.api._engine.cache.per_shard


@pytest.mark.parametrize("per_shard", [False, True])
@pytest.mark.parametrize("cached", ["nothing", "counts", "likers"])
async def test_concurrent_pages_get_their_own_answers(open_likes, engine, per_shard, cached):
    items = [add_item(engine, item, f"u{item}") for item in range(2, 12)]
    likes = open_likes(memory=None if cached == "likers" else 0)
    likes.api._engine.cache.per_shard = per_shard
    requests = [(items[:n], user) for n in items for user in (f"u{n}", None, "u2")]
    await likes.preload(items if cached == "likers" else [])
    for item in items if cached == "counts" else ():
        await likes.unlike(item, "nobody")
    found = await asyncio.gather(*(likes.status_many([*ids, 99], user) for ids, user in requests))
    assert found == [{i: LikeStatus(user == f"u{i}", 1) for i in ids} for ids, user in requests]


async def like_elsewhere(likes, keys, client, engine):
    await likes.like(2, "bob")
    return LikeStatus(True, 2)


async def leave_bucket_of_another_load(likes, keys, client, engine):
    client.command("SET", keys.bucket("2", 0), "earlier bob ")
    return LikeStatus(True, 1)


async def start_new_epoch(likes, keys, client, engine):
    client.command("DEL", keys.epoch_record)
    with engine.begin() as connection:
        connection.execute(likes_table.insert().values(activity_id=2, user_id="bob"))
        connection.execute(activities.update().values(like_count=2))
    await likes.check()
    return LikeStatus(True, 2)


@pytest.mark.parametrize("control", [False, True], ids=["", "negative control"])
@pytest.mark.parametrize(
    ("change", "check", "user"),
    [
        (like_elsewhere, "stored == item.stored", "ann"),
        (like_elsewhere, "stored == item.stored", None),
        (leave_bucket_of_another_load, "bucket.startswith(item.prefix)", "ann"),
        (start_new_epoch, "item.route is route", "ann"),
        (start_new_epoch, "item.route is route", None),
    ],
)
async def test_remembered_head_is_used_only_while_it_is_current(
    open_likes, engine, client, change, check, user, control
):
    add_item(engine, 2, "ann")
    likes = open_likes(shards=1)
    await likes.preload([2])
    assert await likes.status(2, "ann") == LikeStatus(True, 1)
    right = await change(likes, likes.api._shards[0].keys, client, engine)
    with edited("cached._unchanged", [(check, "True")]) if control else contextlib.nullcontext():
        found = await likes.status(2, user)
    assert (found == LikeStatus(user is not None, right.count)) is not control


@pytest.mark.parametrize("control", [False, True], ids=["", "negative control"])
async def test_head_of_an_earlier_epoch_is_not_remembered(open_likes, engine, client, control):
    add_item(engine, 2, "ann")
    likes = open_likes(shards=1)
    await likes.preload([2])
    right = await start_new_epoch(likes, likes.api._shards[0].keys, client, engine)
    unchecked = edited("cached.CacheReader._interpret", [(" and cached is not None", "")])
    with unchecked if control else contextlib.nullcontext():
        assert await likes.status(2, "ann") == right
    assert (await likes.status(2, "ann") == right) is not control


@pytest.mark.parametrize("alias", [True, 1.0, "1", [1]])
async def test_id_that_equals_a_remembered_one_is_still_refused(open_likes, alias):
    likes = open_likes()
    await likes.preload([1])
    await likes.status(1, "ann")
    with pytest.raises(Refused, match="must be int"):
        await likes.status_many([alias], "ann")


async def test_process_remembers_a_bounded_number_of_heads(open_likes, engine, monkeypatch):
    monkeypatch.setattr(cached, "_MAX_REMEMBERED", 4)
    likes, items = open_likes(), add_items(engine, range(2, 22))
    await likes.preload(items[:10])
    for _ in range(2):
        assert await likes.status_many(items, "ann") == dict.fromkeys(items, LikeStatus(True, 2))
        assert 0 < len(likes.api._engine.cache._remembered) <= 4


async def test_page_requests_the_keys_that_loads_write(open_likes, engine, namespace, monkeypatch):
    add_item(engine, 2, *(f"u{n}" for n in range(2000)))
    likes = open_likes(client={"namespace": f"{namespace}é"}, shards=1, memory=10**6)
    await likes.preload([2])
    await likes.status(2, "u0")
    shard, requests = likes.api._shards[0], record_requests(monkeypatch)
    users = [f"u{n}" for n in range(50)]
    for user in users:
        assert await likes.status(2, user) == LikeStatus(True, 2000)
    numbers = [viewer_of(user).hash & shard.masks.by_item["2"] for user in users]
    assert min(numbers) < 10 <= max(numbers)
    expected = [["MGET", shard.keys.head("2"), shard.keys.bucket("2", n)] for n in numbers]
    assert [request for request in requests if request[0] == "MGET"] == expected


async def test_miss_finds_a_pending_change_anywhere_in_a_long_page(open_likes, engine):
    likes, items = open_likes(shards=1, memory=0), add_items(engine, range(2, 52))
    changed = [items[n] for n in (0, 15, 16, 31, 49)]
    for item in changed:
        await likes.unlike(item, "ann")
    page = await likes.status_many(items, "ann")
    assert [item for item in items if not page[item].liked] == changed
