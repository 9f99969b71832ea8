"""Creating and upgrading tables on every supported database."""

import asyncio
import secrets
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import create_engine, event, inspect
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import ConfigMismatch, Refused, Unavailable
from fencepost.doctor.database import check_database
from fencepost.sql import fence, gate, guards, migrations
from fencepost.sql.migrations import runner
from support import preloaded
from support.revisions import later_release
from support.servers.databases import async_url

SCHEMAS = (fence.SCHEMA, gate.SCHEMA, guards.SCHEMA)


def run(engine, *statements):
    with engine.begin() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


def is_current(engine, schemas=SCHEMAS):
    with engine.connect() as connection:
        return all(schema.status(connection).current for schema in schemas)


def claim(engine, key):
    with engine.begin() as connection:
        return guards.once(connection, key).first


def test_unversioned_tables_keep_their_rows(engine):
    guards.metadata.create_all(engine)
    assert claim(engine, "paid")
    assert not is_current(engine, [guards.SCHEMA])
    migrations.upgrade(engine, *SCHEMAS)
    assert is_current(engine)
    assert not claim(engine, "paid")
    assert all(name.startswith("fencepost_") for name in inspect(engine).get_table_names())


def test_dropped_table_is_created_again(engine):
    guards.create_tables(engine)
    guards.done.drop(engine)
    guards.create_tables(engine)
    assert claim(engine, "paid")


def test_newer_revision_is_rejected_before_anything_changes(engine):
    guards.create_tables(engine)
    run(engine, "UPDATE fencepost_version_guards SET version_num = '9999'")
    before = inspect(engine).get_table_names()
    for upgrade in (migrations.upgrade, migrations.upgrade_sql):
        with pytest.raises(ConfigMismatch, match="9999"):
            upgrade(engine, *SCHEMAS)
    assert inspect(engine).get_table_names() == before


def test_additive_revisions_of_a_later_release_are_accepted(engine, database_url, tmp_path):
    guards.create_tables(engine)
    assert claim(engine, "before")
    later = later_release(guards.SCHEMA, tmp_path, "fencepost_done", additive=[True, True])
    migrations.upgrade(engine, later)
    guards.create_tables(engine)
    assert migrations.upgrade_sql(engine, guards.SCHEMA) == ""
    assert is_current(engine, [guards.SCHEMA, later])
    assert (claim(engine, "before"), claim(engine, "after")) == (False, True)
    [finding] = [each for each in check_database(database_url) if "The guards tables" in each.text]
    assert (finding.level, later.revisions[-1] in finding.text) == ("ok", True)


@pytest.mark.parametrize("additive", [[False], [True, False], [False, True]], ids=str)
def test_control_one_revision_that_is_not_additive_is_rejected(engine, tmp_path, additive):
    guards.create_tables(engine)
    migrations.upgrade(engine, later_release(guards.SCHEMA, tmp_path, "fencepost_done", additive))
    with pytest.raises(ConfigMismatch, match="upgrade fencepost"):
        guards.create_tables(engine)


def test_each_release_judges_only_the_revisions_that_it_lacks(engine, tmp_path):
    steps = [True, False, True]
    first, second, third = (
        later_release(guards.SCHEMA, tmp_path / str(count), "fencepost_done", steps[:count])
        for count in (1, 2, 3)
    )
    for release in (first, second, third):
        migrations.upgrade(engine, release)
    assert is_current(engine, [second, third])
    with pytest.raises(ConfigMismatch):
        migrations.upgrade(engine, first)


def test_dropped_table_of_a_later_release_is_left_to_that_release(engine, tmp_path):
    later = later_release(guards.SCHEMA, tmp_path, "fencepost_done", additive=[True])
    migrations.upgrade(engine, later)
    guards.done.drop(engine)
    with pytest.raises(ConfigMismatch):
        migrations.upgrade(engine, guards.SCHEMA)
    migrations.upgrade(engine, later)
    assert is_current(engine, [guards.SCHEMA, later])


@pytest.mark.parametrize("start", ["empty", "this release", "dropped table"])
def test_sql_script_records_additive_revisions(engine, tmp_path, start):
    later = later_release(guards.SCHEMA, tmp_path, "fencepost_done", additive=[True, True])
    if start == "this release":
        migrations.upgrade(engine, guards.SCHEMA)
    elif start == "dropped table":
        migrations.upgrade(engine, later)
        guards.done.drop(engine)
    script = migrations.upgrade_sql(engine, later)
    run(engine.execution_options(isolation_level="AUTOCOMMIT"), *script.split(";")[:-1])
    assert is_current(engine, [guards.SCHEMA, later])


