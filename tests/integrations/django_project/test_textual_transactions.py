"""A transaction that a cursor begins with SQL text counts like ``atomic()``."""

import contextlib

import pytest
from django.db import IntegrityError, close_old_connections, connection, transaction
from pymysql.constants import CLIENT

from fencepost._transactions import django as atomic
from fencepost.integrations.django import get_client
from integrations.django_project.transaction_site import elsewhere, titles, write

pytestmark = pytest.mark.usefixtures("database")


def cached_after(end, begin="BEGIN"):
    notes = get_client().cache("notes")
    with connection.cursor() as cursor:
        cursor.execute(begin) if isinstance(begin, str) else begin()
        write("new")
        notes.get("own", titles)
        notes.invalidate("visited")
        elsewhere(lambda: notes.get("visited", lambda: "old"))
        connection.commit() if end == "commit()" else cursor.execute(end)
    assert not atomic.in_transaction(connection)
    return [key for key in ("own", "visited") if notes.peek(key)]


@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK", "commit()"])
def test_nothing_uncommitted_or_old_stays_cached(end):
    assert cached_after(end) == []


@pytest.mark.parametrize(
    ("missing", "cached"),
    [
        (["boundary_of"], []),
        (["has_transaction"], []),  # This is the case of mysqlclient.
        (["boundary_of", "has_transaction"], ["own", "visited"]),
    ],
    ids=["driver", "text", "control"],
)
def test_text_or_driver_suffices(monkeypatch, missing, cached):
    for name in missing:
        monkeypatch.setattr(atomic, name, lambda _: None)
    assert cached_after("ROLLBACK") == cached


def send_through_driver(sql):
    with contextlib.closing(connection.connection.cursor()) as cursor:
        cursor.execute(sql)


@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK", "commit()"])
def test_transaction_that_the_driver_begins_is_seen(end):
    assert cached_after(end, lambda: send_through_driver("BEGIN")) == []


@pytest.mark.parametrize("reads_first", [False, True])
def test_write_of_the_driver_is_not_cached(reads_first):
    notes = get_client().cache("notes")
    write("old")
    send_through_driver("BEGIN")
    send_through_driver("UPDATE forum_post SET title = 'new'")
    if reads_first:
        titles()
    assert notes.get("own", titles) == ["new"]
    connection.connection.rollback()
    assert notes.get("own", titles) == ["old"]
    assert notes.get("own", pytest.fail) == ["old"]


@pytest.mark.parametrize("database_url", ["postgres", "mariadb"], indirect=True)
@pytest.mark.parametrize(
    "script",
    [
        "BEGIN; UPDATE forum_post SET title = 'new'",
        "SELECT '#'; BEGIN; UPDATE forum_post SET title = 'new'",
        "SELECT 1; BEGIN; UPDATE forum_post SET title = 'new'",
        "BEGIN; COMMIT; BEGIN; UPDATE forum_post SET title = 'new' WHERE title <> '#'",
    ],
)
@pytest.mark.parametrize("keeps_cursor", [False, True])
def test_write_in_the_text_that_begins_is_not_cached(
    database_url, connect_database, script, keeps_cursor
):
    if connection.vendor == "mysql":
        connect_database(database_url, client_flag=CLIENT.MULTI_STATEMENTS | CLIENT.FOUND_ROWS)
    notes = get_client().cache("notes")
    write("old")
    with connection.cursor() as cursor:
        cursor.execute(script)
        # With unread results, PyMySQL has no current flag, so only the text can show a transaction.
        if not keeps_cursor or ("SELECT '#'" in script and connection.vendor == "mysql"):
            cursor.close()
        assert notes.get("own", titles) == ["new"]
    connection.rollback()
    assert notes.get("own", titles) == ["old"]
    assert notes.get("own", pytest.fail) == ["old"]


def test_autocommit_is_no_transaction():
    notes = get_client().cache("notes")
    write("new")
    with pytest.raises(IntegrityError):
        write(None)
    with transaction.atomic():
        write("newer")
    assert not atomic.in_transaction(connection)
    assert notes.get("own", titles) == notes.peek("own").value


def fail_and_roll_back(cursor):
    with pytest.raises(IntegrityError):
        cursor.execute("INSERT OR ROLLBACK INTO required VALUES (NULL)")


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
@pytest.mark.parametrize("start", ["BEGIN", "SAVEPOINT first"])
@pytest.mark.parametrize(
    ("end", "commits"),
    [
        (lambda _: connection.connection.commit(), True),
        (lambda cursor: cursor.executescript("SELECT 1;"), True),
        (lambda cursor: cursor.execute("ROLLBACK"), False),
        (fail_and_roll_back, False),
    ],
)
def test_cache_works_after_any_end(start, end, commits):
    notes = get_client().cache("notes")
    with connection.cursor() as cursor:
        cursor.execute("CREATE TEMP TABLE IF NOT EXISTS required (n NOT NULL)")
        cursor.execute(start)
        write("new")
        notes.get("own", titles)
        notes.invalidate("login", "visited")
        notes.set("login", 1)
        elsewhere(lambda: notes.get("visited", lambda: "old"))
        end(cursor)
    notes.get("later", titles)
    cached = [key for key in ("own", "visited", "later", "login") if notes.peek(key)]
    assert cached == ["later", "login"][: 1 + commits]


def test_invalidation_before_the_first_statement_of_a_drivers_transaction_is_repeated():
    notes = get_client().cache("notes")
    write("old")
    assert atomic.of_thread() == []
    send_through_driver("BEGIN")
    notes.invalidate("visited")
    write("new")
    elsewhere(lambda: notes.get("visited", lambda: "old"))
    connection.commit()
    assert notes.peek("visited") is None


def test_request_ends_a_transaction_that_the_driver_has_committed(monkeypatch):
    titles()
    monkeypatch.setattr(connection, "close_at", None)  # As with CONN_MAX_AGE=None.
    lock, driver = get_client().lock("report"), connection.connection
    send_through_driver("BEGIN")
    with lock:
        write("new")
    driver.commit()
    assert elsewhere(lock.locked_by)
    close_old_connections()
    assert (elsewhere(lock.locked_by), connection.connection) == (None, driver)


def test_warning_explains_why_a_drivers_transaction_is_not_cached(caplog):
    notes = get_client().cache("notes")
    titles()
    send_through_driver("BEGIN")
    for _ in range(300):
        notes.get("own", titles)
    connection.rollback()
    assert "the driver began it" in caplog.text


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
@pytest.mark.parametrize("has_flag", [True, False])
def test_script_that_commits_leaves_no_transaction(monkeypatch, has_flag):
    if not has_flag:
        monkeypatch.setattr(atomic, "has_transaction", lambda _: None)
    with connection.cursor() as cursor:
        cursor.execute("BEGIN; UPDATE forum_post SET title = '#f00'; COMMIT;")
    assert atomic.install(connection).current is None


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
@pytest.mark.parametrize(("end", "is_cached"), [("COMMIT", True), ("ROLLBACK", False)])
def test_last_statement_of_an_ambiguous_script_gives_the_outcome(end, is_cached):
    notes = get_client().cache("notes")
    with connection.cursor() as cursor:
        cursor.execute("BEGIN")
        write("new")
        notes.invalidate("own")
        notes.set("own", "new")
        cursor.execute(f"SELECT '#'; {end}")
    assert bool(notes.peek("own")) == is_cached
