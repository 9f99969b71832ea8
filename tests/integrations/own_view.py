"""A SQLAlchemy site that has its own like view, and counts likes in ORM listeners."""

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column, relationship

from fencepost.likes import LikeStatus, SqlLikes
from support.worlds.likes import NEVER

POSTS = (1, 2)
USERS = (1, 2, 3, 4)
OPTIONS = {
    "shards": 1,
    "durability": "committed",
    "flush_delay": NEVER,
    "load_timeout": 60,
    "commit_wait": 60,
}


class Site:
    def __init__(self, url, *, cascade=True):
        class Base(DeclarativeBase): ...

        class Like(Base):
            __tablename__ = "likes"
            __table_args__ = (sa.UniqueConstraint("post_id", "user_id"),)
            id = mapped_column(sa.Integer, primary_key=True)
            post_id = mapped_column(sa.ForeignKey("posts.id"))
            user_id = mapped_column(sa.ForeignKey("users.id"))
            value = mapped_column(sa.Integer, default=1)

        class Post(Base):
            __tablename__ = "posts"
            id = mapped_column(sa.Integer, primary_key=True)
            count = mapped_column(sa.Integer, default=0)
            likes = relationship(Like, cascade="all, delete-orphan")

        class User(Base):
            __tablename__ = "users"
            id = mapped_column(sa.Integer, primary_key=True)
            if cascade:
                likes = relationship(Like, cascade="all, delete")

        self.Like, self.Post, self.User = Like, Post, User
        waits = {"timeout": 60} if url.startswith("sqlite") else {}
        self.engine = sa.create_engine(url, connect_args=waits)
        self.tables = {"item": Post.id, "likes": Like, "count": None, "liked_at": None}
        Base.metadata.create_all(self.engine)
        self.store().create_tables()
        with Session(self.engine) as session, session.begin():
            session.add_all([*(Post(id=n) for n in POSTS), *(User(id=n) for n in USERS)])

    def store(self, **options):
        return SqlLikes(self.engine, **self.tables | options)

    def count_in_listeners(self):
        for name, step in (("before_insert", 1), ("before_delete", -1)):

            def count(mapper, connection, like, step=step):
                post = sa.update(self.Post).filter_by(id=like.post_id)
                connection.execute(post.values(count=self.Post.count + step))

            sa.event.listen(self.Like, name, count)

    def click(self, post, user, *, liked=True):
        with Session(self.engine) as session, session.begin():
            like = session.scalar(sa.select(self.Like).filter_by(post_id=post, user_id=user))
            if liked and not like:
                session.add(self.Like(post_id=post, user_id=user))
            elif like and not liked:
                session.delete(like)

    def counters(self):
        with self.engine.connect() as db:
            return db.scalars(sa.select(self.Post.count).order_by(self.Post.id)).all()

    def rows(self):
        with self.engine.connect() as db:
            return set(db.execute(sa.select(self.Like.post_id, self.Like.user_id)))


def shown(likes):
    """Return the likes that pages show. Then cache them, so that a missed change would stay hidden."""
    pages = {user: likes.status_many(POSTS, user) for user in USERS}
    pairs = {(post, user) for user, page in pages.items() for post in page if page[post].liked}
    for post, status in likes.status_many(POSTS).items():
        assert status == LikeStatus(False, sum(item == post for item, _ in pairs))
    likes.preload(POSTS)
    return pairs
