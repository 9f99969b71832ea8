"""``write_through`` caches an SQLAlchemy row only if its readers can use the columns."""

import ast
import re
import weakref
from datetime import datetime

import pytest
from sqlalchemy import ForeignKey, create_engine, func
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    MappedAsDataclass,
    Session,
    WriteOnlyMapped,
    joinedload,
    load_only,
    mapped_column,
    query_expression,
    registry,
    relationship,
)
from sqlalchemy.orm.exc import DetachedInstanceError
from sqlmodel import Field, SQLModel

from fencepost import AsyncClient
from fencepost._serialization.rows import partial_rows
from fencepost.cache import Codec, Loaded

pytestmark = pytest.mark.anyio


class Base(DeclarativeBase):
    pass


class Author(Base):
    __tablename__ = "authors"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    password: Mapped[str | None]


class Article(Base):
    __tablename__ = "articles"
    id: Mapped[int] = mapped_column(primary_key=True)
    title: Mapped[str]
    source: Mapped[str | None] = mapped_column(deferred=True)
    updated_at: Mapped[datetime] = mapped_column(server_default=func.now(), onupdate=func.now())
    author_id: Mapped[int] = mapped_column(ForeignKey(Author.id))
    author: Mapped[Author] = relationship()


@pytest.fixture
def engine(sqlite_url):
    engine = create_engine(sqlite_url)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Article(id=1, title="old", author=Author(id=1, name="Ann")))
    yield engine
    engine.dispose()


@pytest.fixture
async def session(engine):
    engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    async with AsyncSession(engine, expire_on_commit=False) as session:
        yield session
    await engine.dispose()


@pytest.fixture
async def async_client(server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=60) as client:
        yield client


@pytest.fixture
def cache(async_client):
    return async_client.cache("articles", type=Article, ttl=3600, intent=600)


@pytest.mark.parametrize("returns_row", [False, True])
async def test_row_with_an_expired_column_is_not_cached(cache, session, returns_row):
    article = await session.get(Article, 1)
    await cache.set(1, article)

    async def save(_):
        article.title = "new"
        await session.commit()
        return Loaded(article) if returns_row else None

    result = await cache.write_through(1, None if returns_row else article, save)
    await session.commit()
    assert (result.published, result.reason, await cache.peek(1)) == (False, "refused", None)


async def test_control_cached_row_raises_for_its_expired_column(cache, session, monkeypatch):
    monkeypatch.setattr(partial_rows, "missing_columns", lambda _: set())
    article = await session.get(Article, 1)
    article.title = "new"
    await cache.write_through(1, article, lambda _: session.commit())
    with pytest.raises(DetachedInstanceError):
        _ = (await cache.peek(1)).value.updated_at


@pytest.mark.parametrize("related_is_expired", [False, True])
async def test_refreshed_row_is_cached_if_its_related_rows_are_whole(
    cache, session, related_is_expired
):
    article = await session.get(Article, 1, options=[joinedload(Article.author)])

    async def save(_):
        article.title = "new"
        await session.commit()
        await session.refresh(article, ["updated_at"])
        if related_is_expired:
            session.expire(article.author, ["name"])

    assert (await cache.write_through(1, article, save)).published != related_is_expired


@pytest.mark.parametrize("expires", [False, True])
@pytest.mark.parametrize(
    "options", [[], [load_only(Article.title)], [joinedload(Article.author).defer(Author.password)]]
)
def test_sync_session_supplies_expired_columns_but_not_omitted_ones(
    client, engine, options, expires
):
    cache = client.cache("articles", type=Article, intent=600)
    with Session(engine, expire_on_commit=expires) as session:
        article = session.get(Article, 1, options=options)
        article.title = "new"
        assert cache.write_through(1, article, lambda _: session.commit()).published
    assert cache.peek(1).value.title == "new"


def test_row_that_a_closed_session_has_expired_is_not_cached(client, engine):
    cache = client.cache("articles", type=Article, intent=600)
    cache.set(2, Article(id=2, title="old"))

    def save(article):
        with Session(engine) as session, session.begin():
            session.add(article)

    result = cache.write_through(2, Article(id=2, title="new", author_id=1), save)
    assert (result.published, result.reason, cache.peek(2)) == (False, "refused", None)


