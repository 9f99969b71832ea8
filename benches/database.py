"""The PostgreSQL server of the likes benchmarks."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

from benches import plans
from benches.like_site import LIKES_PER_TOP_LIKE, POSTS, STEP, USERS, like_store, post_likes, posts
from benches.peers import NotInstalled
from support.servers.postgres import PostgresProcess, has_postgres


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
        store, top = like_store(server.url()), likes // LIKES_PER_TOP_LIKE
        posts.create(store.engine)
        server.execute(  # Keys and indexes are added after the rows, which is much faster.
            f"""
            INSERT INTO posts SELECT p, ({top} + p / 2) / p FROM generate_series(1, {POSTS}) p;
            INSERT INTO posts SELECT {first_old - 1} + p, 400 / (1 + p % 1000) FROM generate_series(1, {old_posts}) p;
            CREATE TABLE post_likes AS
                SELECT id post_id, (id * 7919 + n * {STEP}) % {USERS} user_id,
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
