"""A like row whose time is not a time."""

import datetime
from types import SimpleNamespace

import pytest
import sqlalchemy as sa

from fencepost import Refused
from fencepost.likes import SqlLikes

pytestmark = pytest.mark.usefixtures("no_background_loads")


def open_likes(client, url, time, time_type=sa.DateTime, user_type=sa.Integer, **options):
    """Return a cache in which user 1 likes post 1 at the given SQL value."""
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    metadata = sa.MetaData()
    posts = sa.Table("posts", metadata, sa.Column("id", sa.Integer, primary_key=True))
    stars = sa.Table(
        "stars",
        metadata,
        sa.Column("post_id", sa.ForeignKey("posts.id"), primary_key=True),
        sa.Column("user_id", user_type, primary_key=True),
        sa.Column("liked_at", time_type),
    )
    metadata.create_all(engine)
    with engine.begin() as db:
        db.exec_driver_sql("INSERT INTO posts VALUES (1)")
        db.exec_driver_sql(f"INSERT INTO stars VALUES (1, 1, {time})")
    store = SqlLikes(engine, item=posts.c.id, count=None, likes=stars, **options)
    store.create_tables()
    return client.likes("posts", store=store, shards=1), engine


@pytest.mark.parametrize(
    ("database_url", "time", "options"),
    [
        ("mariadb", "'0000-00-00'", {}),
        ("postgres", "'infinity'", {}),
        ("sqlite", "'yesterday'", {}),
        ("sqlite", "1700000000", {}),
        ("sqlite", "''", {"time_type": sa.Integer, "liked_at_unit": "s"}),
    ],
    indirect=["database_url"],
)
def test_error_names_the_column_and_its_cure_works(client, database_url, time, options):
    likes, engine = open_likes(client, database_url, time, **options)
    for call in (likes.likers, lambda n: likes.likers_many([n]), likes.liked_by, likes.forget_user):
        with pytest.raises(Refused, match=r"^stars\.liked_at holds .* not a time.* or to NULL"):
            call(1)
    with engine.begin() as db:
        db.exec_driver_sql("UPDATE stars SET liked_at = NULL")
    assert likes.likers(1).items == likes.liked_by(1).items == likes.likers_many([1])[1] == [1]
    assert likes.forget_user(1) == 1


def test_unreadable_id_is_not_blamed_on_the_time(client, sqlite_url):
    likes, _ = open_likes(client, sqlite_url, "'2020-01-01'", user_type=sa.Uuid)
    for call in (likes.likers, lambda n: likes.likers_many([n])):
        with pytest.raises(ValueError, match=r"^badly formed"):
            call(1)


def test_type_may_return_its_own_class_of_time(client, sqlite_url):
    class Moment(SimpleNamespace):
        """Like an ``arrow.Arrow``, it is no ``datetime``."""

        tzinfo = datetime.UTC

        def __sub__(self, other):
            return self.time.replace(tzinfo=self.tzinfo) - other

    class MomentType(sa.TypeDecorator):
        impl = sa.DateTime
        cache_ok = True

        def process_result_value(self, value, dialect):
            return value and Moment(time=value)

    likes, _ = open_likes(client, sqlite_url, "'2020-01-01'", MomentType)
    assert likes.likers(1).items == [1]
