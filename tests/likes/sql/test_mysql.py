"""Likes on a real MariaDB: collations, character sets, lock waits, deadlocks and crashes."""

from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from fencepost import OutcomeUnknown, Refused, Unavailable, UnknownItem
from fencepost.likes import LikeStatus, SqlLikes
from fencepost.likes.sql.mapping import ids as lookup
from fencepost.likes.sql.reading import lists
from fencepost.likes.store import Change, ItemBatch, ShardId
from fencepost.sql import dialects, transactions
from fencepost.sql.types import exact_string
from support.servers.databases import wait_for_lock
from support.tuned import Tuned

SHARD = ShardId("likes:direct", 0, 1)
VARCHAR = sa.String(64)


@pytest.fixture
def engine(mariadb_url):
    engine = sa.create_engine(mariadb_url)
    yield engine
    engine.dispose()


def make_store(engine, item=sa.Integer, user=VARCHAR, at=sa.DateTime, ids=(1, 2), **options):
    metadata = sa.MetaData()
    posts = sa.Table(
        "posts", metadata, sa.Column("id", item, primary_key=True), sa.Column("total", sa.Integer)
    )
    rows = sa.Table(
        "likes",
        metadata,
        sa.Column("activity_id", item, primary_key=True),
        sa.Column("user_id", user, primary_key=True),
        sa.Column("liked_at", at),
        **options,
    )
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(posts.insert(), [{"id": id_} for id_ in ids])
    store = SqlLikes(
        engine, item=posts.c.id, count=posts.c.total, likes=rows, preserve_onupdate=True
    )
    store.create_tables()
    store.raise_epoch(SHARD, 0, 1)
    return store


@pytest.fixture(params=[0, 100], ids=["sparse", "complete"])
def open_likes(request, client):
    options = Tuned(shards=1, full_max=request.param)
    return lambda store: client.likes("posts", store=store, options=options)


def column(engine, query):
    with engine.connect() as connection:
        return sorted(connection.exec_driver_sql(query).scalars())


def like_both(store):
    return store.commit(
        SHARD, 1, 1, [ItemBatch(item, True, (Change("ann", True, (1, item)),)) for item in (1, 2)]
    )


def test_uuid_ids_work_if_the_store_is_created_before_the_first_connection(engine, open_likes):
    item, user = uuid4(), uuid4()
    make_store(engine, item=sa.Uuid, user=sa.Uuid, ids=[item])
    metadata, unconnected = sa.MetaData(), sa.create_engine(engine.url)
    posts = sa.Table("posts", metadata, sa.Column("id", sa.Uuid), sa.Column("total", sa.Integer))
    ids = [sa.Column(name, sa.Uuid, primary_key=True) for name in ("activity_id", "user_id")]
    rows = sa.Table("likes", metadata, *ids)
    store = SqlLikes(unconnected, item=posts.c.id, count=posts.c.total, likes=rows, liked_at=None)
    likes = open_likes(store)
    likes.like(item, user)
    likes.drain()
    with unconnected.connect() as connection:  # The application's own queries are unchanged too.
        assert connection.execute(rows.select()).all() == [(item, user)]
    likes.invalidate(item)
    assert likes.status_many([item], user) == {item: LikeStatus(True, 1)}
    unconnected.dispose()


def test_unsigned_count_is_read_as_an_integer(engine):
    store = make_store(engine)
    with engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE posts MODIFY total INT UNSIGNED")
    assert type(store.snapshot(SHARD, 1, None, 0).count) is int


def test_exact_collation_keeps_similar_users_apart(engine, open_likes, caplog):
    likes = open_likes(make_store(engine, user=exact_string(64)))
    users = ["Ann", "ann", "ann ", "änn", "\U0001f600", "\U0001f601"]
    for user in users:
        likes.like(1, user)
    likes.drain()
    assert column(engine, "SELECT user_id FROM likes") == users
    assert "collation" not in caplog.text


def test_default_collation_never_confuses_two_users(engine, open_likes, caplog):
    likes = open_likes(make_store(engine))
    likes.like(1, "Ann", durability="committed")
    likes.invalidate(1)
    for similar in ("ann", "Ann ", "Änn"):
        assert likes.status(1, similar) == LikeStatus(False, 1)
        assert not likes.liked_by(similar).items
        assert not likes.unlike(1, similar).changed
    likes.like(1, "ann")
    likes.like(1, "bob")
    likes.drain()
    assert [letter.user for letter in likes.dead_letters()] == ["ann"]
    assert column(engine, "SELECT user_id FROM likes") == ["Ann", "bob"]
    assert likes.status(1, "ann") == LikeStatus(False, 2)
    likes.unlike(1, "Ann")
    likes.like(1, "ANN")
    likes.drain()
    assert column(engine, "SELECT user_id FROM likes") == ["ANN", "bob"]
    assert likes.audit().differences == ()
    assert caplog.text.count("utf8mb4_general_ci") == 1


