"""A function in ``values=`` may be annotated with names that only type checkers import."""

from typing import TYPE_CHECKING

import sqlalchemy as sa

from fencepost.likes import SqlLikes

if TYPE_CHECKING:
    from numbers import Integral

metadata = sa.MetaData()
posts = sa.Table("posts", metadata, sa.Column("id", sa.Integer, primary_key=True))
likes = sa.Table(
    "likes",
    metadata,
    sa.Column("post_id", sa.ForeignKey(posts.c.id), primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
    sa.Column("total", sa.Integer),
    sa.Column("version", sa.Integer),
)


def total(item: Integral, user: Integral) -> Integral:
    return item + user


def version() -> Integral:
    return 3


def test_functions_with_unresolved_annotations_fill_their_columns(client, sqlite_url, request):
    engine = sa.create_engine(sqlite_url)
    request.addfinalizer(engine.dispose)
    with engine.begin() as connection:
        metadata.create_all(connection)
        connection.execute(posts.insert().values(id=1))
    values = {"total": total, "version": version}
    store = SqlLikes(engine, item=posts.c.id, likes=likes, count=None, liked_at=None, values=values)
    store.create_tables()
    client.likes("posts", store=store, durability="committed").like(1, 7)
    with engine.connect() as connection:
        assert connection.execute(likes.select()).all() == [(1, 7, 8, 3)]
