"""A like cache follows every INSERT, UPDATE and DELETE statement, without a call."""

import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, aliased, mapped_column, relationship

from fencepost import AsyncClient
from fencepost._libraries.sqlalchemy import undocumented
from fencepost.likes import AsyncSqlLikes
from fencepost.likes.following.followers import Follower
from integrations.own_view import OPTIONS, POSTS, Site, shown
from support.servers.databases import async_url

on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
on_postgres = pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("followed_sql")]


@pytest.fixture
def invalidated(monkeypatch):
    """The items of each invalidation that tracking has sent."""
    calls = []
    update = Follower.update_cache

    def record(follower, items, users, changed):
        calls.append(changed)
        update(follower, items, users, changed)

    monkeypatch.setattr(Follower, "update_cache", record)
    return calls


@pytest.fixture
def site(database_url):
    site = Site(database_url)
    yield site
    site.engine.dispose()


@pytest.fixture
def session(site):
    with Session(site.engine) as session:
        yield session


@pytest.fixture
def likes(client, site):
    return tracked(client, site.store(count=site.Post.count))


def tracked(client, store):
    likes = client.likes("posts", store=store, **OPTIONS)
    likes.preload(POSTS)
    return likes


def row(post, user):
    return {"post_id": post, "user_id": user}


def add(site, post, user):
    return sa.insert(site.Like).values(row(post, user))


def upsert(site, values, changes, target=("post_id", "user_id")):
    """Return the database's upsert. ``changes`` gets the columns of the proposed row."""
    name = site.engine.dialect.name
    insert = {"sqlite": sqlite, "postgresql": postgresql}.get(name, mysql).insert(site.Like)
    insert = insert.values(values)
    if name in ("sqlite", "postgresql"):
        return insert.on_conflict_do_update(index_elements=target, set_=changes(insert.excluded))
    return insert.on_duplicate_key_update(changes(insert.inserted))


def test_pages_follow_statements_that_name_their_items(site, likes, session, invalidated):
    like = site.Like
    table = like.__table__
    post = sa.bindparam("post")
    posts = sa.bindparam("posts", expanding=True)
    for items, statement, *parameters in [
        ({1}, add(site, 1, 1)),
        ({2}, add(site, 2, 1)),  # SQLAlchemy has cached this statement with other values.
        ({1, 2}, sa.insert(like), [row(1, 2), row(2, 2)]),
        ({1, 2}, sa.insert(like).values([row(1, 3), row(2, 3)])),
        ({1}, sa.delete(like).filter_by(post_id=1, user_id=3)),
        ({2}, sa.delete(like).filter_by(post_id=2, user_id=3)),
        ({1, 2}, table.insert().values([(101, 1, 3, 1), (102, 2, 3, 1)])),
        (
            {1, 2},
            table.delete().where(like.post_id == post, like.user_id == 3),
            [{"post": 1}, {"post": 2}],
        ),
        ({2}, table.insert().values(post_id=post, user_id=3), {"post": 2}),
        ({1, 2}, sa.update(like).filter_by(post_id=2, user_id=3).values(post_id=1)),
        ({1, 2}, table.update().filter_by(post_id=1, user_id=3), {"post_id": 2}),
        ({1, 2}, table.update().filter_by(post_id=2, user_id=3).ordered_values(("post_id", 1))),
        ({1}, sa.update(like).filter_by(post_id=1, user_id=3).values(user_id=like.user_id + 1)),
        ({1}, upsert(site, row(1, 4), lambda new: {"post_id": new.post_id, "user_id": 3})),
        ({1, 2}, upsert(site, row(1, 3), lambda new: {"post_id": 2})),
        ({1, 2}, upsert(site, [row(1, 4), row(2, 4)], lambda new: {"value": new.value})),
        ({1, 2}, table.delete().where(sa.tuple_(like.user_id, like.post_id).in_([(4, 1), (4, 2)]))),
        (
            {1, 2},
            sa.delete(like).where((like.post_id == 1) | (like.post_id == 2), like.user_id == 1),
        ),
        ({1, 2}, table.delete().where(like.post_id.in_([1, post]), like.user_id == 2), {"post": 2}),
        ({2}, table.delete().where(like.post_id.in_(posts)), {"posts": [2]}),
    ]:
        before = site.rows()
        invalidated.clear()
        session.execute(statement, *parameters)
        assert invalidated == []
        session.commit()
        assert invalidated == [items], str(statement.compile(site.engine))
        assert shown(likes) == site.rows() != before


