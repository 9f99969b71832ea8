"""Queries that need no common snapshot save a transaction's statements, and still read committed rows."""

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import Unavailable
from fencepost.sql import dialects
from fencepost.sql.transactions import read_committed, read_committed_async
from support.servers.databases import async_url


def numbers(connection):
    return connection.exec_driver_sql("SELECT n FROM numbers ORDER BY n").scalars().all()


@pytest.fixture
def writer(database_url):
    engine = sa.create_engine(database_url, poolclass=sa.NullPool)
    with engine.connect() as connection:
        connection.exec_driver_sql("CREATE TABLE numbers (n INTEGER PRIMARY KEY)")
        connection.commit()
        yield connection


@pytest.mark.anyio
@pytest.mark.parametrize("is_async", [False, True])
async def test_each_read_is_one_statement_and_sees_the_latest_commit(
    database_url, writer, is_async
):
    engine = create_async_engine(async_url(database_url)) if is_async else None
    plain = engine.sync_engine if is_async else sa.create_engine(database_url)

    async def read():
        return (
            await read_committed_async(engine, numbers)
            if engine
            else read_committed(plain, numbers)
        )

    assert await read() == []
    sent = []
    sa.event.listen(plain, "after_cursor_execute", lambda *seen: sent.append(seen[2]))
    writer.exec_driver_sql("INSERT INTO numbers VALUES (1)")
    assert await read() == []
    writer.commit()
    assert await read() == [1]
    assert len(sent) == 2
    await engine.dispose() if is_async else plain.dispose()


@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
@pytest.mark.parametrize("set_by", ["engine", "option", "listener"])
@pytest.mark.parametrize("level", ["READ UNCOMMITTED", "SERIALIZABLE"])
def test_isolation_level_shows_no_open_write_and_waits_for_none(
    database_url, writer, level, set_by, monkeypatch
):
    engine = sa.create_engine(
        database_url,
        connect_args={"init_command": "SET innodb_lock_wait_timeout = 0"},
        isolation_level=level if set_by == "engine" else None,
        execution_options={"isolation_level": level} if set_by == "option" else {},
    )
    if set_by == "listener":
        statement = f"SET SESSION TRANSACTION ISOLATION LEVEL {level}"
        sa.event.listen(engine, "connect", lambda driver, _: driver.cursor().execute(statement))
    writer.exec_driver_sql("INSERT INTO numbers VALUES (1)")
    assert read_committed(engine, numbers) == []

    monkeypatch.setattr(dialects, "has_plain_reads", lambda _: True)  # The negative control.
    if level == "SERIALIZABLE":
        with pytest.raises(Unavailable, match="Lock wait"):
            read_committed(engine, numbers)
    else:
        assert read_committed(engine, numbers) == [1]
    engine.dispose()


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
def test_setting_of_a_statements_listener_lasts_until_its_query(database_url):
    engine = sa.create_engine(database_url, poolclass=sa.NullPool)

    @sa.event.listens_for(engine, "before_cursor_execute")
    def set_tenant(connection, cursor, *_):
        cursor.execute("SELECT set_config('app.tenant', 'acme', true)")

    query = sa.text("SELECT current_setting('app.tenant', true)")
    assert read_committed(engine, lambda connection: connection.scalar(query)) == "acme"
