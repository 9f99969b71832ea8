"""Dead letters can be replayed and discarded, and a replay never overrides a newer change."""

import asyncio

import pytest

from fencepost import Refused
from fencepost.likes.protocol import marks
from support.worlds.likes import rows_of

BANNED = ["bad-a", "bad-b", "bad-c"]


def run(engine, statement):
    with engine.begin() as connection:
        connection.exec_driver_sql(statement)


@pytest.fixture
def repair(engine):
    run(
        engine,
        "CREATE TRIGGER ban BEFORE INSERT ON activities_likes WHEN NEW.user_id LIKE 'bad%' "
        "BEGIN SELECT RAISE(ABORT, 'banned'); END",
    )
    return lambda: run(engine, "DROP TRIGGER IF EXISTS ban")


async def with_dead_letters(open_likes):
    likes = open_likes(dead_letter_after=0)
    for user in ["ann", *BANNED]:
        await likes.like(1, user)
    assert await likes.drain() == 0
    assert sorted(letter.user for letter in await likes.dead_letters()) == BANNED
    assert (await likes.status(1, "ann")).count == 1
    return likes


@pytest.mark.parametrize("between", ["pending", "flushed", "data loss", "negative control"])
async def test_later_unlike_cancels_a_dead_like(
    open_likes, engine, repair, between, client, monkeypatch
):
    if between == "negative control":
        monkeypatch.setattr(marks, "_encode", lambda *_: {})
    likes = await with_dead_letters(open_likes)
    if between == "data loss":
        client.command("DEL", *client.command("KEYS", f"*{client.namespace}*"))
    # The async API sends concurrent calls in one request.
    level = "behind" if between == "pending" else "committed"  # Only these rely on the marks.
    results = await asyncio.gather(*(likes.unlike(1, user, durability=level) for user in BANNED))
    assert {(result.changed, result.count) for result in results} == {(False, 1)}
    if between != "pending":
        await likes.drain()
    repair()
    await likes.replay_dead_letters()
    await likes.drain()
    assert rows_of(engine, 1) == {"ann", *BANNED * (between == "negative control")}
    assert await likes.dead_letters() == []


@pytest.mark.parametrize("durability", ["behind", "committed"])
async def test_like_whose_user_appears_a_moment_later_succeeds(
    open_likes, engine, repair, durability
):
    likes = open_likes(dead_letter_after=600)
    store = likes.api._store
    commit, rejected = store.commit, []

    def commit_then_repair(*claim):
        done = commit(*claim)
        rejected.extend(done.poison)
        repair()
        return done

    store.commit = commit_then_repair
    assert (await likes.like(1, "bad-a", durability=durability)).changed
    assert await likes.drain(60) == 0
    assert [change.kept for change in rejected] == [False]
    assert (rows_of(engine, 1), await likes.dead_letters()) == ({"bad-a"}, [])


async def test_committed_like_that_keeps_failing_is_refused(open_likes, repair, client):
    likes = open_likes(dead_letter_after=0.1)
    with pytest.raises(Refused, match="banned"):
        await likes.like(1, "bad-a", durability="committed")
    assert not (await likes.status(1, "bad-a")).liked

    def records():
        return repr([client.command("HKEYS", s.keys.epoch_record) for s in likes.api._shards])

    assert "bad-a" in records()
    await likes.forget_user("bad-a")
    assert "bad-a" not in records()
