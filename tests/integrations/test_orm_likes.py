"""``attach()``, and the deletion of items and users, with SQLAlchemy's ORM."""

import socket
from collections import defaultdict
from types import SimpleNamespace

import pydantic
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column, relationship
from werkzeug.local import LocalProxy

from fencepost import AsyncClient, Client, Refused
from fencepost.integrations.sqlalchemy import track_deletions
from fencepost.likes import AsyncSqlLikes, LikeOptions, LikeStatus, SqlLikes
from fencepost.likes.base import engine_of
from fencepost.likes.following import followers
from fencepost.likes.following.followers import Cascades
from support.servers.databases import async_url
from support.servers.valkey import ServerProcess
from support.until import until
from support.worlds.likes import NEVER

OPTIONS = LikeOptions(shards=1, flush_delay=NEVER, load_timeout=60)
on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("followed_sql")]


def define_models(style):
    on_delete = "SET NULL" if style == "cascade before set null" else None
    cascade = "CASCADE" if style == "database" else None

    class Base(DeclarativeBase): ...

    class Team(Base):
        __tablename__ = "teams"
        id = mapped_column(sa.Integer, primary_key=True)
        parent_id = mapped_column(sa.ForeignKey("teams.id", ondelete=cascade))

    class Like(Base):
        __tablename__ = "likes"
        __table_args__ = (sa.UniqueConstraint("post_id", "user_id"),)
        id = mapped_column(sa.Integer, primary_key=True)
        post_id = mapped_column(sa.ForeignKey("posts.id", ondelete=cascade), nullable=False)
        user_id = mapped_column(sa.ForeignKey("users.id", ondelete=on_delete or cascade))

    class Comment(Base):
        __tablename__ = "comments"
        id = mapped_column(sa.Integer, primary_key=True)
        post_id = mapped_column(sa.ForeignKey("posts.id", ondelete=cascade))

    class Post(Base):
        __tablename__ = "posts"
        number = mapped_column("id", sa.Integer, primary_key=True)
        author_id = mapped_column(sa.ForeignKey("users.id", ondelete=cascade))
        count = mapped_column(sa.Integer, default=0)
        comments = relationship(Comment, cascade="all, delete-orphan")

    class User(Base):
        __tablename__ = "users"
        id = mapped_column(sa.Integer, primary_key=True)
        team_id = mapped_column(sa.ForeignKey("teams.id", ondelete=cascade))
        posts = relationship(Post, cascade="all, delete-orphan", passive_deletes=bool(cascade))

    if style.startswith("cascade"):
        Post.likes = relationship(Like, cascade="all, delete")
        User.likes = relationship(Like, cascade="all, delete")
    elif style == "secondary":
        User.liked = relationship(Post, secondary="likes", backref="fans")
    elif style == "set null":
        User.likes = relationship(Like)
    return SimpleNamespace(Like=Like, Comment=Comment, Post=Post, User=User, Team=Team)


@pytest.fixture
def style():
    return "no relationship"


@pytest.fixture
def site(client, database_url, style):
    """Three users with a post each. User 1 has a pending like, and so has post 1."""
    site = define_models(style)
    site.engine = sa.create_engine(database_url)
    if style == "database" and site.engine.name == "sqlite":
        sa.event.listen(site.engine, "connect", lambda db, _: db.execute("PRAGMA foreign_keys=ON"))
    site.Post.metadata.create_all(site.engine)
    site.removed = []
    site.tables = {
        "item": site.Post.number,
        "count": site.Post.count,
        "likes": site.Like,
        "liked_at": None,
        "on_flush": lambda connection, added, removed: site.removed.extend(removed),
    }
    site.store = SqlLikes(site.engine, **site.tables)
    site.store.create_tables()
    site.likes = client.likes("posts", store=site.store, options=OPTIONS)
    with Session(site.engine) as site.session:
        for n in (1, 2, 3):
            post = site.Post(number=n, comments=[site.Comment()])
            site.session.add(site.User(id=n, posts=[post]))
        site.session.commit()
        for pair in ((1, 1), (1, 2), (2, 1), (2, 2)):
            site.likes.like(*pair)
        site.likes.drain(60)
        site.likes.like(1, 3)
        site.likes.like(3, 1)
        yield site
    site.engine.dispose()


