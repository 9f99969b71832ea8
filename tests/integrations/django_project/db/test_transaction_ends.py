"""The record of a Django transaction ends when the database's does, and with the same outcome."""

import contextlib

import pytest
from django.db import Error, IntegrityError, connection, transaction
from pymysql.constants import CLIENT

from fencepost._transactions import State
from fencepost._transactions.django import of_connection
from integrations.django_project.like_site import on_every_database, on_sqlite
from integrations.django_project.transaction_site import on_postgres

pytestmark = pytest.mark.usefixtures("table")


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return [row[0] for row in cursor.fetchall()] if cursor.description else None


def rows():
    return execute("SELECT id FROM nodes")


def insert(number=1, parent="NULL"):
    execute(f"INSERT INTO nodes VALUES ({number}, {parent})")


@pytest.fixture
def table(database):
    deferred = "" if connection.vendor == "mysql" else "DEFERRABLE INITIALLY DEFERRED"
    execute(f"CREATE TABLE nodes (id INT PRIMARY KEY, parent INT REFERENCES nodes (id) {deferred})")
    yield
    connection.close()
    execute("DROP TABLE nodes")


@on_every_database
@pytest.mark.parametrize("commits", [False, True], ids=["rollback", "control"])
@pytest.mark.parametrize("begun_by", ["set_autocommit", "BEGIN"])
def test_leaving_autocommit_again_continues_the_transaction(cache, begun_by, commits):
    execute("BEGIN") if begun_by == "BEGIN" else transaction.set_autocommit(False)
    insert()
    record = of_connection(connection)
    with contextlib.suppress(Error):  # psycopg refuses it.
        transaction.set_autocommit(False)
    assert record.is_open
    assert cache.get_or_set("rows", rows) == [1]
    transaction.commit() if commits else transaction.rollback()
    transaction.set_autocommit(True)
    assert record.state is (State.COMMITTED if commits else State.ROLLED_BACK)
    assert cache.get_or_set("rows", rows) == rows() == ([1] if commits else [])


@on_every_database
@pytest.mark.parametrize("statement", ["COMMIT", "ROLLBACK", "SELECT 1"])
def test_text_ends_a_transaction_without_autocommit(statement):
    transaction.set_autocommit(False)
    insert(1)
    sent = []
    of_connection(connection).after_commit(lambda: sent.append(1))
    execute(statement)
    insert(2)
    of_connection(connection).after_commit(lambda: sent.append(2))
    transaction.commit() if statement == "ROLLBACK" else transaction.rollback()
    assert sent == rows() == {"COMMIT": [1], "ROLLBACK": [2], "SELECT 1": []}[statement]


@on_every_database
@pytest.mark.parametrize(
    "statement",
    [
        "DROP TABLE IF EXISTS notes",
        "/* Step 2. */ DROP TABLE IF EXISTS notes",
        "-- Step 2.\nDROP TABLE IF EXISTS notes",
        "CREATE TABLE IF NOT EXISTS others (temporary INT)",
        "CREATE TEMPORARY TABLE notes (id INT)",
        "CREATE /* A work table. */ TEMPORARY TABLE notes (id INT)",
    ],
)
def test_only_mysql_commits_at_ddl_without_autocommit(statement):
    transaction.set_autocommit(False)
    execute("INSERT INTO nodes VALUES (1, NULL) RETURNING id")  # PyMySQL's flag misses this write.
    sent = []
    of_connection(connection).after_commit(lambda: sent.append(1))
    execute(statement)
    transaction.rollback()
    commits = connection.vendor == "mysql" and "TEMPORARY TABLE" not in statement
    assert sent == rows() == ([1] if commits else [])


@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
@pytest.mark.parametrize("commit", ["COMMIT", "DROP TABLE IF EXISTS notes"])
def test_write_after_the_commit_of_a_script_stays_uncommitted(cache, monkeypatch, commit):
    connection.close()
    flags = CLIENT.FOUND_ROWS | CLIENT.MULTI_STATEMENTS
    monkeypatch.setitem(connection.settings_dict["OPTIONS"], "client_flag", flags)
    transaction.set_autocommit(False)
    execute(f"{commit}; INSERT INTO nodes VALUES (1, NULL);")
    assert cache.get_or_set("rows", rows) == [1]
    transaction.rollback()
    assert cache.get_or_set("rows", rows) == []


