"""A site with three like caches, sessions and jobs on a 25 MB server."""

import contextlib
import itertools
import random
import sys
import tempfile
import time
from collections.abc import Iterator

import redis
import sqlalchemy as sa

from benches.rounds import Row, Settings
from fencepost import Client, FencepostError
from fencepost.likes import LikeOptions, Likes, SqlLikes
from support.servers.valkey import ServerProcess

BUDGETS = {"posts": 4_000_000, "comments": 2_000_000, "photos": 2_000_000}
BYTES_PER_ITEM = 280  # The least that a swept item reserves.
SESSIONS = [f"session:{number}" for number in range(10_000)]
PAGES = 1_500
PAGE_INTERVAL = 0.05
PAGES_PER_NEW_ITEM = 250
DELETED = 1


class Table:
    """A table that is five times too large, and its like cache in each client."""

    def __init__(self, name: str, engine: sa.Engine, clients: list[Client]) -> None:
        self.name = name
        self.newest = 5 * BUDGETS[name] // BYTES_PER_ITEM
        self._engine = engine
        self._archive = itertools.count(DELETED + 1)
        metadata = sa.MetaData()
        self._items = sa.Table(name, metadata, sa.Column("id", sa.Integer, primary_key=True))
        rows = sa.Table(
            f"{name}_likes",
            metadata,
            sa.Column("item_id", sa.ForeignKey(f"{name}.id"), primary_key=True),
            sa.Column("user_id", sa.Integer, primary_key=True),
        )
        metadata.create_all(engine)
        ids = range(DELETED + 1, self.newest + 1)
        pairs = [(item, 10**6 + n) for item in ids for n in range(400 // (1 + item % 1000))]
        with engine.begin() as connection:
            connection.exec_driver_sql(f"INSERT INTO {name} VALUES (?)", [(n,) for n in ids])
            connection.exec_driver_sql(f"INSERT INTO {rows.name} VALUES (?, ?)", pairs)
        store = SqlLikes(engine, item=self._items.c.id, count=None, likes=rows, liked_at=None)
        store.create_tables()
        options = LikeOptions(keep_warm=True, memory=BUDGETS[name])
        self.caches = [client.likes(name, store=store, options=options) for client in clients]

    def publish(self) -> None:
        self.newest += 1
        with self._engine.begin() as connection:
            connection.execute(self._items.insert().values(id=self.newest))

    def front_page_hits(self, likes: Likes, user: int) -> bool:
        items = [*range(self.newest - 19, self.newest + 1)]
        hits = likes.stats()["page_hits"]
        found = likes.status_many([*items, DELETED] if self.name == "posts" else items, user)
        if [*found] != items:
            raise RuntimeError(f"the front page shows {[*found]}")
        return likes.stats()["page_hits"] > hits

    def crawl(self, likes: Likes) -> None:
        """Read an archive page, and then the page of each of its items."""
        items = [*itertools.islice(self._archive, 20)]
        likes.status_many(items, None)
        for item in items:
            likes.status(item)

    def fill_with_archive(self) -> None:
        """Do what days of crawling would, until no swept item is left to make room."""
        likes = self.caches[0]
        likes.invalidate_all()
        likes.preload(range(self.newest // 2, self.newest * 3 // 4))
        likes.preload()


def run(_settings: Settings) -> Iterator[Row]:
    """Count the front pages that need no SQL, and the harm to the server's other data."""
    for policy in ("noeviction", "volatile-lru"):
        print(f"  {policy}", file=sys.stderr)
        with contextlib.ExitStack() as stack:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            server = stack.enter_context(ServerProcess(port=0, aof="everysec"))
            admin = stack.enter_context(redis.Redis.from_url(server.url))
            admin.config_set("maxmemory", 25_000_000)
            admin.config_set("maxmemory-policy", policy)
            for key in SESSIONS:
                admin.set(key, "x" * 500, ex=86_400)
            engine = sa.create_engine(f"sqlite:///{folder}/site.db")
            stack.callback(engine.dispose)
            clients = [
                stack.enter_context(Client.from_url(server.url, timeout=30)) for _ in range(2)
            ]
            tables = [Table(name, engine, clients) for name in BUDGETS]
            swept = sum(table.caches[0].preload() for table in tables)
            for table in tables:
                table.fill_with_archive()
            yield {
                "work": f"`{policy}`",
                "items": swept,
                **_serve(clients[0], tables),
                "sessions_lost": len(SESSIONS) - admin.exists(*SESSIONS),
                "server_bytes": admin.info("memory")["used_memory_peak"],
            }


def _serve(client: Client, tables: list[Table]) -> Row:
    rng = random.Random(0)
    queue = client.jobs("mail")
    task = queue.job(name="notify")(lambda text: None)
    hits = 0
    refused = 0
    with queue.worker():
        for page in range(PAGES):
            next_page = time.monotonic() + PAGE_INTERVAL
            user = rng.randrange(10**6)
            process = rng.randrange(2)
            if page % PAGES_PER_NEW_ITEM == 0:
                for table in tables:
                    table.publish()
            parts = [table.front_page_hits(table.caches[process], user) for table in tables]
            hits += all(parts)
            table = rng.choice(tables)
            if page % 5 == 0:
                table.crawl(table.caches[process])
            if page % 10 == 0:
                table.caches[process].like(table.newest - rng.randrange(20), user)
                try:
                    task.send("x" * 1_000)
                except FencepostError:
                    refused += 1
            time.sleep(max(0, next_page - time.monotonic()))
    return {"front_hits": hits / PAGES, "jobs_refused": refused}
