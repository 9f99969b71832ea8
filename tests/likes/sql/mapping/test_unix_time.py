"""An integer ``liked_at`` column."""

import time

import pytest
import sqlalchemy as sa

from fencepost import Refused
from fencepost.likes import LikeOptions, SqlLikes


def tables(kind, unique=True):
    metadata = sa.MetaData()
    posts = sa.Table(
        "posts", metadata, sa.Column("id", sa.Integer, primary_key=True), sa.Column("n", sa.Integer)
    )
    rows = sa.Table(
        "likes",
        metadata,
        sa.Column("post_id", sa.ForeignKey("posts.id"), primary_key=unique),
        sa.Column("user_id", sa.Integer, primary_key=unique),
        sa.Column("liked_at", kind, nullable=False),
    )
    return {"item": posts.c.id, "count": posts.c.n, "likes": rows}


@pytest.mark.usefixtures("no_background_loads")
@pytest.mark.parametrize(
    ("unit", "per_second", "unique"), [("s", 1, True), ("ms", 10**3, False), ("us", 10**6, True)]
)
def test_likes_get_and_follow_unix_time(client, database_url, unit, per_second, unique):
    engine = sa.create_engine(database_url, poolclass=sa.NullPool)
    options = tables(sa.Integer if unit == "s" else sa.BigInteger, unique)
    rows = options["likes"]
    rows.metadata.create_all(engine)
    with engine.begin() as db:
        db.exec_driver_sql("INSERT INTO posts VALUES (1, 3)")
        db.execute(rows.insert().values([(1, 7, 20), (1, 8, 20), (1, 9, 10)]))
    store = SqlLikes(engine, liked_at_unit=unit, **options)
    store.create_tables()
    likes = client.likes("posts", store=store, options=LikeOptions(shards=1))
    start = int(time.time())
    likes.like(1, 2)
    assert likes.drain(60) == 0
    with engine.connect() as db:
        assert start <= db.scalar(sa.func.max(rows.c.liked_at)) / per_second <= time.time()
    first = likes.likers(1, 2)
    assert first.items + likes.likers(1, 2, first.after).items == [2, 8, 7, 9]
    assert likes.likers_many([1, 2]) == {1: [2, 8, 7], 2: []}


@pytest.mark.parametrize(
    ("kind", "unit", "message"),
    [
        (sa.Integer, None, "set liked_at_unit"),
        (sa.Integer, "days", "must be"),
        (sa.DateTime, "s", "needs an integer"),
        (sa.Integer, "ms", "needs a BigInteger"),
    ],
)
def test_unit_must_fit_the_column(kind, unit, message):
    with pytest.raises(Refused, match=message):
        SqlLikes(sa.create_engine("postgresql+psycopg://"), liked_at_unit=unit, **tables(kind))
