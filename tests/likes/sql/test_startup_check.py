"""``check()`` refuses tables that no read can use, and a count column that was never filled."""

import uuid
from contextlib import nullcontext

import pytest
import sqlalchemy as sa

from fencepost import AsyncClient, FencepostError, Refused
from fencepost.likes import SqlLikes

ITEMS = 600
ID_TYPES = {
    "integer": (sa.Integer, lambda n: n - 5),
    "sparse": (sa.BigInteger, lambda n: 2**63 - 1 - n * 10**16),
    "text": (sa.String(20), lambda n: f"post-{n}"),
    "uuid": (sa.Uuid, lambda n: uuid.uuid5(uuid.NAMESPACE_URL, str(n))),
}
COUNTS = {  # The count of the nth item, which has two likes.
    "one is filled": (lambda n: int(n == ITEMS - 1), True),
    "the newest are filled": (lambda n: 2 * (n >= 0.7 * ITEMS), True),
    "the oldest are filled": (lambda n: 2 * (n < 0.3 * ITEMS), True),
    "all are NULL": (lambda n: None, True),
    "the oldest are 0": (lambda n: 2 * (n >= 0.4 * ITEMS), False),
    "the newest are 0": (lambda n: 2 * (n < 0.6 * ITEMS), False),
    "half are 0": (lambda n: 2 * (n % 2), False),
    "all are too low": (lambda n: 1, False),
}
on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


def refused(cause):
    return pytest.raises(Refused, match=cause) if cause else nullcontext()


@pytest.fixture
def make_store(database_url):
    engine = sa.create_engine(database_url)

    def make(count_of, ids="integer", *, is_liked=lambda n: True, **options):
        id_type, id_of = ID_TYPES[ids]
        tables = sa.MetaData()
        key = sa.Column("id", id_type, primary_key=True, autoincrement=False)
        posts = sa.Table("posts", tables, key, sa.Column("total", sa.Integer))
        hearts = sa.Table(
            "hearts",
            tables,
            sa.Column("post_id", sa.ForeignKey(key), primary_key=True),
            sa.Column("user_id", sa.Integer, primary_key=True),
        )
        tables.create_all(engine)
        liked = filter(is_liked, range(ITEMS))
        with engine.begin() as db:
            db.execute(
                posts.insert(), [{"id": id_of(n), "total": count_of(n)} for n in range(ITEMS)]
            )
            rows = [{"post_id": id_of(n), "user_id": user} for n in liked for user in (1, 2)]
            db.execute(hearts.insert(), rows)
        usual = {"item": key, "count": posts.c.total, "likes": hearts, "liked_at": None}
        store = SqlLikes(engine, **usual | options)
        store.create_tables()
        return store

    yield make
    engine.dispose()


@on_sqlite
@pytest.mark.parametrize(("count_of", "is_refused"), COUNTS.values(), ids=COUNTS)
def test_column_is_refused_if_most_liked_items_have_0(client, make_store, count_of, is_refused):
    likes = client.likes("posts", store=make_store(count_of), shards=1)
    for _ in range(3):
        with refused(is_refused and "the column total is 0"):
            likes.check(on_down="log")


@pytest.mark.parametrize("ids", ID_TYPES)
def test_items_without_likes_do_not_count(client, make_store, ids):
    store = make_store(lambda n: 2 * (n == 0), ids, is_liked=lambda n: n in (0, 299, 599))
    likes = client.likes("posts", store=store, shards=1)
    with refused(r"Call repair\(\)"):
        likes.check()
    likes.repair()
    likes.check()


@pytest.mark.parametrize("change", ["RENAME TO gone", "RENAME COLUMN user_id TO gone"])
async def test_table_that_no_read_can_use_is_refused(server_url, namespace, make_store, change):
    store = make_store(lambda n: 0, is_liked=lambda n: n == 0, count=None)
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=60) as client:
        likes = client.likes("posts", store=store, shards=1)
        await likes.check()
        with store.engine.begin() as db:
            db.exec_driver_sql(f"ALTER TABLE hearts {change}")
        with refused("the table hearts (is missing|does not match)"):
            await likes.check(on_down="log")
        with pytest.raises(FencepostError):
            await likes.status(1, 1)
