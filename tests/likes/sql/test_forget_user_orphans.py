"""``forget_user()`` also removes the likes of deleted items."""

import uuid

import pytest
import sqlalchemy as sa

from fencepost import Refused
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
    """A custom store, which deletes in its own way."""

    def remove_item(self, *args):
        return super().remove_item(*args)


@pytest.fixture
def engine(database_url):
    engine = sa.create_engine(database_url, poolclass=sa.NullPool)
    metadata.create_all(engine)
    SqlLikes(engine, **TABLES).create_tables()
    return engine


async def test_rows_of_missing_items_are_deleted(open_likes, engine):
    # Post 2 is deleted while it is cached. Post 3 went earlier, and a NULL may be another kind of item.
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
    await likes.forget_user(8)
    with pytest.raises(Refused, match="on item 3"):
        await open_likes(OwnLists(engine, **TABLES)).forget_user(9)
    with engine.connect() as db:
        left = db.execute(sa.select(stars.c.target, stars.c.user_id).order_by("user_id")).all()
    assert left == [(3, 7), (None, 8), (3, 9)]


async def test_row_whose_item_was_set_to_null_is_deleted(open_likes, engine):
    tables = sa.MetaData()
    items = posts.to_metadata(tables)
    keys = [sa.Column(name, sa.ForeignKey(items.c.id, ondelete="SET NULL")) for name in "ab"]
    kudos = sa.Table("kudos", tables, *keys, sa.Column("user_id", sa.Integer))
    kudos.create(engine)
    with engine.begin() as db:
        db.execute(items.insert().values(id=1))
        db.execute(kudos.insert(), [{"b": other, "user_id": 7} for other in (None, 1)])
    store = SqlLikes(engine, item=items.c.id, count=None, likes=kudos, like_item="a", liked_at=None)
    await open_likes(store).forget_user(7)
    with engine.connect() as db:
        assert db.execute(kudos.select()).all() == [(None, 1, 7)]


async def test_soft_deletion_marks_the_row(open_likes, engine):
    with engine.begin() as db:
        db.execute(stars.insert().values(target=3, user_id=7))
    await open_likes(SqlLikes(engine, **TABLES, on_unlike={"type": lambda: "gone"})).forget_user(7)
    with engine.connect() as db:
        assert db.execute(stars.select()).all() == [(3, 7, "gone")]


@pytest.mark.parametrize("database_url", ["postgres", "mariadb"], indirect=True)
async def test_like_that_another_row_refers_to_stays(open_likes, engine, caplog):
    with engine.begin() as db:
        db.exec_driver_sql("CREATE UNIQUE INDEX one ON stars (target)")
        db.exec_driver_sql("CREATE TABLE notes (n int, FOREIGN KEY (n) REFERENCES stars (target))")
        db.execute(stars.insert(), [{"target": item, "user_id": 7} for item in (2, 3)])
        db.exec_driver_sql("INSERT INTO notes VALUES (3)")
    await open_likes(SqlLikes(engine, **TABLES)).forget_user(7)
    assert "left 1 of the user's likes" in caplog.text
    with engine.connect() as db:
        assert db.execute(stars.select()).all() == [(3, 7, "post")]


def test_kinds_of_item_with_uuids_share_a_column(client, engine):
    tables, (article, photo, gone) = sa.MetaData(), (uuid.uuid4() for _ in range(3))
    kinds = [sa.Table(n, tables, sa.Column("id", sa.Uuid, primary_key=True)) for n in ("a", "b")]
    rows = sa.Table("kudos", tables, sa.Column("target", sa.Uuid), sa.Column("user_id", sa.Integer))
    tables.create_all(engine)
    sa.Table("elsewhere", tables, sa.Column("id", sa.Uuid, primary_key=True))
    with engine.begin() as db:
        db.execute(rows.insert().values(target=gone, user_id=7))
    caches = []
    for table, item in zip(kinds, (article, photo), strict=True):
        with engine.begin() as db:
            db.execute(table.insert().values(id=item))
        store = SqlLikes(engine, **TABLES | {"item": table.c.id, "likes": rows, "where": None})
        caches.append(client.likes(table.name, store=store, shards=1))
        caches[-1].like(item, 7, durability="committed")
    assert caches[0].forget_user(7) == 1
    with engine.connect() as db:
        assert db.execute(rows.select()).all() == [(photo, 7)]
