"""The server namespace and in-memory database in which one design runs."""

from __future__ import annotations

import contextlib
import itertools
from functools import cached_property
from typing import Any, Protocol, TypeVar

import redis
from sqlalchemy import (
    Column,
    Engine,
    Integer,
    MetaData,
    String,
    Table,
    create_engine,
    delete,
    insert,
    select,
    update,
)
from sqlalchemy.pool import StaticPool

from fencepost.client import Client
from fencepost.likes import SqlLikes
from fencepost.testing.proxy import Proxy

_metadata = MetaData()
activities = Table(
    "activities",
    _metadata,
    Column("id", Integer, primary_key=True),
    Column("like_count", Integer, nullable=False, server_default="0"),
)
likes = Table(
    "activities_likes",
    _metadata,
    Column("activity_id", Integer, primary_key=True),
    Column("user_id", String(64), primary_key=True),
)
_numbers = itertools.count(1)


class _Closeable(Protocol):
    def close(self) -> object: ...


_ResourceT = TypeVar("_ResourceT", bound=_Closeable)


class Stage(contextlib.ExitStack):
    """The resources for one design in one race. Use it as a context manager.

    Args:
        url: A disposable server.
    """

    def __init__(self, url: str) -> None:
        super().__init__()
        self.url = url
        self.namespace = f"lab{next(_numbers)}"
        self.client = self.enter_context(Client.from_url(url, namespace=self.namespace))
        self.port = self.client.port
        self.engine: Engine = create_engine("sqlite://", poolclass=StaticPool)
        self.callback(self.engine.dispose)
        _metadata.create_all(self.engine)
        self.store = SqlLikes(
            self.engine,
            item=activities.c.id,
            count=activities.c.like_count,
            likes=likes,
            liked_at=None,
        )
        self.store.create_tables()

    @cached_property
    def redis(self) -> Any:
        """A redis-py client with default settings and decoded replies."""
        return self.keep(redis.Redis.from_url(self.url, decode_responses=True))

    @cached_property
    def proxy(self) -> Proxy:
        """A fault-injecting proxy in front of the server."""
        return self.enter_context(Proxy(self.url))

    def keep(self, resource: _ResourceT) -> _ResourceT:
        """Return ``resource``, and close it when the stage closes."""
        self.callback(resource.close)
        return resource

    def item(self, *users: str) -> int:
        """Insert an item with likes from ``users``, and return its id."""
        with self.engine.begin() as connection:
            added = connection.execute(insert(activities).values(like_count=len(users)))
            assert added.inserted_primary_key is not None
            item_id = int(added.inserted_primary_key[0])
            for user in users:
                connection.execute(insert(likes).values(activity_id=item_id, user_id=user))
        return item_id

    def rows(self, item: int) -> set[str]:
        """Return the users who have a like row for an item."""
        with self.engine.connect() as connection:
            query = select(likes.c.user_id).where(likes.c.activity_id == item)
            return set(connection.scalars(query))

    def count(self, item: int) -> int:
        """Return an item's ``like_count`` column."""
        with self.engine.connect() as connection:
            query = select(activities.c.like_count).where(activities.c.id == item)
            return int(connection.execute(query).scalar_one())

    def write(self, item: int, user: str, liked: bool) -> None:
        """Insert or delete a like row and adjust the count, in one transaction."""
        of_user = (likes.c.activity_id == item) & (likes.c.user_id == user)
        with self.engine.begin() as connection:
            exists = connection.execute(select(likes).where(of_user)).first() is not None
            if exists == liked:
                return
            if liked:
                connection.execute(insert(likes).values(activity_id=item, user_id=user))
            else:
                connection.execute(delete(likes).where(of_user))
            new_count = activities.c.like_count + (1 if liked else -1)
            connection.execute(
                update(activities).where(activities.c.id == item).values(like_count=new_count)
            )

    def in_sql(self, item: int) -> dict[str, str]:
        """Describe an item's rows and count for display."""
        return {"SQL rows": format_set(self.rows(item)), "SQL like_count": str(self.count(item))}


def format_set(members: Any) -> str:
    """Format strings as a set for display."""
    return "{" + ", ".join(sorted(members)) + "}" if members else "∅"
