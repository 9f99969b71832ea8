"""A process that adds one like after another, through the like cache or through an ORM."""

import random
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from typing import Any

import sqlalchemy as sa

from benches.clients import Round, RunRound, Stopwatch, in_threads
from benches.database import TABLES, post_likes, posts

_metadata = sa.MetaData()
_posts = posts.to_metadata(_metadata)
_votes = post_likes.to_metadata(_metadata)
_votes.append_column(sa.Column("value", sa.SmallInteger, nullable=False, server_default="1"))


@dataclass
class Clicks:
    """What a process does.

    Attributes:
        kind: The durability of its likes.
        posts: The first and the last post that it chooses from.
        where: Whether only the rows with ``value`` 1 are likes.
    """

    url: str
    database: str
    kind: str
    likes: int
    posts: tuple[int, int]
    where: bool = False

    def engine(self) -> sa.Engine:
        """Return an engine without prepared statements. On a site, each page's ROLLBACK drops them."""
        options = {"prepare_threshold": None}
        return sa.create_engine(self.database, pool_pre_ping=True, connect_args=options)

    def draw(self) -> tuple[int, int]:
        """Return a post, and a user who has not liked it."""
        return random.randint(*self.posts), random.getrandbits(60)


async def fencepost(**arguments: Any) -> AsyncIterator[RunRound]:
    from fencepost import Client
    from fencepost.likes import SqlLikes

    work = Clicks(**arguments)
    where = {"value": 1} if work.where else None
    store = SqlLikes(work.engine(), **TABLES | {"likes": _votes, "where": where})
    run = in_threads(lambda: likes.like(*work.draw()), 1)

    async def run_and_drain(seconds: float) -> Round:
        watch = Stopwatch()
        result = await run(seconds)
        likes.drain(300)
        return replace(watch.stop(result.calls), p99=result.p99)

    with Client.from_url(work.url, timeout=30) as client:
        likes = client.likes("posts", store=store, durability=work.kind)
        likes.check()
        yield run if work.kind == "committed" else run_and_drain


async def sqlalchemy_orm(**arguments: Any) -> AsyncIterator[RunRound]:
    """Insert the like and update the count in one transaction."""
    from sqlalchemy.orm import DeclarativeBase, sessionmaker

    class Base(DeclarativeBase):
        pass

    class Post(Base):
        __table__ = _posts

    class Vote(Base):
        __table__ = _votes

    work = Clicks(**arguments)
    sessions = sessionmaker(work.engine())

    def like() -> None:
        post, user = work.draw()
        count = sa.update(Post).where(Post.id == post).values(like_count=Post.like_count + 1)
        with sessions.begin() as session:
            session.add(Vote(post_id=post, user_id=user))
            session.execute(count)

    yield in_threads(like, 1)
