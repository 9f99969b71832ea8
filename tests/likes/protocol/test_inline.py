"""An item with few likers takes one key."""

import pytest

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
