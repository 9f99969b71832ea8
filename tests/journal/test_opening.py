"""A new process opens its shards together, and checks each as if it was opened alone."""

import pytest
from sqlalchemy import event, update

from fencepost import Client
from fencepost.errors import ConfigMismatch
from fencepost.journal.pairing.owner import Owner
from fencepost.likes import LikeStatus, SqlLikes
from fencepost.likes.protocol import marks
from fencepost.likes.sql.schema.epochs import scope_of
from fencepost.likes.store import Change, ItemBatch
from fencepost.sql.fence import fences
from support.worlds.likes import NEVER, TABLES, add_item, rows_of

pytestmark = pytest.mark.anyio
SHARDS = 4
ITEMS = range(1, 13)


@pytest.fixture
def admin(server_url):
    with Client.from_url(server_url, timeout=30) as client:
        yield client


@pytest.fixture
async def other_shard(open_likes, engine):
    """Flush every shard. Return one that does not hold item 1."""
    likes = open_likes(shards=SHARDS)
    for item in ITEMS[1:]:
        add_item(engine, item)
    for item in ITEMS:
        await likes.like(item, "ann")
    assert await likes.drain(60) == 0
    assert not closed(likes)
    return likes.api._shards[likes.api._engine.shards.find(1)[1] - 1]


def closed(likes):
    return [shard.shard_id for shard in likes.api._shards if shard.known is None]


class OwnEpochs(SqlLikes):
    def epoch(self, place):
        return super().epoch(place)


@pytest.mark.parametrize(("store_type", "expected"), [(SqlLikes, 2), (OwnEpochs, 2 * SHARDS)])
async def test_shards_share_statements_unless_the_store_has_its_own_epochs(
    open_likes, engine, other_shard, store_type, expected
):
    likes = open_likes(store_type(engine, **TABLES), shards=SHARDS)
    statements = []
    event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
    assert await likes.status_many(ITEMS) == dict.fromkeys(ITEMS, LikeStatus(False, 1))
    assert sum("fencepost_fence" in statement for statement in statements) == expected


@pytest.mark.parametrize("change", [{"fence": 0}, {"epoch": fences.c.epoch + 1}])
async def test_shard_that_differs_from_sql_gets_a_new_epoch(
    open_likes, engine, other_shard, change
):
    with engine.begin() as connection:
        connection.execute(
            update(fences).filter_by(scope=scope_of(other_shard.shard_id)).values(change)
        )
    likes = open_likes(shards=SHARDS)
    await likes.status(1)
    assert closed(likes) == [other_shard.shard_id]
    await likes.status_many(ITEMS)
    reopened = likes.api._shards[other_shard.shard_id.shard]
    assert int(reopened.known.epoch) > int(other_shard.known.epoch)


@pytest.mark.parametrize("field", ["db", "id", "v"])
async def test_shard_of_another_database_server_or_format_is_left_alone(
    open_likes, admin, other_shard, field
):
    admin.command("HSET", other_shard.keys.epoch_record, field, "other")
    likes = open_likes(shards=SHARDS)
    assert await likes.status(1) == LikeStatus(False, 1)
    assert closed(likes) == [other_shard.shard_id]
    assert admin.command("HGET", other_shard.keys.epoch_record, field) == b"other"


async def test_control_shard_of_another_database_opens_without_its_check(
    open_likes, admin, other_shard, monkeypatch
):
    async def accept_all(self, io, shards):
        return [True] * len(shards)

    monkeypatch.setattr(Owner, "are_bound", accept_all)
    admin.command("HSET", other_shard.keys.epoch_record, "db", "other")
    likes = open_likes(shards=SHARDS)
    await likes.status(1)
    assert not closed(likes)


async def test_other_number_of_shards_is_rejected(open_likes, other_shard):
    with pytest.raises(ConfigMismatch, match="shards"):
        await open_likes(shards=SHARDS - 1).like(1, "bob")


async def test_store_may_keep_its_own_data_under_the_name_of_an_extension(
    open_likes, engine, other_shard
):
    store = SqlLikes(engine, **TABLES)
    store.shard_states = {"own": "data"}
    assert await open_likes(store, shards=SHARDS).status(1) == LikeStatus(False, 1)