@on_sqlite
def test_query_delete_shows_without_another_statement(site, client, session):
    site.click(1, 1)
    likes = tracked(client, site.store())
    verbs = []
    sa.event.listen(
        session.connection(), "before_cursor_execute", lambda *args: verbs.append(args[2][:6])
    )
    session.query(site.Like).filter_by(post_id="1", user_id="1").delete()
    session.commit()
    assert verbs == ["DELETE"]
    assert shown(likes) == set()


@on_sqlite
def test_other_spellings_of_a_statement(client, site, session, invalidated):
    likes = tracked(client, site.store(liked_at="value", liked_at_unit="s"))

    class Base(DeclarativeBase): ...

    class Post(Base):
        __tablename__ = "posts"
        id = mapped_column(sa.Integer, primary_key=True)

    class Heart(Base):
        __tablename__ = "likes"
        target = mapped_column("post_id", sa.ForeignKey(Post.id), primary_key=True)
        user_id = mapped_column(sa.Integer, primary_key=True)
        value = mapped_column(sa.Integer)
        post = relationship(Post)

    bare = sa.table("likes", sa.column("post_id"), sa.column("user_id"))
    other = aliased(Heart)
    ignore = sqlite.insert(Heart).on_conflict_do_nothing()
    returning = sa.select(Heart).from_statement(
        sa.insert(Heart).values(target=2, user_id=4).returning(Heart)
    )
    for item, write in [
        (1, lambda: session.execute(ignore, [{"target": 1, "user_id": 1}])),
        (2, lambda: session.execute(ignore.values(target=2.0, user_id=1))),
        (1, lambda: session.bulk_insert_mappings(Heart, [{"target": 1, "user_id": 2}])),
        (2, lambda: session.bulk_save_objects([Heart(target=2, user_id=2)])),
        (1, lambda: session.execute(sa.update(Heart), [{"target": 1, "user_id": 2, "value": 5}])),
        (2, lambda: session.scalars(returning).all()),
        (1, lambda: session.execute(bare.insert().values(row(1, 3)).prefix_with("OR REPLACE"))),
        (1, lambda: session.execute(sa.delete(other).where(other.target == 1))),
        (2, lambda: session.query(Heart).filter_by(post=session.get(Post, 2)).delete()),
    ]:
        invalidated.clear()
        write()
        session.commit()
        assert invalidated == [{item}]
        assert shown(likes) == site.rows()


def test_statement_that_does_not_name_its_items(site, likes, session, invalidated):
    like = site.Like
    table = like.__table__
    other = table.alias()
    post = sa.select(sa.func.min(site.Post.id)).scalar_subquery()
    pairs = sa.bindparam("pairs", expanding=True)
    statements = [
        ({1, 2}, sa.delete(like).filter_by(user_id=1)),
        ({1, 2}, sa.delete(like)),
        ({2}, sa.delete(like).filter_by(id=2)),
        ({2}, sa.delete(like).where(like.post_id.not_in([1]))),
        ({1}, sa.delete(like).where(like.post_id == post)),
        ({1, 2}, table.delete().where(like.id == sa.bindparam("n")), [{"n": 1}, {"n": 2}]),
        ({2}, table.delete().where(sa.tuple_(like.id, like.value).in_(pairs)), {"pairs": [(2, 1)]}),
        ({1, 2}, sa.update(like).filter_by(id=3).values(post_id=like.post_id + 1)),
        ({1, 2}, sa.update(like), [{"id": 3, "post_id": 2}]),
        ({1, 2}, table.insert().from_select(["post_id", "user_id"], sa.select(site.Post.id, 3))),
        *(({n}, sa.lambda_stmt(delete_of(table, n))) for n in POSTS),
    ]
    if site.engine.name == "postgresql":
        statements += [
            ({1}, table.delete().where(other.c.id == 3, other.c.user_id == table.c.user_id)),
            ({1}, sa.select(table.delete().filter_by(post_id=1).returning(table.c.id).cte())),
            ({2}, sa.select(table.delete().filter_by(post_id=2).returning(table.c.id).cte())),
        ]
    for items, statement, *parameters in statements:
        session.execute(table.delete())
        rows = [{"id": 1, **row(1, 1)}, {"id": 2, **row(2, 1)}, {"id": 3, **row(1, 2)}]
        session.execute(table.insert(), rows)
        if site.engine.name == "postgresql":
            session.execute(sa.text("SELECT setval('likes_id_seq', 9)"))
        session.commit()
        before = shown(likes)
        invalidated.clear()
        session.execute(statement, *parameters)
        session.commit()
        assert invalidated == [items], str(statement)
        assert shown(likes) == site.rows() != before


def delete_of(table, post):
    return lambda: table.delete().where(table.c.post_id == post)