@pytest.mark.parametrize("refreshes", [False, True])
async def test_new_row_with_an_unset_column_is_cached_only_after_a_refresh(
    cache, session, refreshes
):
    async def save(article):
        session.add(article)
        await session.commit()
        if refreshes:
            await session.refresh(article.author)

    article = Article(id=2, title="new", author=Author(id=2, name="Bob"))
    assert (await cache.write_through(2, article, save)).published == refreshes
    if refreshes:
        assert (await cache.peek(2)).value.author.password is None


@pytest.mark.parametrize(
    ("columns", "expected"),
    [pytest.param({}, "later", id="unset"), pytest.param({"password": None}, None, id="control")],
)
def test_merged_copy_of_a_new_row_leaves_its_unset_columns(client, engine, columns, expected):
    cache = client.cache("authors", type=Author, ttl=3600)
    author = Author(id=2, name="Bob", **columns)
    with Session(engine, expire_on_commit=False) as session, session.begin():
        session.add(author)
    cache.set(2, author)
    with Session(engine) as session:
        session.get(Author, 2).password = "later"
        session.commit()
        session.merge(cache.peek(2).value).name = "Robert"
        session.commit()
        assert session.get(Author, 2).password == expected


async def test_set_names_the_expired_columns_of_a_row_once(cache, session, caplog, monkeypatch):
    monkeypatch.setattr(partial_rows, "_reported_missing", set())
    article = await session.get(Article, 1)
    await cache.set(1, article)
    assert "lacks the columns" not in caplog.text
    article.title = "new"
    await session.commit()
    await cache.set_many({1: article, 2: article})
    assert caplog.text.count("lacks the columns updated_at") == 1


@pytest.mark.parametrize("pickles", [False, True])
def test_advice_gets_a_row_cached_with_its_relationship(
    client, engine, caplog, monkeypatch, pickles
):
    monkeypatch.setattr(partial_rows, "_reported_missing", set())
    codec = Codec(format="pickle", secret="s" * 16) if pickles else Codec(Article)
    cache = client.cache("articles", codec=codec, ttl=3600, intent=600)

    def create(id, names):
        with Session(engine, expire_on_commit=False) as session:
            article = Article(id=id, title="new", author=session.get(Author, 1))

            def save(article):
                session.add(article)
                session.commit()
                session.expire(article, ["updated_at"])
                if names == []:
                    session.expunge_all()  # Encoding would load the column from the session.
                else:
                    session.refresh(article, names)

            return cache.write_through(id, article, save).published

    assert [create(2, []), create(3, [])] == [False, False]
    (names,) = re.findall(r"session\.refresh\(row, (\[.*?\])\)", caplog.text)
    assert create(4, ast.literal_eval(names))
    assert cache.peek(4).value.author.name == "Ann"
    assert create(5, None)  # The control: a refresh without names.
    with pytest.raises(DetachedInstanceError):
        _ = cache.peek(5).value.author


class Reply(Base):
    __tablename__ = "replies"
    id: Mapped[int] = mapped_column(primary_key=True)
    note: Mapped[str | None]
    edited_at: Mapped[datetime | None] = mapped_column(onupdate=func.now())
    author_id: Mapped[int] = mapped_column(ForeignKey(Author.id))
    eager: Mapped[Author] = relationship(lazy="selectin", viewonly=True)
    explicit: Mapped[Author] = relationship(lazy="raise", viewonly=True)


