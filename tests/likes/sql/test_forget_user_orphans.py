"""``forget_user()`` reports the like rows that it cannot remove."""

import pytest
import sqlalchemy as sa

from fencepost.likes import SqlLikes

metadata = sa.MetaData()
posts = sa.Table("posts", metadata, sa.Column("id", sa.Integer, primary_key=True))
stars = sa.Table(
    "stars",
    metadata,
    sa.Column("target", sa.Integer, index=True),
    sa.Column("user_id", sa.Integer),
    sa.Column("type", sa.String(10), default="post"),
)
TABLES = {
    "item": posts.c.id,
    "count": None,
    "likes": stars,
    "like_item": "target",
    "liked_at": None,
    "where": {"type": "post"},
}


class OwnLists(SqlLikes):
    """A custom store, which can only list a user's likes."""

    def liked_by(self, *args):
        return super().liked_by(*args)


@pytest.fixture
def engine(database_url):
    engine = sa.create_engine(database_url, poolclass=sa.NullPool)
    metadata.create_all(engine)
    SqlLikes(engine, **TABLES).create_tables()
    return engine


async def test_warning_counts_the_rows_of_missing_items(open_likes, engine, caplog, monkeypatch):
    def warnings():
        found = [text for text in caplog.messages if "forget_user()" in text]
        caplog.clear()
        return found

    # Post 2 is deleted while it is cached. Post 3 went earlier, and a NULL is all that is left of 4.
    pairs = [(1, 7), (1, 8), (2, 8), (3, 8), (3, 8), (None, 8), (3, 9)]
    with engine.begin() as db:
        db.execute(posts.insert(), [{"id": 1}, {"id": 2}])
        db.execute(stars.insert(), [{"target": item, "user_id": user} for item, user in pairs])
        db.execute(stars.insert().values(target=3, user_id=7, type="photo"))
    likes = open_likes(SqlLikes(engine, **TABLES))
    assert await likes.preload([2]) == 1
    with engine.begin() as db:
        db.execute(posts.delete().filter_by(id=2))

    assert await likes.forget_user(7) == 1
    assert warnings() == []
    await likes.forget_user(8)
    (warning,) = warnings()
    assert "'posts': forget_user() left 4 of the user's rows" in warning
    with engine.connect() as db:
        assert sorted(db.scalars(sa.select(stars.c.user_id))) == [7, 8, 8, 8, 8, 9]

    monkeypatch.setattr("fencepost.likes.protocol.users._PAGE_SIZE", 1)
    assert await open_likes(OwnLists(engine, **TABLES)).forget_user(8) == 0
    (warning,) = warnings()
    assert "left 2 of" in warning
