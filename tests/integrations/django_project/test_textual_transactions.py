"""A transaction that a cursor begins with SQL text counts like ``atomic()``."""

import pytest
from django.db import IntegrityError, connection

from fencepost._transactions import django as atomic
from fencepost.integrations.django import get_client
from integrations.django_project.transaction_site import elsewhere, titles, write

pytestmark = pytest.mark.usefixtures("database")


def cached_after(end):
    notes = get_client().cache("notes")
    with connection.cursor() as cursor:
        cursor.execute("BEGIN")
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


def test_control_that_overlooks_the_text(monkeypatch):
    monkeypatch.setattr(atomic, "boundary_of", lambda _: None)
    assert cached_after("ROLLBACK") == ["own", "visited"]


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