def counts(site):
    """Return the counts of the cache, which must also be those of SQL after a flush."""
    cached = {item: status.count for item, status in site.likes.status_many([1, 2, 3]).items()}
    assert site.likes.drain(60) == 0
    with site.engine.connect() as db:
        assert dict(db.execute(sa.select(site.Post.number, site.Post.count)).all()) == cached
        assert db.scalar(sa.func.count(site.Like.id)) == sum(cached.values())
        assert db.scalar(sa.func.count(site.Comment.id)) == len(cached)
    assert site.likes.dead_letters() == []
    return cached


def delete_user(site):
    site.session.delete(site.session.get(site.User, 1))
    site.session.commit()


@pytest.mark.parametrize("style", ["no relationship", "cascade", "secondary"])
def test_user_is_deleted_with_posts_comments_and_likes(site):
    delete_user(site)
    assert counts(site) == {2: 1, 3: 0}
    assert sorted(site.removed) == [(1, 1), (1, 2), (2, 1)]


@on_sqlite
@pytest.mark.parametrize("style", ["set null"])
def test_saved_likes_without_their_user_still_count(site):
    delete_user(site)
    assert counts(site) == {2: 2, 3: 0}


@on_sqlite
@pytest.mark.parametrize("style", ["cascade before set null"])
def test_cascade_of_the_orm_outranks_the_foreign_key(site):
    delete_user(site)
    assert counts(site) == {2: 1, 3: 0}


@pytest.mark.parametrize("style", ["database"])
@pytest.mark.parametrize("model", ["User", "Team"])
def test_cascades_of_the_database_are_followed(site, model):
    site.session.add_all([site.Team(id=1), site.Team(id=2, parent_id=1)])
    site.session.flush()
    site.session.get(site.User, 1).team_id = 2
    site.session.commit()
    site.session.delete(site.session.get(getattr(site, model), 1))
    site.session.commit()
    assert counts(site) == {2: 1, 3: 0}
    assert site.removed.count((2, 1)) == 1
    site.likes.preload([3])
    site.session.delete(site.session.get(site.User, 3))  # This author does not like the post.
    site.session.commit()
    assert counts(site) == {2: 1}


@on_sqlite
@pytest.mark.parametrize("style", ["database"])
def test_control_cascade_that_is_not_followed_leaves_the_item_cached(site, monkeypatch):
    monkeypatch.setattr(Cascades, "follow", lambda *_: defaultdict(set))
    site.likes.like(3, 2)
    site.likes.drain(60)
    site.likes.preload([3])
    site.session.delete(site.session.get(site.User, 3))
    site.session.commit()
    assert site.session.get(site.Post, 3) is None
    assert site.likes.status(3).count == 2


@on_sqlite
@pytest.mark.parametrize("style", ["database"])
def test_item_that_escapes_a_cascade_keeps_its_likes(site):

    @sa.event.listens_for(site.User, "before_delete")
    def give_posts_away(mapper, connection, user):
        connection.execute(sa.update(site.Post).values(author_id=2))

    delete_user(site)
    assert counts(site) == {1: 2, 2: 1, 3: 0}


@on_sqlite
def test_pending_like_of_the_users_own_post_is_dropped_without_a_warning(site, caplog):
    site.likes.like(3, 3)
    site.session.delete(site.session.get(site.User, 3))
    site.session.commit()
    assert counts(site) == {1: 2, 2: 2}
    assert "dropped the pending changes" not in caplog.text


@on_sqlite
@pytest.mark.parametrize("style", ["database"])
def test_pending_likes_of_several_users_are_dropped_without_a_warning(site, caplog):
    users = [site.User(id=4), site.User(id=5)]
    site.session.add_all(users)
    site.session.commit()
    for user in users:
        site.likes.like(2, user.id)
    for user in users:
        site.session.delete(user)
    site.session.commit()
    assert counts(site) == {1: 3, 2: 2, 3: 1}
    assert "rejected" not in caplog.text


def test_rollbacks_keep_all_likes_and_an_orphan_loses_them(site):
    session = site.session
    for begin in (session.begin, session.begin_nested):
        transaction = begin()
        session.delete(session.get(site.User, 1))
        session.flush()
        transaction.rollback()
        session.commit()
    with session.begin_nested():
        user = session.get(site.User, 2)
        user.posts.clear()
    session.commit()
    assert counts(site) == {1: 3, 3: 1}


