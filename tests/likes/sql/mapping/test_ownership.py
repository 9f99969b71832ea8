"""A store with a subclass's attributes audits and repairs only the rows of that class."""

from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column

from fencepost import AsyncClient, Client
from fencepost.likes import AsyncSqlLikes, SqlLikes
from fencepost.likes.protocol.audit import explain
from support.servers.databases import async_url

OPTIONS = {"shards": 1, "auto_flush": False}


class Base(DeclarativeBase):
    pass


class Content(Base):
    __tablename__ = "contents"
    id = mapped_column(sa.Integer, primary_key=True)
    type = mapped_column(sa.String(10))
    like_count = mapped_column(sa.Integer)
    __mapper_args__ = {"polymorphic_on": type, "with_polymorphic": "*"}  # noqa: RUF012


class Photo(Content):
    __mapper_args__ = {"polymorphic_identity": "photo"}  # noqa: RUF012


class Video(Content):
    __tablename__ = "videos"
    video_id = mapped_column(sa.ForeignKey(Content.id), primary_key=True)
    __mapper_args__ = {"polymorphic_identity": "video"}  # noqa: RUF012


class Clip(Video):
    __mapper_args__ = {"polymorphic_identity": "clip"}  # noqa: RUF012


rows = sa.Table(
    "likes",
    Base.metadata,
    sa.Column("item_id", sa.Integer, primary_key=True),
    sa.Column("user_id", sa.Integer, primary_key=True),
    sa.Column("value", sa.Integer, default=1),
)
TABLES = {"likes": rows, "like_item": "item_id", "liked_at": None}
VOTES = {"item": Content.id, "count": None, "kind": "value", "kinds": [1, -1]}
on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)


@pytest.fixture
def site(database_url, server_url, namespace):
    """Items 1 to 3 are a photo, a video and a clip. Each has one like row, and a count of 7."""
    engine = sa.create_engine(database_url)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        for number, cls in enumerate([Photo, Video, Clip], 1):
            session.add(cls(id=number, like_count=7))
            session.execute(rows.insert().values(item_id=number, user_id=1))
    SqlLikes(engine, **TABLES, **VOTES).create_tables()

    def open_cache(name, **columns):
        make = client.reactions if "kind" in columns else client.likes
        return make(name, store=SqlLikes(engine, **TABLES, **columns), **OPTIONS)

    def take_counts():
        """Return the counts, and make them all wrong again."""
        contents = Content.__table__
        with engine.begin() as connection:
            counts = connection.scalars(sa.select(contents.c.like_count).order_by("id")).all()
            connection.execute(contents.update().values(like_count=7))
        return counts

    with Client.from_url(server_url, namespace=namespace, timeout=30) as client:
        yield SimpleNamespace(open=open_cache, take_counts=take_counts)
    engine.dispose()


def test_store_repairs_the_rows_of_its_class(site):
    """The stores share one database, because creating it takes longer than they do."""
    for name, columns, counts in [
        ("single", {"item": Photo.id, "count": Content.like_count}, [1, 7, 7]),
        ("joined", {"item": Content.id, "count": Video.like_count}, [7, 1, 1]),
        ("both", {"item": Content.id, "count": Clip.like_count}, [7, 7, 1]),
        ("score", VOTES | {"score": Clip.like_count}, [7, 7, 1]),
        ("kinds", VOTES | {"counts": {1: Photo.like_count}}, [1, 7, 7]),
    ]:
        cache = site.open(name, **columns)
        assert len(cache.repair(erase=True).differences) == counts.count(1)
        cache.check()
        assert cache.audit(sample=5).differences == ()
        assert site.take_counts() == counts


@on_sqlite
def test_check_reports_no_count_of_another_class(site, caplog):
    cache = site.open("clips", item=Content.id, count=Clip.like_count)
    cache.check()
    assert "is 7 for item 3" in caplog.text
    assert "base class" not in caplog.text
    cache.repair(erase=True)
    caplog.clear()
    cache.check()
    assert "like_count" not in caplog.text


@on_sqlite
def test_control_with_the_base_class_repairs_every_row_as_its_advice_warns(site, caplog):
    cache = site.open("contents", item=Content.id, count=Content.like_count)
    cache.check()
    difference = cache.repair(erase=True).differences[0]
    for advice in caplog.text, difference.explanation:
        assert advice.index("base class's columns") < advice.index("call repair(erase=True)")
    assert explain(difference, repaired=True) == "the count column differs from the rows"
    assert site.take_counts() == [1, 1, 1]


@on_sqlite
async def test_async_store_repairs_the_rows_of_its_class(site, database_url, server_url, namespace):
    engine = create_async_engine(async_url(database_url))
    store = AsyncSqlLikes(engine, item=Content.id, count=Video.like_count, **TABLES)
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=30) as client:
        await client.likes("videos", store=store, **OPTIONS).repair(erase=True)
    await engine.dispose()
    assert site.take_counts() == [7, 1, 1]
