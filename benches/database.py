"""The SQL tables and the PostgreSQL server of the likes benchmarks."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil
import sqlalchemy as sa

from benches import plans
from benches.peers import NotInstalled
from fencepost.likes import SqlLikes
from support.servers.postgres import PostgresProcess, has_postgres

POSTS = 100_000
CURRENT_POSTS = 20_000  # In a site's traffic, the other posts are read rarely.
OLD_POSTS = 400_000  # These follow the others, and have 1 to 400 likes or none.
ARCHIVED_POSTS = 320_000  # Old posts with the lowest ids, which a sweep reaches last.
_LIKES_PER_TOP_LIKE = 12  # With Zipf popularity, the top post has a twelfth of all likes.
_USERS, _STEP = 2_000_003, 611_953  # The first is prime, so a post's likers are distinct.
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
TABLES = {
    "item": posts.c.id,
    "count": posts.c.like_count,
    "likes": post_likes,
    "like_item": "post_id",
}


def like_count(post: int, likes: int) -> int:
    """Return a post's initial count on a site with about ``likes`` likes."""
    return (likes // _LIKES_PER_TOP_LIKE + post // 2) // post


def liker(post: int, number: int) -> int:
    """Return a user, who likes the post initially if ``number`` is below its count."""
    return (post * 7919 + number * _STEP) % _USERS


def like_store(url: str) -> SqlLikes:
    """Return fencepost's store for the tables."""
    engine = sa.create_engine(url, pool_size=10)
    return SqlLikes(engine, **TABLES)


@contextmanager
def postgres(
    likes: int = 0, old_posts: int = 0, first_old: int = POSTS + 1
) -> Iterator[PostgresProcess]:
    """Start PostgreSQL with fsync on, ``POSTS`` posts, about ``likes`` likes, and any old posts."""
    if not has_postgres():
        raise NotInstalled("PostgreSQL is not installed")
    settings = {"maintenance_work_mem": "512MB", "max_wal_size": "8GB", "autovacuum": "off"}
    settings |= plans.SETTINGS
    with PostgresProcess(shared_buffers=f"{256 + likes // 5000}MB", **settings) as server:
        store, top = like_store(server.url()), likes // _LIKES_PER_TOP_LIKE
        posts.create(store.engine)
        server.execute(  # Keys and indexes are added after the rows, which is much faster.
            f"""
            INSERT INTO posts SELECT p, ({top} + p / 2) / p FROM generate_series(1, {POSTS}) p;
            INSERT INTO posts SELECT {first_old - 1} + p, 400 / (1 + p % 1000) FROM generate_series(1, {old_posts}) p;
            CREATE TABLE post_likes AS
                SELECT id post_id, (id * 7919 + n * {_STEP}) % {_USERS} user_id,
                    now() - n * interval '1 s' liked_at
                FROM posts, generate_series(0::bigint, like_count - 1) n;
            ALTER TABLE post_likes ADD PRIMARY KEY (post_id, user_id),
                ADD FOREIGN KEY (post_id) REFERENCES posts, ALTER liked_at SET DEFAULT now()
            """
        )
        for index in post_likes.indexes:
            index.create(store.engine)
        server.execute("VACUUM (FREEZE, ANALYZE)" if likes else "ANALYZE posts")
        server.execute("CHECKPOINT")
        store.create_tables()
        store.engine.dispose()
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
