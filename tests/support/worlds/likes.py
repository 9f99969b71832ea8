"""A like cache on a real server and SQLite file, with actors that a test runs step by step.

Example:
    item = lab.item("u1", "u2")
    lab.run("a.set b.hmget", a=lab.set(item, "u1", False), b=lab.status(item, "u2"))
    lab.assert_likers(item, {"u2"})
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import sqlite3
from collections.abc import Callable, Collection, Coroutine, Iterator
from pathlib import Path
from typing import Any, Self

from sqlalchemy import (
    Column,
    Engine,
    Integer,
    MetaData,
    Table,
    create_engine,
    event,
    func,
    insert,
    select,
)

from fencepost import Client
from fencepost._core.keys import field_of, like_shard
from fencepost._core.port import run_sync
from fencepost._core.script import Script
from fencepost.journal.flushing.flusher import FlushStats, drain_all
from fencepost.journal.protocol import ShardEpoch, open_shard, read_due
from fencepost.likes import SqlLikes
from fencepost.likes.protocol import state as protocol
from fencepost.likes.protocol.flush import FlushReport, flush_items
from fencepost.likes.protocol.layout import Head, parse_head, read_buckets
from fencepost.likes.protocol.load_buckets import SIZES, Sizes
from fencepost.likes.protocol.shard import LoadRequest, Shard
from fencepost.likes.protocol.state import LikeStatus
from fencepost.likes.scripts import SCRIPTS, Scripts
from fencepost.likes.store import LikeStore, ShardId
from fencepost.port import Port
from fencepost.sql.types import TIMESTAMP, exact_string
from fencepost.testing import Play, PlayError, SimPort
from fencepost.testing.lab.designs.likes import load_with_likers, read_through
from support.tuned import Tuned

Actor = Callable[[SimPort], Coroutine[Any, Any, Any]]
Keys = set[str]
NEVER = 3600.0  # Longer than any test.

metadata = MetaData()
activities = Table(
    "activities",
    metadata,
    Column("id", Integer, primary_key=True),
    Column("like_count", Integer, nullable=False, server_default="0"),
)
likes_table = Table(
    "activities_likes",
    metadata,
    Column("activity_id", Integer, primary_key=True),
    Column("user_id", exact_string(64), primary_key=True),
    Column("liked_at", TIMESTAMP),
)
TABLES: dict[str, Any] = {
    "item": activities.c.id,
    "count": activities.c.like_count,
    "likes": likes_table,
}


@functools.cache
def _empty_database() -> bytes:
    """Return a SQLite file with all tables. Copying it is much faster than running migrations."""
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        engine = create_engine("sqlite://", creator=lambda: connection)
        metadata.create_all(engine)
        SqlLikes(engine, **TABLES).create_tables()
        return connection.serialize()


def open_database(path: Path, busy: float = 10.0) -> Engine:
    """A SQLite file with the application's tables and fencepost's.

    Args:
        path: The file.
        busy: Seconds that a transaction waits for another one.
    """
    with contextlib.suppress(FileExistsError), open(path, "xb") as file:
        file.write(_empty_database())
    engine = create_engine(f"sqlite:///{path}", connect_args={"timeout": busy})

    @event.listens_for(engine, "connect")
    def _quick(connection: Any, _record: object) -> None:
        connection.execute("PRAGMA synchronous = OFF")  # Tests need not survive a power loss.
        connection.execute("PRAGMA journal_mode = WAL")

    engine.connect().close()  # Switch the file to WAL before another engine opens it.
    return engine


def add_item(engine: Engine, item: int, *users: str) -> int:
    """Insert an item that the given users like."""
    with engine.begin() as connection:
        connection.execute(insert(activities).values(id=item, like_count=len(users)))
        if users:
            rows = [{"activity_id": item, "user_id": user} for user in users]
            connection.execute(insert(likes_table), rows)
    return item


def delete_item(engine: Engine, item: int) -> None:
    """Delete an item and its likes directly in SQL."""
    with engine.begin() as connection:
        connection.execute(likes_table.delete().where(likes_table.c.activity_id == item))
        connection.execute(activities.delete().where(activities.c.id == item))


def rows_of(engine: Engine, item: int) -> set[str]:
    """Return an item's likers according to SQL."""
    with engine.connect() as connection:
        found = connection.execute(
            select(likes_table.c.user_id).where(likes_table.c.activity_id == item)
        )
        return set(found.scalars())


