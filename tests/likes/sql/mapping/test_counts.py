"""A flush changes the count and nothing else that the table's owner did not ask for."""

import datetime

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from fencepost import Refused
from fencepost.likes import SqlLikes

OLD = datetime.datetime(2020, 1, 1)
UNSIGNED = sa.Integer().with_variant(mysql.INTEGER(unsigned=True), "mysql")


@pytest.fixture(params=["sqlite", "postgres", "mariadb", "mysql"])
def engine(request):
    engine = sa.create_engine(request.getfixturevalue(f"{request.param}_url"))
    yield engine
    engine.dispose()


def create_store(engine, *columns, **options):
    """Create posts 1 and 2. Post 2 has two like rows, but its count has drifted to zero."""
    metadata = sa.MetaData()
    posts = sa.Table(
        "posts",
        metadata,
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("likes", UNSIGNED, sa.CheckConstraint("likes >= 0"), server_default="0"),
        *columns,
    )
    rows = sa.Table(
        "post_likes",
        metadata,
        sa.Column("activity_id", sa.Integer, primary_key=True),
        sa.Column("user_id", sa.Integer, primary_key=True),
    )
    metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(posts.insert(), [{"id": 1}, {"id": 2}])
        connection.execute(rows.insert(), [{"activity_id": 2, "user_id": user} for user in (1, 2)])
    store = SqlLikes(
        engine, item=posts.c.id, count=posts.c.likes, likes=rows, liked_at=None, **options
    )
    store.create_tables()
    return store


def run(engine, statement):
    with engine.begin() as connection:
        result = connection.exec_driver_sql(statement)
        return result.scalars().all() if result.returns_rows else None


def assert_only_expected_edits(likes, engine, preserve):
    likes.repair()
    for user in (7, 8):
        likes.like(1, user, durability="committed")
    assert run(engine, "SELECT likes FROM posts ORDER BY id") == [2, 2]
    edited = run(engine, "SELECT id FROM posts WHERE updated_at > '2021-01-01'")
    assert edited == ([] if preserve else [1])


@pytest.mark.parametrize(
    ("preserve", "onupdate"),
    [(True, sa.func.now()), (False, datetime.datetime.now)],
)
def test_onupdate_follows_the_option(client, engine, preserve, onupdate):
    column = sa.Column("updated_at", sa.DateTime, default=OLD, onupdate=onupdate)
    likes = client.likes("posts", store=create_store(engine, column, preserve_onupdate=preserve))
    assert_only_expected_edits(likes, engine, preserve)
    client.close()


@pytest.mark.parametrize("engine", ["mariadb", "mysql"], indirect=True)
@pytest.mark.parametrize("preserve", [True, False])
def test_undeclared_mysql_on_update_follows_the_option(client, engine, preserve):
    store = create_store(engine, preserve_onupdate=preserve)
    run(engine, f"ALTER TABLE posts ADD updated_at DATETIME DEFAULT '{OLD}' ON UPDATE NOW()")
    assert_only_expected_edits(client.likes("posts", store=store), engine, preserve)
    client.close()


@pytest.mark.parametrize("portable", [False, True])
def test_drifted_count_does_not_reject_an_unlike(client, engine, portable):
    columns = [sa.Column("edits", sa.Integer, onupdate=lambda: 1)] if portable else []
    likes = client.likes("posts", store=create_store(engine, *columns))
    with pytest.raises(sa.exc.DBAPIError):  # The column does reject a plain decrement.
        run(engine, "UPDATE posts SET likes = likes - 1")
    likes.unlike(2, 1, durability="committed")
    assert run(engine, "SELECT user_id FROM post_likes") == [2]
    assert run(engine, "SELECT likes FROM posts") == [0, 0]
    client.close()


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
@pytest.mark.parametrize("value", ["no", None])
def test_option_must_be_a_boolean(engine, value):
    with pytest.raises(Refused, match="preserve_onupdate must be True or False"):
        create_store(engine, preserve_onupdate=value)


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
def test_onupdate_is_preserved_by_default(client, engine):
    column = sa.Column("updated_at", sa.DateTime, default=OLD, onupdate=sa.func.now())
    likes = client.likes("posts", store=create_store(engine, column))
    assert_only_expected_edits(likes, engine, True)
    client.close()