async def test_advice_covers_each_write_of_a_class_and_reloads_its_relationships(
    async_client, session, caplog, monkeypatch
):
    monkeypatch.setattr(partial_rows, "_reported_missing", set())
    cache = async_client.cache("replies", type=Reply, ttl=3600, intent=600)
    session.add(Author(id=2, name="Bob"))

    async def save(reply):
        session.add(reply)
        await session.commit()
        if advice := re.findall(r"session\.refresh\(row, (\[.*?\])\)", caplog.text):
            await session.refresh(reply, ast.literal_eval(advice[-1]))

    async def create(id):
        return (
            await cache.write_through(id, Reply(id=id, author_id=1, edited_at=None), save)
        ).reason

    async def edit(id):
        options = {"options": [joinedload(Reply.explicit)], "populate_existing": True}
        reply = await session.get(Reply, id, **options)
        reply.author_id = 2
        return (await cache.write_through(id, reply, save)).reason

    assert [await create(1), await create(2)] == ["refused", ""]
    assert (await cache.peek(2)).value.eager.name == "Ann"
    assert [await edit(1), await edit(2), await create(3)] == ["refused", "", ""]
    copy = (await cache.peek(2)).value
    assert (copy.eager.name, copy.explicit.name) == ("Bob", "Bob")
    assert caplog.text.count("lacks the columns") == 2


@pytest.mark.parametrize("refreshes", [False, True])
async def test_key_of_a_cached_function_takes_only_a_whole_row(async_client, session, refreshes):
    functions = async_client.cache("site", ttl=3600, intent=600)

    @functions.cached("article:{id}")
    async def get_article(id: int) -> Article | None:
        return await session.get(Article, id, populate_existing=True)

    async def save(article):
        article.title = "new"
        await session.commit()
        if refreshes:
            await session.refresh(article, ["updated_at"])

    result = await functions.write_through(get_article.key(1), await session.get(Article, 1), save)
    assert result.reason == ("" if refreshes else "refused")
    assert (await get_article(1)).updated_at


class Comment(MappedAsDataclass, Base):
    __tablename__ = "comments"
    id: Mapped[int] = mapped_column(primary_key=True)
    author_id: Mapped[int] = mapped_column(ForeignKey(Author.id))
    author: Mapped[Author] = relationship(init=False)


@pytest.mark.parametrize(
    ("model", "options", "omitted"),
    [
        (Article, [], "source"),
        (Author, [load_only(Author.name)], "password"),
        (Comment, [], "author"),
    ],
    ids=["deferred", "load_only", "relationship"],
)
async def test_copy_is_stored_again_but_not_written_through(
    async_client, session, caplog, monkeypatch, model, options, omitted
):
    monkeypatch.setattr(partial_rows, "_reported_missing", set())
    rows = async_client.cache("rows", ttl=3600, intent=600)
    await session.execute(Comment.__table__.insert().values(id=1, author_id=1))

    @rows.cached("inner")
    async def inner() -> model:
        return await session.get(model, 1, options=options)

    @rows.cached("outer")
    async def outer() -> list[model]:
        return [await inner()]

    await session.commit()
    for _ in range(2):
        (copy,) = await outer()
        assert copy.id == 1
        assert omitted not in vars(copy)
    assert await rows.peek(outer.key())
    assert (await rows.write_through(inner.key(), copy, lambda _: None)).reason == "refused"
    assert caplog.text.count(f"because it lacks {omitted}; write a row that a session") == 1
    assert "session.refresh" not in caplog.text


class Vote(MappedAsDataclass, Base):
    __tablename__ = "votes"
    id: Mapped[int] = mapped_column(primary_key=True)
    author_id: Mapped[int] = mapped_column(ForeignKey(Author.id))
    author: Mapped[Author] = relationship(init=False, lazy="raise")


def test_relationship_that_may_not_load_stays_unloaded(client, engine):
    cache = client.cache("votes", type=Vote, intent=600)
    with Session(engine) as session:
        session.execute(Vote.__table__.insert().values(id=1, author_id=1))
        session.commit()
        for _ in range(2):
            result = cache.write_through(1, session.get(Vote, 1), lambda _: "saved")
    assert (result.saved, result.published) == ("saved", True)
    assert "author" not in vars(cache.peek(1).value)


class Forum(MappedAsDataclass, Base):
    __tablename__ = "forums"
    id: Mapped[int] = mapped_column(ForeignKey(Author.id), primary_key=True)
    name: Mapped[str]
    rank: Mapped[int] = query_expression()
    owner: Mapped[Author] = relationship(init=False, lazy="raise")
    articles: WriteOnlyMapped[Article] = relationship(
        primaryjoin="Forum.id == foreign(Article.author_id)", viewonly=True, init=False
    )


