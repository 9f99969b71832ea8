"""The SQL tables and the PostgreSQL server of the likes benchmarks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil
import sqlalchemy as sa

from benches.peers import NotInstalled
from fencepost.likes import SqlLikes
from support.servers.postgres import PostgresProcess, has_postgres

POSTS = 10_000
metadata = sa.MetaData()
posts = sa.Table(
    "posts",
    metadata,
    sa.Column("id", sa.BigInteger, primary_key=True),
    sa.Column("like_count", sa.Integer, nullable=False, server_default="0"),
)
post_likes = sa.Table(
    "post_likes",
    metadata,
    sa.Column("post_id", sa.ForeignKey(posts.c.id), primary_key=True),
    sa.Column("user_id", sa.BigInteger, primary_key=True),
    sa.Column("liked_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.func.now()),
    sa.Index("likes_by_user", "user_id", "liked_at", "post_id"),
    sa.Index("likes_by_post", "post_id", "liked_at", "user_id"),
)


def like_store(url: str) -> SqlLikes:
    """Return fencepost's store for the tables."""
    engine = sa.create_engine(url)
    return SqlLikes(
        engine, item=posts.c.id, count=posts.c.like_count, likes=post_likes, like_item="post_id"
    )


@contextmanager
def postgres() -> Iterator[PostgresProcess]:
    """Start PostgreSQL with fsync on, and create ``POSTS`` posts without likes."""
    if not has_postgres():
        raise NotInstalled("PostgreSQL is not installed")
    with PostgresProcess(shared_buffers="128MB") as server:
        store = like_store(server.url())
        metadata.create_all(store.engine)
        store.create_tables()
        store.engine.dispose()
        server.execute(f"INSERT INTO posts (id) SELECT generate_series(1, {POSTS})")
        server.execute("ANALYZE posts")
        yield server


def postgres_cpu(server: PostgresProcess) -> float:
    """Return the CPU seconds of all the server's processes, including those that have exited."""
    parent = psutil.Process(int((server.files / "postmaster.pid").read_text().split()[0]))
    total = 0.0
    for process in (*parent.children(), parent):
        with suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total