async def test_shard_that_must_read_its_dead_letters_is_opened_alone(
    open_likes, admin, other_shard
):
    field = other_shard.keys.epoch_record, marks._SYNCED_EPOCH
    assert admin.command("HDEL", *field) == 1
    likes = open_likes(shards=SHARDS)
    await likes.status(1)
    assert closed(likes) == [other_shard.shard_id]
    assert not admin.command("HEXISTS", *field)
    await likes.status_many(ITEMS)
    assert admin.command("HEXISTS", *field)


def imitate_restart(admin, likes, *, empty=False):
    """Leave the records as another server has written them, and end the known epochs."""
    for shard in likes.api._shards:
        key = shard.keys.epoch_record
        admin.command(*(("DEL", key) if empty else ("HSET", key, "id", "earlier")))
        shard.forget(shard.known)


class OwnRaise(SqlLikes):
    def raise_epoch(self, place, seen, epoch):
        return super().raise_epoch(place, seen, epoch)


@pytest.mark.rotate("open_likes")
@pytest.mark.parametrize("empty", [False, True])
@pytest.mark.parametrize(("store_type", "expected"), [(SqlLikes, 2), (OwnRaise, SHARDS)])
async def test_shards_share_their_new_epochs_after_a_restart(
    open_likes, admin, engine, other_shard, store_type, expected, empty
):
    likes = open_likes(store_type(engine, **TABLES), shards=SHARDS)
    await likes.like(1, "bob")
    imitate_restart(admin, likes, empty=empty)
    statements = []
    event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
    page = await likes.status_many(ITEMS, "bob")
    assert page == {item: LikeStatus(item == 1, 1 + (item == 1)) for item in ITEMS}
    assert sum("fencepost_fence SET epoch" in statement for statement in statements) == expected
    old_epoch = int(other_shard.known.epoch)
    assert other_shard.store.commit(other_shard.shard_id, old_epoch, 99, []).refused == "epoch"


@pytest.mark.parametrize("change", [{"fence": 0}, {"epoch": fences.c.epoch + 1}, "db"])
async def test_restart_does_not_hide_another_problem_of_a_shard(
    open_likes, admin, engine, other_shard, change
):
    likes = open_likes(shards=SHARDS)
    await likes.status(1)
    imitate_restart(admin, likes)
    if change == "db":
        admin.command("HSET", other_shard.keys.epoch_record, "db", "other")
    else:
        with engine.begin() as connection:
            row = update(fences).filter_by(scope=scope_of(other_shard.shard_id))
            connection.execute(row.values(change))
    before = other_shard.store.epoch(other_shard.shard_id)
    await likes.status(1)
    assert closed(likes) == [other_shard.shard_id]
    assert other_shard.store.epoch(other_shard.shard_id) == before


@pytest.mark.parametrize("empty", [False, True])
@pytest.mark.parametrize(
    ("option", "call"), [("committed", None), ("committed", "behind"), ("behind", "committed")]
)
async def test_only_a_wholly_committed_cache_omits_the_warning_of_a_loss(
    open_likes, admin, caplog, option, call, empty
):
    likes = open_likes(shards=1, durability=option)
    await likes.unlike(1, "ann", durability=call)
    imitate_restart(admin, likes, empty=empty)
    await likes.status(1)
    assert ("may be lost" in caplog.text) == (call is not None)


def test_like_that_a_later_epoch_has_overtaken_can_be_replayed(client, engine):
    store = SqlLikes(engine, **TABLES)
    likes = client.likes("posts", store=store, shards=1, flush_delay=NEVER, durability="behind")
    likes.like(1, "ann")
    shard_id = likes._shards[0].shard_id
    assert store.raise_epoch(shard_id, 1, 2)  # Another server opens the shard, and saves a like.
    store.commit(shard_id, 2, 1, [ItemBatch(1, True, (Change("bob", True, (2, 1)),))])
    assert (likes.drain(60), rows_of(engine, 1)) == (0, {"bob"})
    assert (likes.replay_dead_letters(), rows_of(engine, 1)) == (1, {"ann", "bob"})