def test_copy_is_written_through_if_a_session_would_load_no_more(client, engine):
    forums = client.cache("forums", ttl=3600, intent=600)
    with engine.begin() as connection:
        connection.execute(Forum.__table__.insert().values(id=1, name="old"))

    @forums.cached("forum")
    def forum() -> Forum:
        with Session(engine) as session:
            return session.get(Forum, 1)

    forum()
    assert forums.write_through(forum.key(), forum(), lambda _: None).published


class Thread(Base):
    __tablename__ = "threads"
    id: Mapped[int] = mapped_column(ForeignKey(Author.id), primary_key=True)
    note: Mapped[str | None]
    articles: Mapped[list[Article]] = relationship(
        primaryjoin="Thread.id == foreign(Article.author_id)", viewonly=True
    )


async def test_advice_leaves_a_filtered_collection_alone(async_client, session, caplog):
    await session.execute(Thread.__table__.insert().values(id=1))
    public = joinedload(Thread.articles.and_(Article.title == "public"))
    thread = await session.get(Thread, 1, options=[public])
    session.expire(thread, ["note"])
    await async_client.cache("threads", type=Thread).set(1, thread)
    assert "session.refresh(row, ['note'])" in caplog.text


def test_copy_that_has_lost_a_column_since_is_not_stored_again(client, engine):
    cache = client.cache("articles", type=Article, ttl=3600)
    with Session(engine) as session:
        cache.set(1, session.get(Article, 1))
    copy = cache.peek(1).value
    with Session(engine, expire_on_commit=False) as session, session.begin():
        session.add(copy)
        copy.title = "new"
    with pytest.raises(DetachedInstanceError):
        cache.set(1, copy)


class Report:
    def __getstate__(self):
        return {}


def test_search_for_rows_does_not_fail_on_what_is_not_stored(client):
    report = Report()
    report.view = weakref.proxy(Report())
    report.nameless = type("Nameless", (), {"__module__": None})()
    cache = client.cache("reports", codec=Codec(format="pickle", secret="s" * 16), intent=600)
    assert cache.write_through(1, report, lambda _: None).published


def test_sqlmodel_row_without_state_is_cached(client):
    class Model(SQLModel, registry=registry()):
        pass

    class Team(Model, table=True):
        id: int = Field(primary_key=True)

    cache = client.cache("teams", intent=600, type=Numbered)
    assert cache.write_through(1, Team.model_construct(id=1), lambda _: None).published
    assert cache.get(2, lambda: Team.model_construct(id=2)) == Numbered(id=2)


class Numbered(SQLModel):
    id: int


class Named(Numbered):
    name: str | None = None


def test_expired_sqlmodel_row_is_not_cached_without_its_columns(client, sqlite_url):
    class Model(SQLModel, registry=registry()):
        pass

    class Hero(Model, table=True):
        id: int = Field(primary_key=True)
        name: str

    engine = create_engine(sqlite_url)
    Model.metadata.create_all(engine)
    cache = client.cache("heroes", intent=600, type=Named)
    with Session(engine) as session:
        session.add(hero := Hero(id=1, name="Ann"))
        assert cache.write_through(1, hero, lambda _: session.commit()).published
        assert cache.peek(1).value == Named(id=1, name="Ann")
        session.commit()
    assert not cache.write_through(1, hero, lambda _: None).published
    engine.dispose()


@pytest.mark.parametrize("is_checked", [True, False], ids=["checked", "control"])
def test_written_row_does_not_stand_in_for_a_type_that_cannot_be_resolved(
    client, engine, monkeypatch, is_checked
):
    if not is_checked:
        monkeypatch.setattr(Codec, "may_stand_in", lambda *_: True)
    cache = client.cache("authors")

    @cache.cached("author:{id}")
    def author(id: int) -> "ImportedForTypeChecking":  # noqa: F821
        return {"name": "Ann"}

    with Session(engine) as session:
        cache.write_through(author.key(1), session.get(Author, 1), lambda _: None)
    assert hasattr(author(1), "password") != is_checked
