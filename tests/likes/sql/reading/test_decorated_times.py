"""A cursor finds its row however the type of ``liked_at`` converts times."""

from datetime import UTC, datetime

import pytest
import sqlalchemy as sa

from fencepost.likes import SqlLikes
from fencepost.likes.store import Cursor


def unchanged(time):
    return time


def aware_only(time):
    assert time.tzinfo
    return time.astimezone(UTC).replace(tzinfo=None)


@pytest.mark.parametrize("zone", ["Asia/Tokyo", "America/Lima"])
@pytest.mark.parametrize(
    ("has_zone", "bind", "read"),
    [
        (False, unchanged, unchanged),
        (True, unchanged, unchanged),
        (False, aware_only, unchanged),
        (False, aware_only, lambda time: time.replace(tzinfo=UTC)),
    ],
)
def test_next_page_follows_its_cursor_in_any_session_zone(postgres_url, zone, has_zone, bind, read):
    class Time(sa.TypeDecorator):
        impl = sa.DateTime(has_zone)
        cache_ok = True

        def process_bind_param(self, value, dialect):
            return value and bind(value)

        def process_result_value(self, value, dialect):
            return value and read(value)

    options = {"options": f"-c timezone={zone}"}
    engine = sa.create_engine(postgres_url, poolclass=sa.NullPool, connect_args=options)
    metadata = sa.MetaData()
    posts = sa.Table("posts", metadata, sa.Column("id", sa.Integer, primary_key=True))
    stars = sa.Table(
        "stars",
        metadata,
        sa.Column("post_id", sa.ForeignKey("posts.id"), primary_key=True),
        sa.Column("user_id", sa.Integer, primary_key=True),
        sa.Column("liked_at", Time),
    )
    metadata.create_all(engine)
    with engine.begin() as db:
        db.execute(posts.insert().values(id=1))
        for user in (1, 2, 3):
            db.execute(stars.insert().values((1, user, datetime(2020, 1, 1, user, tzinfo=UTC))))
    store = SqlLikes(engine, item=posts.c.id, count=None, likes=stars)
    (newest,) = store.likers(1, 1, None).rows
    rest = store.likers(1, 5, Cursor(newest.id, newest.at_us)).rows
    assert [like.id for like in (newest, *rest)] == [3, 2, 1]
