"""The documented backup procedure for PostgreSQL, with Redis running throughout."""

import contextlib
import subprocess

import pytest
from sqlalchemy import create_engine, make_url

from fencepost import Client, ConfigMismatch
from fencepost.likes import LikeOptions, SqlLikes
from support.worlds.likes import TABLES, add_item, metadata, rows_of


def test_restart_on_a_restored_dump_discards_the_stale_cache(
    postgres, postgres_url, server_url, namespace, tmp_path
):
    @contextlib.contextmanager
    def application(url):
        engine = create_engine(url)
        metadata.create_all(engine)
        store = SqlLikes(engine, **TABLES)
        store.create_tables()
        with Client.from_url(server_url, namespace=namespace, timeout=30) as client:
            yield engine, client.likes("posts", store=store, options=LikeOptions(shards=1))
        engine.dispose()

    def run(program, url, *args):
        database = postgres.dsn(make_url(url).database)
        subprocess.run(
            [postgres.programs / program, "--dbname", database, *args], cwd=tmp_path, check=True
        )

    with application(postgres_url) as (engine, likes):
        add_item(engine, 1)
        likes.like(1, "before")
        assert likes.drain() == 0
        run("pg_dump", postgres_url, "--format=custom", "--file=app.dump")
        likes.like(1, "after", durability="committed")
        likes.like(1, "unflushed")
    restored = postgres.create_database()
    run("pg_restore", restored, "--single-transaction", "app.dump")
    with application(restored) as (engine, likes):
        # Under a new name, it could as well be a staging copy that must not get the pending like.
        with pytest.raises(ConfigMismatch, match="pending changes"):
            likes.like(1, "refused")
        assert likes.status(1).count == 1  # A read answers from SQL meanwhile.
        likes.adopt_database()
        assert not likes.status(1, "after").liked
        assert likes.drain() == 0
        assert rows_of(engine, 1) == {"before", "unflushed"}
        assert likes.status(1).count == 2
        assert likes.audit().differences == ()