@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
@pytest.mark.parametrize("begun_by", ["set_autocommit", "BEGIN"])
@pytest.mark.parametrize(
    "block",
    [
        "BEGIN NOT ATOMIC UPDATE nodes SET parent = 1; END",
        "BEGIN\nNOT ATOMIC UPDATE nodes SET parent = 1; END",
        "IF 0 THEN UPDATE nodes SET parent = 1; COMMIT; END IF",
        "IF 0 THEN UPDATE nodes SET parent = 1; ROLLBACK; END IF",
        "IF 1 THEN BEGIN UPDATE nodes SET parent = 1; END; END IF",
        "WHILE 0 DO UPDATE nodes SET parent = 1; COMMIT; END WHILE",
    ],
)
def test_block_in_mariadb_does_not_end_the_transaction(begun_by, block):
    execute("BEGIN") if begun_by == "BEGIN" else transaction.set_autocommit(False)
    insert()
    record = of_connection(connection)
    execute(block)
    assert record.is_open
    transaction.rollback()
    assert (record.state, rows()) == (State.ROLLED_BACK, [])


@on_postgres
def test_refused_return_to_autocommit_continues_the_transaction(cache):
    transaction.set_autocommit(False)
    insert()
    with pytest.raises(Error):
        transaction.set_autocommit(True)
    assert cache.get_or_set("rows", rows) == [1]
    transaction.rollback()
    assert cache.get_or_set("rows", rows) == []


@on_sqlite
@pytest.mark.parametrize("retries", [False, True], ids=["rollback", "second commit"])
def test_failed_commit_leaves_the_transaction_open_in_sqlite(cache, retries):
    transaction.set_autocommit(False)
    insert(parent=2)
    record = of_connection(connection)
    with pytest.raises(IntegrityError):
        transaction.commit()
    assert cache.get_or_set("rows", rows) == [1]
    insert(2)
    transaction.commit() if retries else transaction.rollback()
    assert record.state is (State.COMMITTED if retries else State.ROLLED_BACK)
    assert cache.get_or_set("rows", rows) == ([1, 2] if retries else [])


@on_every_database
def test_failed_commit_ends_the_transaction_on_a_server():
    if connection.vendor == "sqlite":
        pytest.skip("SQLite leaves it open")
    transaction.set_autocommit(False)
    insert(parent=2 if connection.vendor == "postgresql" else "NULL")
    record = of_connection(connection)
    if connection.vendor == "mysql":  # It has no deferred constraints.
        with contextlib.suppress(Error):
            execute("KILL CONNECTION_ID()")
    with pytest.raises(Error):
        transaction.commit()
    assert record.state is State.ROLLED_BACK


@on_postgres
@pytest.mark.parametrize("is_atomic", [True, False], ids=["atomic", "manual"])
@pytest.mark.parametrize("fails", [True, False], ids=["failed", "control"])
def test_work_that_reports_a_failed_statement_runs_at_the_commit(is_atomic, fails):
    ran = []
    transaction.set_autocommit(is_atomic)
    with transaction.atomic() if is_atomic else contextlib.nullcontext():
        insert()
        with contextlib.suppress(IntegrityError):
            insert(1 if fails else 2)
        of_connection(connection).after_commit(lambda: ran.append(1))
    transaction.commit()
    assert (ran, bool(rows())) == ([1], not fails)


@on_every_database
@pytest.mark.parametrize("commits", [True, False], ids=["commits", "rolls back"])
def test_transaction_of_a_callback_does_not_change_the_outcome(cache, commits):
    def callback():
        with transaction.atomic():
            insert(2)
            transaction.set_rollback(not commits)

    def load():
        with transaction.atomic():
            insert()
            records.append(of_connection(connection))
            transaction.on_commit(callback)
        return "report"

    records = []
    cache.get_or_set("report", load)
    assert [each.state for each in records] == [State.COMMITTED]
    assert cache.get("report") == ("report" if commits else None)
