"""A transaction that a cursor begins with SQL text counts like ``atomic()``."""

import contextlib

import pytest
from django.db import IntegrityError, connection, transaction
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
