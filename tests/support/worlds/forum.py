"""A site with ORM models for votes and emoji. It has the posts 1 and 2, and the users 1 to 3."""

from contextlib import ExitStack

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase

from fencepost.likes import SqlLikes
from fencepost.sql.types import exact_string

OPTIONS = {
    "shards": 1,
    "auto_flush": False,
    "load_timeout": 60,
    "commit_wait": 60,
    "dead_letter_after": 0,
}


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "member"
    id = sa.Column(sa.Integer, primary_key=True)


class Post(Base):
    __tablename__ = "post"
    id = sa.Column(sa.Integer, primary_key=True)
    ups = sa.Column(sa.Integer, server_default="0")
    downs = sa.Column(sa.Integer, server_default="0")
    score = sa.Column(sa.Integer, server_default="0")


class Vote(Base):
    __tablename__ = "vote"
    post_id = sa.Column(sa.ForeignKey(Post.id), primary_key=True)
    user_id = sa.Column(sa.ForeignKey(User.id), primary_key=True)
    value = sa.Column(sa.SmallInteger, nullable=False)


class Emoji(Base):
    __tablename__ = "emoji"
    post_id = sa.Column(sa.ForeignKey(Post.id), primary_key=True)
    user_id = sa.Column(sa.ForeignKey(User.id), primary_key=True)
    name = sa.Column(exact_string(300), primary_key=True)


LIKES = {"item": Post.id, "likes": Vote, "count": None, "liked_at": None}
VOTES = LIKES | {
    "kind": "value",
    "kinds": [1, -1],
    "counts": {1: Post.ups, -1: Post.downs},
    "score": Post.score,
}
EMOJI = LIKES | {"likes": Emoji, "kind": "name", "kinds": None, "multiple": True}


class Forum(ExitStack):
    def __init__(self, url):
        super().__init__()
        self.url = url
        waits = {"timeout": 60} if url.startswith("sqlite") else {}
        self.engine = sa.create_engine(url, connect_args=waits)
        self.callback(self.engine.dispose)
        Base.metadata.create_all(self.engine)
        with self.engine.begin() as connection:
            connection.execute(sa.insert(Post), [{"id": 1}, {"id": 2}])
            connection.execute(sa.insert(User), [{"id": 1}, {"id": 2}, {"id": 3}])
        self.store().create_tables()

    def store(self, tables=VOTES, **changes):
        return SqlLikes(self.engine, **tables | changes)

    def votes(self, client, store=None, **options):
        return client.reactions("votes", store=store or self.store(), **OPTIONS | options)

    def emoji(self, client, **options):
        return client.reactions("emoji", store=self.store(EMOJI), **OPTIONS | options)

    def sql(self, statement):
        with self.engine.begin() as connection:
            result = connection.exec_driver_sql(statement)
            return result.all() if result.returns_rows else None

    def columns(self, post=1):
        return self.sql(f"SELECT ups, downs, score FROM post WHERE id = {post}")[0]

    def reject(self, emoji, kind):
        """Leave a dead letter in which user 2 replaces "eyes" with a kind. A replay can save it."""
        emoji.react(1, 2, "eyes", durability="committed")
        self.sql(
            "CREATE TRIGGER ban BEFORE INSERT ON emoji WHEN new.name <> 'eyes' "
            "BEGIN SELECT RAISE(ABORT, 'banned'); END"
        )
        emoji.react(1, 1, "eyes")
        emoji.unreact(1, 2, "eyes")
        emoji.react(1, 2, kind)
        assert emoji.drain(60) == 0
        self.sql("DROP TRIGGER ban")
