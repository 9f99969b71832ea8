"""The contract's application on SQLAlchemy."""

import sqlalchemy as sa
from sqlalchemy.dialects import mysql
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session

from fencepost import AsyncClient, Client
from fencepost.integrations.sqlalchemy import track_deletions
from fencepost.likes import AsyncSqlLikes, SqlLikes
from likes.contract.database import connect_args
from likes.contract.sites import Site
from likes.contract.tables import POST, ReactionTable
from support.servers.databases import async_url

KIND = sa.String(20).with_variant(mysql.VARCHAR(20, collation="utf8mb4_bin"), "mysql", "mariadb")


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "contract_user"
    id = sa.Column(sa.Integer, primary_key=True)


class Post(Base):
    __tablename__ = "contract_post"
    id = sa.Column(sa.Integer, primary_key=True)
    like_count = sa.Column(sa.Integer, nullable=False)
    ups = sa.Column(sa.Integer, nullable=False)
    downs = sa.Column(sa.Integer, nullable=False)
    score = sa.Column(sa.Integer, nullable=False)


class Report(Base):
    __tablename__ = "contract_report"
    id = sa.Column(sa.Integer, primary_key=True)
    item = sa.Column(sa.Integer)
    liker = sa.Column(sa.Integer)
    step = sa.Column(sa.Integer)
    kind = sa.Column(KIND)


def report(connection, added, removed):
    for pairs, step in ((added, 1), (removed, -1)):
        for item, user in pairs:
            connection.execute(sa.insert(Report), {"item": item, "liker": user, "step": step})


def report_kinds(connection, added, removed):
    for reactions, step in ((added, 1), (removed, -1)):
        for item, user, kind in reactions:
            row = {"item": item, "liker": user, "step": step, "kind": str(kind)}
            connection.execute(sa.insert(Report), row)


def like_table(name, *columns, key=("post_id",), ondelete=None):
    if "post_id" in key:
        columns += (
            sa.Column("post_id", sa.ForeignKey(Post.id, ondelete=ondelete), nullable=False),
        )
    return sa.Table(
        f"contract_{name}",
        Base.metadata,
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("user_id", sa.ForeignKey(User.id, ondelete=ondelete), nullable=False),
        sa.Column(
            "liked_at", sa.DateTime().with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")
        ),
        *columns,
        sa.UniqueConstraint(*key, "user_id"),
    )


def generic_table(name, id_type, *columns):
    return like_table(
        name,
        sa.Column("content_type_id", sa.Integer, nullable=False),
        sa.Column("object_id", id_type, nullable=False),
        *columns,
        key=("content_type_id", "object_id"),
        ondelete="CASCADE",
    )


OF_POSTS = {"like_item": "object_id", "where": {"content_type_id": POST}}
# A cascade would hide a like that fencepost fails to delete, so only tables that need one have it.
STORES = {
    "plain": {"likes": like_table("plain"), "count": Post.like_count},
    "vote": {
        "likes": like_table(
            "vote", sa.Column("value", sa.Integer, nullable=False), ondelete="CASCADE"
        ),
        "count": Post.like_count,
        "liked_at": None,
        "where": {"value": 1},
        "on_flush": report,
    },
    "generic": {
        "likes": generic_table("generic", sa.String(20)),
        "count": None,
        "on_flush": report,
        **OF_POSTS,
    },
    "generic_int": {
        "likes": generic_table("generic_int", sa.Integer),
        "count": Post.like_count,
        **OF_POSTS,
    },
    "soft": {
        "likes": like_table("soft", sa.Column("deleted", sa.Integer)),
        "count": Post.like_count,
        "where": {"deleted": None},
        "on_unlike": {"deleted": 1},
        "on_flush": report,
    },
    "ballot": {
        "likes": like_table("ballot", sa.Column("value", sa.Integer, nullable=False)),
        "kind": "value",
        "kinds": [1, -1],
        "count": Post.like_count,
        "counts": {1: Post.ups, -1: Post.downs},
        "score": Post.score,
        "on_flush": report_kinds,
    },
    "emoji": {
        "likes": like_table("emoji", sa.Column("name", KIND), key=("post_id", "name")),
        "kind": "name",
        "kinds": None,
        "multiple": True,
        "count": None,
        "on_flush": report_kinds,
    },
}
STORES["generic_soft"] = STORES["soft"] | {
    "likes": generic_table("generic_soft", sa.Integer, sa.Column("deleted", sa.Integer)),
    "like_item": "object_id",
    "where": {"content_type_id": POST, "deleted": None},
}
STORES["generic_ballot"] = STORES["ballot"] | {
    "likes": generic_table(
        "generic_ballot", sa.Integer, sa.Column("value", sa.Integer, nullable=False)
    ),
    **OF_POSTS,
}


def set_up_sqlite(connection, _record):
    cursor = connection.cursor()
    cursor.execute("PRAGMA foreign_keys = ON")
    cursor.execute("PRAGMA synchronous = OFF")
    cursor.close()


class SqlAlchemySite(Site):
    def __init__(self, table, database, api, server_url, namespace):
        super().__init__(table, database, api)
        self._server_url = server_url
        self._namespace = namespace
        url = database.url
        if self.portal:
            self.engine = create_async_engine(async_url(url), connect_args=connect_args(url))
            self.callback(self.portal.call, self.engine.dispose)
        else:
            self.engine = sa.create_engine(url, connect_args=connect_args(url))
            self.callback(self.engine.dispose)
        if self.engine.name == "sqlite":
            sa.event.listen(self.engine.pool, "connect", set_up_sqlite)
        store = AsyncSqlLikes if self.portal else SqlLikes
        self._store = store(self.engine, item=Post.id, **STORES[table.name])

    def start(self):
        if self.database.is_new:
            Base.metadata.create_all(self.database.engine)
            self.call(self._store, "create_tables")
        cache = self.connect(self._server_url)
        track_deletions(cache)
        return cache

    def connect(self, url, **client_options):
        options = {"namespace": self._namespace, **client_options}
        if self.portal:
            client = AsyncClient.from_url(url, **options)
            self.callback(self.portal.call, client.aclose)
        else:
            client = self.enter_context(Client.from_url(url, **options))
        return self.open_cache(client)

    def open_cache(self, client):
        create = client.reactions if isinstance(self.table, ReactionTable) else client.likes
        return create("posts", store=self._store, **self.options)

    def intercept(self, rewrite):
        self.intercept_engine(self.engine.sync_engine if self.portal else self.engine, rewrite)

    def post(self, item):
        return Post(id=item)

    def delete(self, *, items=(), users=(), commit=True):
        def delete(session):
            objects = [session.get(Post, item) for item in items]
            objects += [session.get(User, user) for user in users]
            for each in objects:
                session.delete(each)
            session.flush()
            if commit:
                session.commit()

        async def delete_async():
            async with AsyncSession(self.engine) as session:
                await session.run_sync(delete)

        if self.portal:
            self.portal.call(delete_async)
        else:
            with Session(self.engine) as session:
                delete(session)