@on_sqlite
def test_deletion_that_a_listener_cancels_keeps_all_likes(site):
    @sa.event.listens_for(site.session, "before_flush")
    def keep_post_one(session, *_):
        post = session.get(site.Post, 1)
        session.add_all([post, *post.comments])

    with site.session.no_autoflush:
        for number in (1, 2):
            site.session.delete(site.session.get(site.Post, number))
    site.session.commit()
    assert counts(site) == {1: 3, 3: 1}


def test_like_that_is_flushed_just_after_the_commit_does_not_count(site, monkeypatch):
    deletions = engine_of(site.likes).deletions
    submit = deletions.submit

    def flush_first(*args):
        site.likes.drain(0.5)
        return submit(*args)

    monkeypatch.setattr(deletions, "submit", flush_first)
    delete_user(site)
    assert counts(site) == {2: 1, 3: 0}


@on_sqlite
def test_commit_succeeds_while_redis_is_down(site):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        down = Client.from_url(f"redis://127.0.0.1:{closed.getsockname()[1]}", timeout=0.1)
        with down.lifespan():
            down.likes("posts", store=site.store, options=OPTIONS)
            delete_user(site)
    assert site.session.get(site.Post, 2).count == 1


@pytest.mark.rotate("api")
@pytest.mark.parametrize("api", ["sync", "async"])
async def test_async_session(site, database_url, server_url, namespace, api):
    engine = create_async_engine(async_url(database_url))
    client = AsyncClient.from_url(server_url, namespace=namespace, timeout=30)
    async with client, AsyncSession(engine) as session:
        likes = client.likes("posts", store=AsyncSqlLikes(engine, **site.tables), options=OPTIONS)
        if api == "sync":
            followers._followers.pop()
        post = await session.get(site.Post, 2)
        await session.delete(await session.get(site.User, 1))
        await session.commit()  # It expires the post, whose attributes cannot be read now.
        await likes.attach([post], 2)
        assert post.like_status == LikeStatus(True, 1)
    await engine.dispose()
    assert counts(site) == {2: 1, 3: 0}


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
@pytest.mark.parametrize("schema", ["public", "other"])
async def test_sync_deletion_beside_an_async_store_drops_only_its_own_tenants_likes(
    site, database_url, server_url, namespace, schema
):
    tenant = sa.create_engine(database_url, connect_args={"options": f"-c search_path={schema}"})
    if schema == "other":
        with tenant.begin() as db:
            db.exec_driver_sql("CREATE SCHEMA other")
            site.Post.metadata.create_all(db)
            db.execute(sa.insert(site.Post).values(number=3))
    engine = create_async_engine(async_url(database_url))
    async with AsyncClient.from_url(server_url, namespace=namespace, timeout=30) as client:
        likes = client.likes("posts", store=AsyncSqlLikes(engine, **site.tables), options=OPTIONS)
        del followers._followers[-2]  # The process has no sync cache.
        assert await likes.status(3, 1) == LikeStatus(True, 1)
        with Session(tenant) as session, session.begin():
            session.delete(session.get(site.Post, 3))
        assert await likes.status_many([3], 1) == (
            {3: LikeStatus(True, 1)} if schema == "other" else {}
        )
        assert counts(site) == {1: 3, 2: 2} | ({3: 1} if schema == "other" else {})
    await engine.dispose()
    tenant.dispose()


@on_sqlite
@pytest.mark.parametrize("style", ["database"])
async def test_async_deletion_is_retried_after_the_server_was_full(site, database_url, caplog):
    engine = create_async_engine(async_url(database_url))
    with ServerProcess() as server:
        client = AsyncClient.from_url(server.url, namespace="full", timeout=30)
        async with client, AsyncSession(engine) as session:
            store = AsyncSqlLikes(engine, **site.tables)
            likes = client.likes("posts", store=store, options=OPTIONS)
            session.add(site.User(id=4))
            await session.commit()
            await likes.like(2, 4)
            await client.command("CONFIG", "SET", "maxmemory", 1)
            await session.delete(await session.get(site.User, 4))
            await session.commit()
            assert "retrying" in caplog.text
            await client.command("CONFIG", "SET", "maxmemory", 0)
            await until(lambda: not client._health.failing)
            assert await likes.status(2, 4) == LikeStatus(False, 2)
    await engine.dispose()
    assert "was lost" not in caplog.text


