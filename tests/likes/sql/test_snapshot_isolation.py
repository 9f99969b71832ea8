"""The manual's remedy for MariaDB's error 1020, which a plain SQL counter causes too."""

import pytest
import sqlalchemy as sa

from fencepost.likes import SqlLikes
from support.worlds.likes import TABLES, add_item, metadata


def test_edit_of_a_counted_post_needs_read_committed(client, mariadb_url):
    engine = sa.create_engine(mariadb_url, poolclass=sa.NullPool)
    metadata.create_all(engine)
    add_item(engine, 1)
    store = SqlLikes(engine, **TABLES)
    store.create_tables()
    likes = client.likes("posts", store=store)
    users = iter("ab")

    def run(statement):
        with engine.begin() as connection:
            connection.exec_driver_sql(statement)

    def flush():
        likes.like(1, next(users))
        assert likes.drain(60) == 0

    def edit(level, meanwhile):
        with engine.connect().execution_options(isolation_level=level) as connection:
            connection.exec_driver_sql("SET innodb_snapshot_isolation = ON")  # As from 11.6.
            connection.exec_driver_sql("SELECT * FROM activities").all()
            meanwhile()
            return connection.exec_driver_sql("UPDATE activities SET title = 'new'").rowcount

    run("ALTER TABLE activities ADD title TEXT")
    for count in (flush, lambda: run("UPDATE activities SET like_count = like_count + 1")):
        with pytest.raises(sa.exc.OperationalError, match="1020"):
            edit("REPEATABLE READ", count)
        assert edit("READ COMMITTED", count) == 1
