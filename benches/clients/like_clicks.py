"""A process that adds one like after another, through the like cache or through an ORM."""

import random
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from typing import Any

import sqlalchemy as sa

from benches.clients import Round, RunRound, Stopwatch, in_threads
from benches.like_site import TABLES, post_likes, posts

_metadata = sa.MetaData()
_posts = posts.to_metadata(_metadata)
_votes = post_likes.to_metadata(_metadata)
_votes.append_column(sa.Column("value", sa.SmallInteger, nullable=False, server_default="1"))


@dataclass
class Clicks:
    """What a process does.

    Attributes:
        kind: The durability of its likes, or ``own`` if the site's own view writes them.
        posts: The first and the last post that it chooses from.
        where: Whether only the rows with ``value`` 1 are likes.
        has_count: Whether the store is given the count column.
    """

    url: str
    database: str
    kind: str
    likes: int
    posts: tuple[int, int]
    where: bool = False
    has_count: bool = True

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
    count = _posts.c.like_count if work.has_count else None
    tables = {"item": _posts.c.id, "count": count, "likes": _votes, "where": where}
    engine = work.engine()
    store = SqlLikes(engine, **TABLES | tables)
    run = in_threads(lambda: likes.like(*work.draw()), 1)

    async def run_and_drain(seconds: float) -> Round:
        watch = Stopwatch()
        result = await run(seconds)
        likes.drain(300)
        return replace(watch.stop(result.calls), p99=result.p99)

    with Client.from_url(work.url, timeout=30) as client:
        durability = "behind" if work.kind == "behind" else "committed"
        likes = client.likes("posts", store=store, durability=durability)
        likes.check()
        if work.kind == "own":
            yield _view(work, engine)
        else:
            yield run if work.kind == "committed" else run_and_drain


async def sqlalchemy_orm(**arguments: Any) -> AsyncIterator[RunRound]:
    work = Clicks(**arguments)
    yield _view(work, work.engine())


def _view(work: Clicks, engine: sa.Engine) -> RunRound:
    """Insert the like and update the count in one transaction."""
    from sqlalchemy.orm import DeclarativeBase, sessionmaker

    class Base(DeclarativeBase):
        pass

    class Post(Base):
        __table__ = _posts

    class Vote(Base):
        __table__ = _votes

    sessions = sessionmaker(engine)

    def like() -> None:
        post, user = work.draw()
        count = sa.update(Post).where(Post.id == post).values(like_count=Post.like_count + 1)
        with sessions.begin() as session:
            session.add(Vote(post_id=post, user_id=user))
            session.execute(count)

    return in_threads(like, 1)