def test_upsert_that_may_move_any_like_drops_every_item(site, client, session):
    site.click(1, 1)
    likes = tracked(client, site.store())
    session.execute(upsert(site, {"id": 1, **row(2, 1)}, lambda new: {"post_id": 2}, ["id"]))
    session.commit()
    assert shown(likes) == {(2, 1)}


@on_sqlite
def test_statement_without_rows_or_on_another_table_is_ignored(site, likes, session, invalidated):
    session.execute(sa.delete(site.Like).where(site.Like.post_id.in_([])))
    session.execute(sa.delete(site.Like).where(sa.false()))
    session.execute(sa.delete(site.Like).filter_by(post_id=None))
    session.execute(sa.update(site.Post).values(count=1))
    session.commit()
    assert invalidated == []


@on_postgres
def test_only_a_committed_statement_invalidates(site, likes, session, invalidated):
    with session.begin_nested():
        session.execute(add(site, 1, 1))
    session.rollback()
    savepoint = session.begin_nested()
    session.execute(add(site, 1, 1))
    savepoint.rollback()
    with session.begin_nested():
        session.execute(add(site, 2, 1))
    assert invalidated == []
    session.commit()
    assert (invalidated, shown(likes)) == ([{2}], {(2, 1)})


@on_sqlite
def test_flush_invalidates_once_with_the_statements_of_its_listeners(
    site, likes, session, invalidated
):
    @sa.event.listens_for(site.Like, "after_insert")
    def copy(mapper, connection, like):
        connection.execute(add(site, 2, like.user_id))

    like = site.Like(post_id=1, user_id=1)
    session.add(like)
    session.commit()
    assert shown(likes) == {(1, 1), (2, 1)}
    like.user_id = 2
    session.commit()
    session.delete(like)
    session.commit()
    assert invalidated == [{1, 2}, {1}, {1}]


def test_own_statements_are_not_followed(site, client, session, invalidated):
    def hook(connection, added, removed):
        connection.execute(sa.update(site.Like).values(user_id=site.Like.user_id))

    likes = tracked(client, site.store(on_flush=hook, count=site.Post.count))
    for post, user in [(1, 1), (1, 2), (1, 3), (2, 1)]:
        likes.like(post, user)
    likes.unlike(1, 1)
    likes.forget_user(2)
    likes.delete_item(2)
    assert invalidated == []
    session.delete(session.get(site.User, 4))
    session.commit()
    assert (invalidated, site.rows()) == ([set()], {(1, 3)})
    with site.engine.connect() as connection:
        assert not undocumented.has_application_listeners(
            connection, "after_execute", "begin", "commit"
        )


def test_connection_without_a_session(site, likes):
    with site.engine.connect() as connection:
        connection.execute(add(site, 1, 1))
        savepoint = connection.begin_nested()
        connection.execute(add(site, 1, 2))
        savepoint.rollback()
        with Session(connection) as session, session.begin():
            session.add(site.Like(post_id=2, user_id=1))
        assert shown(likes) == set()
        connection.commit()
        assert shown(likes) == {(1, 1), (2, 1)}


def test_autocommit_invalidates_at_once(site, likes):
    with Session(site.engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        session.execute(sa.update(site.Post).filter_by(id=1).values(count=1))
        session.execute(add(site, 1, 1))
        assert shown(likes) == {(1, 1)}


@pytest.mark.parametrize("api", ["sync", "async"])
async def test_async_code(site, likes, database_url, server_url, namespace, api):
    engine = create_async_engine(async_url(database_url))
    client = AsyncClient.from_url(server_url, namespace=namespace, timeout=30)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(engine.dispose)
        await stack.enter_async_context(client)
        if api == "async":
            store = AsyncSqlLikes(engine, **site.tables | {"count": site.Post.count})
            own = client.likes("posts", store=store, **OPTIONS)
            await own.like(1, 4)
            await own.unlike(1, 4)
        async with AsyncSession(engine) as session, session.begin():
            await session.execute(add(site, 1, 1))
        assert shown(likes) == {(1, 1)}
        async with AsyncSession(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
            await session.execute(sa.update(site.Post).values(count=0))
            await session.execute(sa.delete(site.Like).filter_by(post_id=1))
            assert shown(likes) == set()


@on_sqlite
@pytest.mark.parametrize("where", [None, {"value": 1}], ids=["unread column", "control"])
def test_update_of_a_column_that_no_page_shows_keeps_the_cache(
    client, site, session, invalidated, where
):
    site.click(1, 1)
    likes = tracked(client, site.store(where=where))
    session.execute(sa.update(site.Like).filter_by(post_id=1).values(value=2))
    session.execute(site.Like.__table__.update().filter_by(post_id=2), {"value": 2})
    session.commit()
    assert invalidated == ([{1, 2}] if where else [])
    assert shown(likes) == (set() if where else {(1, 1)})
