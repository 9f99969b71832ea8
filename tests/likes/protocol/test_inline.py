"""An item with few likers takes one key."""

import threading

import pytest

from fencepost._core.sync import SyncPort
from fencepost.likes import LikeStatus, SqlLikes
from support.worlds.likes import TABLES, add_item


class VerbatimKeys(SqlLikes):
    def user_key(self, user):
        return user

    def user_id(self, key):
        return key


async def test_small_item_takes_one_key_and_forgets_an_unlike(
    open_likes, engine, client, namespace
):
    add_item(engine, 2, "ann", "bob")
    likes = open_likes(keep_warm=True)
    await likes.preload([2])
    await likes.like(2, "cy")
    await likes.unlike(2, "ann")
    (key,) = client.command("KEYS", f"{{{namespace}:*}}:[NL]:*")
    assert b" 2 00 ,bob,cy, " in client.command("GET", key)
    for user in ("ann", "bob", "cy", "bo", "2", "00"):
        assert await likes.status(2, user) == LikeStatus(user in ("bob", "cy"), 2)
    assert likes.api.stats()["misses"] == 0


@pytest.mark.parametrize("user", ["ann,bob", "ann bob", "ann\tbob", "à%1"])
async def test_id_may_contain_a_separator(open_likes, engine, user):
    add_item(engine, 2, "ann", "bob")
    likes = open_likes(VerbatimKeys(engine, **TABLES), keep_warm=True)
    await likes.preload([2])
    for _ in range(2):  # The second read uses the remembered head.
        assert await likes.status(2, user) == LikeStatus(False, 2)
    assert (await likes.like(2, user)).changed
    await likes.run_loads()
    await likes.unlike(2, "ann")
    assert await likes.status(2, user) == LikeStatus(True, 2)
    assert await likes.status(2, "ann") == LikeStatus(False, 2)
    assert likes.api.stats()["misses"] == 0


async def test_audit_compares_the_ids_in_a_head(open_likes, engine, client, namespace):
    add_item(engine, 2, "ann", "bob")
    likes = open_likes(keep_warm=True)
    await likes.preload([2])
    assert not (await likes.audit()).differences
    (key,) = client.command("KEYS", f"{{{namespace}:*}}:N:2")
    client.command("SET", key, client.command("GET", key).replace(b",ann,", b","), "KEEPTTL")
    assert (await likes.repair()).differences
    assert await likes.status(2, "ann") == LikeStatus(True, 2)


@pytest.mark.parametrize(("likers", "trips"), [(2, 1), (300, 2)])
def test_invalidation_frees_everything_and_needs_a_second_trip_only_for_buckets(
    client, engine, namespace, monkeypatch, likers, trips
):
    add_item(engine, 2, *map(str, range(likers)))
    store = SqlLikes(engine, **TABLES)
    likes = client.likes("posts", store=store, keep_warm=True, auto_flush=False)
    likes.preload([2])
    assert likes.usage().memory
    sent = []

    def counting(send):
        def count(port, calls, *args, **kwargs):
            if threading.current_thread() is threading.main_thread():
                sent.append(calls)
            return send(port, calls, *args, **kwargs)

        return count

    with monkeypatch.context() as patch:
        patch.setattr(SyncPort, "run", counting(SyncPort.run))
        patch.setattr(SyncPort, "all", counting(SyncPort.all))
        likes.invalidate(2)
    assert len(sent) == trips
    assert client.command("KEYS", f"{{{namespace}:*}}:[NL]:*") == []
    assert likes.usage().memory == 0


async def test_broken_budget_fails_no_invalidation(open_likes, engine, client):
    likes = open_likes()
    await likes.preload([1])
    client.command("SET", likes.api._shards[0].keys.reservations, "of the wrong type")
    await likes.invalidate(1)
    assert not client.command("EXISTS", likes.api._shards.of("1").keys.head("1"))
