"""A cached row carries nothing from the request that loaded it."""

from dataclasses import dataclass

import pytest
from sqlalchemy import JSON, ForeignKey, create_engine, literal, select
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    load_only,
    mapped_column,
    query_expression,
    relationship,
    selectinload,
    with_expression,
    with_loader_criteria,
)

from fencepost import AsyncClient
from fencepost.cache import Codec, Loaded
from fencepost.errors import Unavailable
from support.servers.databases import async_url


class Base(DeclarativeBase):
    pass


class Comment(Base):
    __tablename__ = "comments"
    id: Mapped[int] = mapped_column(primary_key=True)
    post_id: Mapped[int] = mapped_column(ForeignKey("posts.id"))
    extra = mapped_column(JSON)


class Post(Base):
    __tablename__ = "posts"
    id: Mapped[int] = mapped_column(primary_key=True)
    title: Mapped[str]
    liked: Mapped[bool] = query_expression()
    comments: Mapped[list[Comment]] = relationship(order_by=Comment.id)
    can_edit = False


@dataclass
class Page:
    posts: dict[str, Post]


@pytest.fixture
def engine(sqlite_url):
    engine = create_engine(sqlite_url)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Post(id=1, title="Hi", comments=[Comment(id=1, extra={}), Comment(id=2)]))
    yield engine
    engine.dispose()


def find_page(session: Session) -> Page:
    post = session.get(Post, 1)
    post.replies = len(post.comments)
    return Page({"top": post})


def described(page):
    post = page.posts["top"]
    comments = [(comment.extra, hasattr(comment, "mine")) for comment in post.comments]
    return post.title, post.can_edit, post.liked, post.replies, comments


def marked(row, **attributes):
    vars(row).update(attributes)
    return row


def expired(session, row):
    session.commit()
    return row


def changed_in_place(row):
    row.extra["mine"] = True
    return row


def post_with(option):
    return lambda session: session.scalar(select(Post).options(option))


EARLIER = {
    "attribute": lambda session: marked(session.get(Post, 1), can_edit=True),
    "expired": lambda session: expired(session, EARLIER["attribute"](session)),
    "related row": lambda session: marked(session.get(Comment, 2), mine=True),
    "json": lambda session: changed_in_place(session.get(Comment, 1)),
    "filtered": post_with(selectinload(Post.comments.and_(Comment.id == 1))),
    "criteria": post_with(with_loader_criteria(Comment, Comment.id == 1)),
    "expression": post_with(with_expression(Post.liked, literal(True))),
    "some columns": post_with(load_only(Post.id)),
}


@pytest.mark.parametrize("declared", [True, False])
@pytest.mark.parametrize("earlier", EARLIER)
def test_next_user_gets_what_the_plain_function_returns(engine, client, earlier, declared, caplog):
    cache = client.cache("pages")

    @cache.cached("page", complete_key=True, session=lambda: session if declared else None)
    def page() -> Page:
        return find_page(session)

    with Session(engine) as session:
        own = EARLIER[earlier](session)
        for _ in range(2):
            post = page().posts["top"]
            assert own in (post, *post.comments)  # The caller gets its own objects.
    assert caplog.text.count("already held") == 1
    with Session(engine) as session:
        expected = described(find_page(session))
    for _ in range(2):
        with Session(engine) as session:
            assert described(page()) == expected
    assert cache.stats()["hits"] == 1


@pytest.mark.parametrize(
    "codec", [Codec(zstd_above=0), Codec(format="pickle", secret="s" * 16)], ids=["zstd", "pickle"]
)
def test_marked_row_is_found_in_any_format(engine, client, codec):
    cache = client.cache("pages", codec=codec)
    with Session(engine) as session:
        own = EARLIER["attribute"](session)

        @cache.cached("rows")
        def rows(session) -> list:
            return session.execute(select(Post, Post.title)).all()

        assert (rows(session)[0].Post is own, cache.peek("rows")) == (True, None)


def test_control_stores_the_mark_without_the_check(engine, client, monkeypatch):
    monkeypatch.setattr("fencepost.cache.protocol.publish.earlier_rows", lambda view: None)
    page = client.cache("pages").cached("page")(find_page)
    with Session(engine) as session, Session(engine) as other:
        own = EARLIER["attribute"](session)
        assert page(session).posts["top"].can_edit is own.can_edit
        assert page(other).posts["top"].can_edit


def test_what_the_function_adds_to_a_held_row_is_stored(engine, client):
    cache = client.cache("pages")
    page = cache.cached("page")(find_page)
    with Session(engine) as session, Session(engine) as other:
        held = session.get(Post, 1)
        assert page(session).posts["top"] is not held
        assert described(page(other)) == ("Hi", False, None, 2, [({}, False), (None, False)])
    assert cache.stats()["loads"] == 1


def test_rows_of_the_loaders_own_session_are_stored(engine, client):
    def load():
        with Session(engine) as session:
            return find_page(session)

    cache = client.cache("pages")

    @cache.cached("page", complete_key=True)
    def page() -> Page:
        return load()

    assert (described(page()), cache.stats()["loads"]) == (described(page()), 1)


def test_marked_row_is_not_shared_during_an_outage(engine, client, monkeypatch):
    async def unreachable(*args):
        raise Unavailable("down")

    monkeypatch.setattr("fencepost.cache.protocol.refresh.refresh_keys", unreachable)
    with Session(engine) as session:
        own = EARLIER["attribute"](session)

        @client.cache("pages").cached("post", complete_key=True)
        def post() -> Post:
            return Loaded(session.get(Post, 1))

        assert post() is own


async def test_async_session_keeps_its_marks(engine, server_url, namespace):
    pooled = create_async_engine(async_url(str(engine.url)))
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:

        @client.cache("pages").cached("posts")
        async def posts(session) -> list[Post]:
            return list(await session.scalars(select(Post)))

        async with AsyncSession(pooled) as session, AsyncSession(pooled) as other:
            own = marked(await session.get(Post, 1), can_edit=True)
            assert await posts(session) == [own]
            assert not (await posts(other))[0].can_edit
    await pooled.dispose()