def test_control_plain_comparison_confuses_two_users(engine, monkeypatch):
    store = make_store(engine)
    like_both(store)
    assert not store.snapshot(SHARD, 1, "ANN", 0).liked
    assert not store.liked_by("ANN", 10, None).rows
    monkeypatch.setattr(lookup, "_is_collated", lambda *_: False)
    lists._page_queries.cache_clear()
    assert store.liked_by("ANN", 10, None).rows


def test_item_in_another_spelling_does_not_exist(engine, open_likes):
    store = make_store(engine, item=VARCHAR, ids=["Chess"])
    likes = open_likes(store)
    likes.like("Chess", "ann", durability="committed")
    with pytest.raises(UnknownItem):
        likes.like("chess", "bob")
    assert store.remove_item(SHARD, "chess") == 0
    assert store.existing(["chess", "Chess"]) == ["Chess"]
    assert likes.audit().differences == ()


def test_id_outside_the_character_set_does_not_block_other_likes(engine, open_likes):
    likes = open_likes(make_store(engine, user=mysql.VARCHAR(64, charset="latin1")))
    for user in ("李", "zoë"):
        likes.like(1, user)
    assert likes.drain() == 0
    assert [letter.user for letter in likes.dead_letters()] == ["李"]
    assert list(likes.liked_by("zoë").items) == [1]
    assert likes.status(1, "zoë") == LikeStatus(True, 1)


def test_check_constraints_and_triggers_reject_single_likes(engine, open_likes):
    likes = open_likes(make_store(engine))
    with engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE likes ADD CHECK (user_id <> 'banned')")
        connection.exec_driver_sql(
            "CREATE TRIGGER no_bots BEFORE INSERT ON likes FOR EACH ROW "
            "IF NEW.user_id = 'bot' THEN SIGNAL SQLSTATE '45000'; END IF"
        )
    for user in ("banned", "ann", "bot"):
        likes.like(1, user)
    assert likes.drain() == 0
    assert {letter.user for letter in likes.dead_letters()} == {"banned", "bot"}
    assert likes.status(1, "ann") == LikeStatus(True, 1)


def test_ids_must_fit_their_columns(engine):
    store = make_store(engine, item=mysql.INTEGER(unsigned=True), user=sa.CHAR(4))
    assert (store.item_key(2**32 - 1), store.user_key("ann")) == ("4294967295", "ann")
    for convert, values in ((store.item_key, (-1, 2**32)), (store.user_key, ("ann ", "annie"))):
        for value in values:
            with pytest.raises(Refused):
                convert(value)


def test_table_without_transactions_is_rejected(engine):
    with pytest.raises(Refused, match="InnoDB"):
        make_store(engine, mysql_engine="MyISAM")


@pytest.mark.parametrize(("type_", "now"), [(sa.DateTime, "UTC_TIMESTAMP"), (sa.TIMESTAMP, "NOW")])
def test_like_times_are_correct_outside_utc(engine, type_, now):
    like_both(make_store(engine, at=type_))
    assert column(engine, f"SELECT TIMESTAMPDIFF(HOUR, liked_at, {now}()) FROM likes") == [0, 0]


def test_lock_wait_is_bounded_and_the_session_is_restored(engine, monkeypatch):
    monkeypatch.setattr(dialects, "MYSQL_LOCK_WAIT_SECONDS", 1)
    store = make_store(engine)
    with engine.begin() as other:
        other.exec_driver_sql("UPDATE posts SET total = 0")
        with pytest.raises(Unavailable, match="1205"):
            like_both(store)
        with engine.connect() as reused:
            assert reused.exec_driver_sql("SELECT @@innodb_lock_wait_timeout").scalar() == 50
            assert reused.get_isolation_level() == "REPEATABLE READ"
    assert like_both(store).changed == 2


@pytest.mark.parametrize("retry", [True, False], ids=["with_retries", "negative_control"])
def test_deadlock_victim_is_retried(engine, monkeypatch, retry):
    monkeypatch.setattr(dialects, "MYSQL_LOCK_WAIT_SECONDS", 60)
    if not retry:
        monkeypatch.setattr(transactions, "_TRIES", 1)
        monkeypatch.setattr(
            "fencepost.likes.sql.writing.commits._may_concern_a_change", lambda _: False
        )
    store = make_store(engine, ids=range(1, 100))
    with ThreadPoolExecutor(1) as pool, engine.begin() as other:
        # InnoDB rolls back the transaction that has changed fewer rows.
        other.exec_driver_sql("UPDATE posts SET total = 0 WHERE id >= 2")
        flush = pool.submit(like_both, store)
        wait_for_lock(engine, flush)
        other.exec_driver_sql("UPDATE posts SET total = 0 WHERE id = 1")
    if not retry:
        with pytest.raises(Unavailable, match="1213"):
            flush.result()
    assert column(engine, "SELECT total FROM posts WHERE id <= 2") == [int(retry)] * 2


def test_lost_connection_is_retried_before_commit_and_unknown_during_it(engine, mariadb):
    store = make_store(engine)
    mariadb.disconnect(engine.url)
    assert like_both(store).changed == 2
    with pytest.raises(OutcomeUnknown):
        transactions.transact(engine, lambda _: mariadb.disconnect(engine.url), write=True)
