"""Operations that span Redis and SQL, with the database failing at each step."""

import itertools
import sqlite3

import pytest
from sqlalchemy.exc import IntegrityError

from fencepost.errors import OutcomeUnknown, Unavailable, UnknownItem
from fencepost.likes import LikeStatus, SqlLikes
from fencepost.likes.protocol import lifecycle
from support.worlds.likes import TABLES, add_item, delete_item, drifted, rows_of

TRANSACTIONS = [
    *("epoch", "raise_epoch", "committed_fence", "snapshot", "snapshot_many", "commit", "likers"),
    *("liked_by", "items", "inspect", "inspect_many", "remove_item", "poison", "forget_poison"),
]
BEFORE = {"bob", "cy"}
OPERATIONS = {
    "like": (lambda likes, item: likes.like(item, "di"), BEFORE | {"di"}),
    "committed": (lambda likes, item: likes.unlike(item, "bob", durability="committed"), {"cy"}),
    "status_many": (lambda likes, item: likes.status_many([1, item], "bob"), BEFORE),
    "repair": (lambda likes, item: likes.repair(), BEFORE),
    "forget_user": (lambda likes, item: likes.forget_user("bob"), {"cy"}),
    "delete_item": (lambda likes, item: likes.delete_item(item), set()),
}


def fail_from(store, step, lose_reply):
    """Make every transaction fail from number ``step`` on. Return the list of failures."""
    counter, failures = itertools.count(), []

    def wrap(name, method):
        def call(*args):
            number = next(counter)
            if number < step:
                return method(*args)
            failures.append(name)
            if lose_reply and number == step:
                method(*args)
                raise OutcomeUnknown("disconnected during COMMIT")
            raise Unavailable("database is locked")

        return call

    for name in TRANSACTIONS:
        setattr(store, name, wrap(name, getattr(store, name)))
    return failures


async def item_with_pending_changes(likes, engine, item):
    add_item(engine, item, "ann")
    await likes.unlike(item, "ann")
    await likes.like(item, "bob")
    await likes.like(item, "cy")
    return item


@pytest.mark.rotate("open_likes")
@pytest.mark.parametrize("lose_reply", [False, True], ids=["busy", "disconnect"])
@pytest.mark.parametrize("name", OPERATIONS)
async def test_failure_at_each_step_loses_no_acknowledged_change(
    open_likes, engine, name, lose_reply
):
    operation, after = OPERATIONS[name]
    healthy = open_likes(shards=1)
    for step in itertools.count():
        item = await item_with_pending_changes(healthy, engine, 10 + step)
        await healthy.invalidate(item)  # The operation must now flush and load the item too.
        store = SqlLikes(engine, **TABLES)
        failures = fail_from(store, step, lose_reply)
        try:
            await operation(open_likes(store, shards=1), item)
            allowed = [after]
        except OutcomeUnknown:
            allowed = [BEFORE, after]
        except Unavailable:
            allowed = [BEFORE]
        assert await healthy.drain() == 0
        assert rows_of(engine, item) in allowed, failures

        await operation(healthy, item)
        assert await healthy.drain() == 0
        assert rows_of(engine, item) == after
        assert (await healthy.audit()).differences == ()
        if not failures:
            break
    assert step >= 3


async def test_deletion_rejected_by_a_constraint_changes_nothing(open_likes, engine):
    likes = open_likes()
    item = await item_with_pending_changes(likes, engine, 2)
    with engine.begin() as connection:
        connection.exec_driver_sql(
            "CREATE TRIGGER keep BEFORE DELETE ON activities BEGIN SELECT RAISE(ABORT, 'in use'); END"
        )
    for remove in (None, lambda: delete_item(engine, item)):
        with pytest.raises(IntegrityError):
            await likes.delete_item(item, remove)
        assert await likes.status(item, "bob") == LikeStatus(True, 2)
    await likes.drain()
    assert (rows_of(engine, item), drifted(engine)) == (BEFORE, [])


async def test_deletion_that_commits_and_then_raises_is_completed(open_likes, engine):
    likes = open_likes()
    item = await item_with_pending_changes(likes, engine, 2)

    def remove():
        delete_item(engine, item)
        raise sqlite3.OperationalError("connection lost")

    with pytest.raises(sqlite3.OperationalError):
        await likes.delete_item(item, remove)
    with pytest.raises(UnknownItem):
        await likes.status(item)
    assert (await likes.backlog()).items == 0


async def test_redis_failure_after_the_deletion_is_an_unknown_outcome(open_likes, monkeypatch):
    async def unreachable(*_):
        raise Unavailable("no connection")

    monkeypatch.setattr(lifecycle, "discard", unreachable)
    with pytest.raises(OutcomeUnknown):
        await open_likes().delete_item(1)


async def test_unexpected_store_error_after_a_like_is_an_unknown_outcome(open_likes, engine):
    class Broken(SqlLikes):
        def commit(self, *_):
            raise sqlite3.IntegrityError("deferred constraint")

    with pytest.raises(OutcomeUnknown, match="deferred constraint"):
        await open_likes(Broken(engine, **TABLES)).like(1, "ann", durability="committed")


async def test_changes_dropped_with_a_missing_item_are_logged(open_likes, engine, caplog):
    likes = open_likes()
    await likes.like(1, "ann")
    delete_item(engine, 1)
    await likes.drain()
    assert [r.levelname for r in caplog.records if r.name == "fencepost.likes"] == ["WARNING"]