def count_of(engine: Engine, item: int) -> int:
    """Return an item's count column."""
    with engine.connect() as connection:
        read = select(activities.c.like_count).where(activities.c.id == item)
        return int(connection.execute(read).scalar_one())


def drifted(engine: Engine) -> list[Any]:
    """Return the items whose counter differs from their row count."""
    counted = (
        select(func.count())
        .where(likes_table.c.activity_id == activities.c.id)
        .correlate(activities)
        .scalar_subquery()
    )
    with engine.connect() as connection:
        read = select(activities.c.id, activities.c.like_count, counted)
        return list(connection.execute(read.where(activities.c.like_count != counted)))


def altered(script: Script[Any], old: str, new: str = "") -> Script[Any]:
    """Return a script mutant. A missing pattern raises PlayError, so ``must_fail`` rejects it."""
    if script.plain.count(old) != 1:
        raise PlayError(f"{script.contract.verb}: {old!r} must occur exactly once")
    return script.with_text(script.plain.replace(old, new))


def without(name: str, old: str, new: str = "") -> Scripts:
    """Return the like scripts with one of them mutated."""
    return dataclasses.replace(SCRIPTS, **{name: altered(getattr(SCRIPTS, name), old, new)})


@contextlib.contextmanager
def must_fail() -> Iterator[None]:
    """Assert that the block fails an assertion. An unplayable schedule does not count."""
    try:
        yield
    except PlayError:
        raise
    except AssertionError:
        return
    raise AssertionError("the negative control passed although its guard was removed")


def knowing(shard: Shard, known: ShardEpoch | None) -> Shard:
    """Return the shard of a separate process, whose last known epoch is ``known``."""
    return dataclasses.replace(shard, epochs=[known])


async def flush_due(io: Port, shard: Shard) -> FlushReport:
    """Flush one batch of the items that are due."""
    due = await io.run(read_due(shard))
    return await flush_items(io, shard, due.items) if due.items else FlushReport()