@pytest.mark.parametrize("style", ["database"])
@pytest.mark.parametrize("in_session", [True, False])
def test_statement_deletes_a_user_with_posts_and_likes(site, in_session):
    with Session(site.engine) if in_session else site.engine.connect() as db:
        db.execute(sa.delete(site.Post).filter_by(number=2, author_id=3))  # It matches nothing.
        db.execute(sa.delete(site.User).where(site.User.id < 2))
        db.commit()
    assert counts(site) == {2: 1, 3: 0}
    assert site.removed == [(2, 1)]


@on_sqlite
@pytest.mark.parametrize("style", ["secondary"])
def test_hook_gets_the_likes_that_were_cleared_before_their_user_is_deleted(site):
    user = site.session.get(site.User, 1)
    user.liked.clear()
    site.session.flush()
    delete_user(site)
    assert counts(site) == {2: 1, 3: 0}
    assert sorted(site.removed) == [(1, 1), (1, 2), (2, 1)]


@on_sqlite
def test_attach_takes_objects_users_and_proxies(site):
    class Schema(pydantic.BaseModel):
        id: int

    user = site.session.get(site.User, 3)
    anonymous = SimpleNamespace(is_anonymous=True)
    for viewer in (3, user, LocalProxy(lambda: user), Schema(id=3), anonymous, None):
        page = [site.session.get(site.Post, 1), Schema(id=2), site.Post()]
        assert site.likes.attach(iter(page), viewer) == page
        first = LikeStatus(viewer not in (anonymous, None), 3)
        assert [p.like_status for p in page] == [first, LikeStatus(False, 2), LikeStatus(False, 0)]
    assert not site.session.dirty


@on_sqlite
def test_wrong_arguments_are_refused(site):
    rows = site.session.execute(sa.select(site.Post)).all()
    for objects in (rows, [1], [site.User(id=1)], [SimpleNamespace()]):
        with pytest.raises(Refused):
            site.likes.attach(objects)
    with pytest.raises(Refused, match="already an attribute"):
        site.likes.attach([site.Post()], to_attr="count")
    for options in ({"likes": site.store}, {"user": site.User}, {"bind": site.session}):
        with pytest.raises(Refused, match="must be"):
            track_deletions(**{"likes": site.likes} | options)


@on_sqlite
@pytest.mark.parametrize("how", ["delete", "orphan"])
def test_deleted_user_lowers_the_counts_of_each_kind_in_a_shared_table(client, database_url, how):
    site = define_models("no relationship")
    site.Team.members = relationship(site.User, cascade="all, delete-orphan")
    site.Comment.count = mapped_column(sa.Integer, default=0)
    rows = sa.Table(
        "kudos",
        site.Post.metadata,
        sa.Column("user_id", sa.ForeignKey("users.id")),
        sa.Column("post_id", sa.ForeignKey("posts.id")),
        sa.Column("comment_id", sa.ForeignKey("comments.id")),
        sa.UniqueConstraint("post_id", "user_id"),
        sa.UniqueConstraint("comment_id", "user_id"),
    )
    engine = sa.create_engine(database_url)
    site.Post.metadata.create_all(engine)
    removed = []
    with Session(engine) as session:
        team = site.Team(members=[site.User(id=1), site.User(id=2), site.User(id=3)])
        session.add_all([team, site.Post(number=1), site.Comment(id=1)])
        session.commit()
        caches = []
        for item, count in (
            (site.Post.number, site.Post.count),
            (site.Comment.id, site.Comment.count),
        ):
            store = SqlLikes(
                engine,
                item=item,
                count=count,
                likes=rows,
                liked_at=None,
                on_flush=lambda connection, added, gone: removed.extend(gone),
            )
            store.create_tables()
            caches.append(client.likes(item.class_.__name__, store=store, options=OPTIONS))
            for user in (1, 2, 3):
                caches[-1].like(1, user, durability="committed")
        assert caches[0].forget_user(3) == 1
        user = session.get(site.User, 1)
        (session.delete if how == "delete" else team.members.remove)(user)
        session.commit()
        assert session.execute(sa.select(site.Post.count)).scalar_one() == 1
        comment_count = session.execute(sa.select(site.Comment.count)).scalar_one()
    assert comment_count == 2
    assert [cache.status(1).count for cache in caches] == [1, 2]
    assert removed == [(1, 3), (1, 1), (1, 1)]
    engine.dispose()