def test_unrelated_table_of_the_same_name_is_reported(engine):
    run(engine, "CREATE TABLE fencepost_gate (scope VARCHAR(10))")
    with pytest.raises(Refused, match=r"fencepost_gate\.fence"):
        guards.create_tables(engine)


def test_concurrent_threads_all_succeed(engine):
    barrier = threading.Barrier(4)

    def start(_):
        barrier.wait(60)
        migrations.upgrade(engine, *SCHEMAS)
        return is_current(engine)

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(start, range(4)))


async def test_concurrent_tasks_all_succeed(engine, database_url):
    async_engine = create_async_engine(async_url(database_url))
    try:
        await asyncio.gather(*(migrations.upgrade_async(async_engine, *SCHEMAS) for _ in range(4)))
    finally:
        await async_engine.dispose()
    assert is_current(engine)


def test_only_a_pending_upgrade_waits_for_the_lock(engine, monkeypatch):
    monkeypatch.setattr(runner, "LOCK_TIMEOUT", 0)
    if engine.name == "sqlite":
        event.listen(engine, "connect", lambda driver, _: driver.execute("PRAGMA busy_timeout = 0"))
    guards.create_tables(engine)
    with engine.connect() as connection, runner._locked_transaction(connection):
        guards.create_tables(engine)
        with pytest.raises(Unavailable):
            migrations.upgrade(engine, *SCHEMAS)
    migrations.upgrade(engine, *SCHEMAS)
    assert is_current(engine)


KILLED_UPGRADE = """
import os, signal, sys
from sqlalchemy import create_engine, event
from fencepost.sql import guards

engine = create_engine(sys.argv[1])

@event.listens_for(engine, "before_cursor_execute")
def die(connection, cursor, statement, *_):
    if "CREATE INDEX" in statement:
        os.kill(os.getpid(), signal.SIGKILL)

guards.create_tables(engine)
"""


def test_killed_upgrade_is_completed_by_the_next(engine, database_url):
    child = preloaded.SQL.run([sys.executable, "-c", KILLED_UPGRADE, database_url])
    assert child.returncode == -signal.SIGKILL
    # Only MySQL commits DDL before the transaction ends.
    assert inspect(engine).has_table("fencepost_done") == (engine.name == "mysql")
    guards.create_tables(engine)
    assert is_current(engine, [guards.SCHEMA])
    assert inspect(engine).has_index("fencepost_done", "ix_fencepost_done_at")


def test_sql_script_changes_nothing_until_it_is_run(engine):
    guards.gates.create(engine)
    script = migrations.upgrade_sql(engine, *SCHEMAS)
    assert inspect(engine).get_table_names() == ["fencepost_gate"]
    run(engine.execution_options(isolation_level="AUTOCOMMIT"), *script.split(";")[:-1])
    assert is_current(engine)
    assert migrations.upgrade_sql(engine, *SCHEMAS) == ""


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
def test_each_translated_schema_has_its_own_version(engine, tmp_path):
    later = later_release(guards.SCHEMA, tmp_path, "fencepost_done", additive=[True])
    for name in ("north", "south"):
        run(engine, f"CREATE SCHEMA {name}")
        tenant = engine.execution_options(schema_translate_map={None: name})
        migrations.upgrade(tenant, *SCHEMAS)
        migrations.upgrade(tenant, later)
        assert is_current(tenant)
        assert claim(tenant, "paid")
    assert inspect(engine).get_table_names() == []


@pytest.mark.parametrize("database_url", ["postgres", "mariadb"], indirect=True)
def test_user_without_ddl_rights_can_use_complete_tables(engine, caplog):
    guards.metadata.create_all(engine)
    user = f"u{secrets.token_hex(4)}"
    tables = "*" if engine.name == "mysql" else "ALL TABLES IN SCHEMA public"
    run(engine, f"CREATE USER {user}", f"GRANT SELECT, INSERT ON {tables} TO {user}")
    if engine.name == "postgresql":
        run(engine, "REVOKE CREATE ON SCHEMA public FROM PUBLIC")
    restricted = create_engine(engine.url.set(username=user))
    try:
        guards.create_tables(restricted)
        assert "fencepost db upgrade" in caplog.text
        assert claim(restricted, "paid")
        with pytest.raises(DBAPIError):
            migrations.upgrade(restricted, gate.SCHEMA)
    finally:
        restricted.dispose()