class Lab:
    """One open shard of a like cache. Each miss of a read runs the load that caches the likers.

    Args:
        url: The server URL.
        namespace: The key prefix.
        home: The directory for the SQLite file.
        store: A store factory. The default builds ``SqlLikes``.
        scripts: The scripts, possibly mutated.
        engine: A database to use instead of the SQLite file.
        **options: Arguments for ``LikeOptions``.
    """

    def __init__(
        self,
        url: str,
        namespace: str,
        home: Path,
        *,
        store: Callable[[Engine], LikeStore] | None = None,
        scripts: Scripts = SCRIPTS,
        engine: Engine | None = None,
        **options: Any,
    ) -> None:
        self.client_url = url
        self.client = Client.from_url(url, namespace=namespace)
        self.engine = engine or open_database(home / f"{namespace}.db")
        self.store = store(self.engine) if store else SqlLikes(self.engine, **TABLES)
        self.options = Tuned(
            **({"shards": 1, "claim_time": NEVER, "dead_letter_after": 0} | options)
        )
        self.shard = Shard(
            "likes",
            like_shard(namespace, "likes", 0),
            ShardId("likes:likes", 0, 1),
            self.store,
            self.options,
            scripts=scripts,
        )
        self.keys = self.shard.keys
        self.port = self.client.port
        self._numbers = itertools.count(1)
        self._plays: list[Play] = []
        try:
            self.known: ShardEpoch = self.open()
        except BaseException:
            self.client.close()
            self.engine.dispose()
            raise

    # Setup

    def item(self, *users: str) -> int:
        """Insert an uncached item that the given users like."""
        return add_item(self.engine, next(self._numbers), *users)

    def open(self) -> ShardEpoch:
        """Open the shard if necessary, and return its epoch."""
        for _ in range(3):
            known = run_sync(open_shard(self.port, self.shard))
            if known is not None:
                self.known = known
                return known
        raise AssertionError("the shard does not open")

    def play(self, **actors: Actor) -> Play:
        """Return a play whose actors the test runs step by step."""
        play = Play(self.port, **actors)
        self._plays.append(play)
        return play

    def run(self, schedule: str, **actors: Actor) -> Play:
        """Run a schedule. Return the play, which holds the results and can continue."""
        play = self.play(**actors)
        play.run(schedule)
        return play

    # Actors, which start from the epoch of the last open()

    def own(self) -> Shard:
        """Return the shard with a table of epochs for one actor."""
        return knowing(self.shard, self.known)

    def set(self, item: int, user: str, liked: bool) -> Actor:
        return lambda io: protocol.set_like(io, self.own(), str(item), user, liked)

    def status(self, item: int, user: str | None) -> Actor:
        return lambda io: read_through(io, self.own(), str(item), user)

    def load(self, item: int, user: str | None = None) -> Actor:
        """Return an actor that tries once to cache the count and the user's state, as a like does."""
        return lambda io: protocol.load(io, LoadRequest(self.own(), self.known, str(item), user))

    def load_likers(self, item: int, sizes: Sizes = SIZES) -> Actor:
        """Return an actor that tries once to cache all likers."""
        return lambda io: load_with_likers(
            io, LoadRequest(self.own(), self.known, str(item), None), sizes
        )

    def flush(self, *items: int) -> Actor:
        return lambda io: flush_items(io, self.own(), [str(item) for item in items])

    def opener(self) -> Actor:
        return lambda io: open_shard(io, self.shard)

    # Operations that run to completion

    def do(self, actor: Actor) -> Any:
        """Run an actor without interleaving."""
        return run_sync(actor(self.port))  # type: ignore[arg-type]

    def like(self, item: int, user: str) -> Any:
        return self.do(self.set(item, user, True))

    def unlike(self, item: int, user: str) -> Any:
        return self.do(self.set(item, user, False))

    def read(self, item: int, user: str | None = None) -> LikeStatus:
        found: LikeStatus = self.do(self.status(item, user))
        return found

    def flush_now(self, item: int) -> Any:
        return self.do(self.flush(item))

    def draining(self, until: float) -> Actor:
        """Return an actor that drains the shard and returns the number of items left."""

        async def work(io: Any) -> int:
            shard = self.own()

            def flush(number: int, items: Any) -> Any:
                return flush_items(io, shard, items)

            left = await drain_all(
                io, [self.shard], flush, FlushStats(FlushReport()), until - io.now()
            )
            self.known = shard.known or self.open()
            return left

        return work

    def drain(self) -> int:
        left: int = self.do(self.draining(self.port.now() + 20))
        return left

    # Server state

    def command(self, *args: str | bytes | int | float) -> Any:
        return self.client.command(*args)

    def delete(self, *keys: str) -> int:
        """Delete keys, and return how many existed."""
        return int(self.command("DEL", *keys))

    def lose_head(self, item: int) -> None:
        """Delete a head, as an expiry would. Raise PlayError if there is none."""
        if self.delete(self.keys.head(str(item))) != 1:
            raise PlayError(f"item {item} has no head to lose")

    def head(self, item: int) -> Head | None:
        stored = self.command("GET", self.keys.head(str(item)))
        return stored and parse_head(stored)

    def cached_likers(self, item: int) -> Keys | None:
        """Return the ids in the item's buckets, or None unless all of them are in use."""
        head = self.head(item)
        if head is None or not head.prefix:
            return None
        buckets = run_sync(read_buckets(self.port, self.shard, str(item), head))
        return (
            set(b"".join(buckets.values()).decode().split()) if len(buckets) > head.mask else None
        )

    def journal(self, item: int) -> dict[str, str]:
        return self.hash(self.keys.journal(str(item)))

    def tokens(self, item: int) -> dict[str, str]:
        return self.hash(self.keys.tokens(str(item)))

    def epoch_record(self) -> dict[str, str]:
        return self.hash(self.keys.epoch_record)

    def hash(self, key: str) -> dict[str, str]:
        reply = self.command("HGETALL", key)
        pairs = (
            reply.items() if isinstance(reply, dict) else zip(reply[::2], reply[1::2], strict=True)
        )
        return {field.decode(): value.decode() for field, value in pairs}

    def pttl(self, key: str) -> int:
        """Return the key's PTTL."""
        return int(self.command("PTTL", key))

    def all_keys(self) -> Keys:
        """Every key of this lab, without its hash tag."""
        prefix = self.keys.tag + ":"
        found = {key.decode() for key in self.command("KEYS", f"{{{self.client.namespace}:*")}
        assert all(key.startswith(prefix) for key in found), found
        return {key.removeprefix(prefix) for key in found}

    def flushall(self) -> None:
        """Emulate FLUSHALL for this lab's keys on the shared server."""
        if keys := self.all_keys():
            self.delete(*(f"{self.keys.tag}:{key}" for key in keys))

    def dump(self) -> dict[str, tuple[bytes, bool]]:
        """Return each key's serialized value and whether it has a TTL."""
        full = {key: f"{self.keys.tag}:{key}" for key in self.all_keys()}
        return {
            key: (self.command("DUMP", name), self.pttl(name) >= 0) for key, name in full.items()
        }

    # Assertions

    def rows(self, item: int) -> Keys:
        return rows_of(self.engine, item)

    def assert_visible(
        self, item: int, likers: Collection[str], others: Collection[str] = ()
    ) -> None:
        """Assert that readers see exactly these likers."""
        # The count comes first, because a load of the likers would correct it.
        assert self.read(item).count == len(likers), f"{self.read(item)} for {likers}"
        for user in sorted({*likers, *others}):
            want = LikeStatus(user in likers, len(likers))
            assert self.read(item, user) == want, f"{user}: {self.read(item, user)} is not {want}"

    def assert_likers(
        self, item: int, likers: Collection[str], others: Collection[str] = ()
    ) -> None:
        """Assert the likers in the cache, in SQL after a drain, and after a reload."""
        self.assert_visible(item, likers, others)
        assert self.drain() == 0
        assert self.rows(item) == set(likers)
        assert count_of(self.engine, item) == len(likers)
        self.assert_visible(item, likers, others)
        self.lose_head(item)
        self.assert_visible(item, likers, others)
        self.assert_clean(item)

    def assert_clean(self, item: int) -> None:
        """Assert that nothing is pending and that the head will expire."""
        assert self.journal(item) == {}
        for waiting in (self.keys.due, self.keys.since):
            assert self.command("ZSCORE", waiting, str(item)) is None
        assert self.pttl(self.keys.head(str(item))) != -1, "a head that never expires"

    # Cleanup

    def close(self) -> None:
        for play in self._plays:
            play.close()
        self.flushall()
        self.client.close()
        self.engine.dispose()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


LabMaker = Callable[..., Lab]


@contextlib.contextmanager
def lab_maker(url: str, namespace: str, home: Path) -> Iterator[LabMaker]:
    """Yield a factory of isolated labs, and close them afterwards."""
    numbers = itertools.count()
    with contextlib.ExitStack() as stack:
        yield lambda **options: stack.enter_context(
            Lab(url, f"{namespace}-{next(numbers)}", home, **options)
        )


def field(user: str) -> str:
    """A user's field in a journal."""
    return field_of(user)
