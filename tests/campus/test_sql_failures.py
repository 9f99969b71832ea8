"""Every operation is all or nothing when SQL fails at any one of its statements."""

import sqlite3
from dataclasses import replace
from itertools import count

import pytest
from sqlalchemy import event, select

from campus.running import campus, open_app
from campus.test_seats import RULE, SPRING, make
from fencepost.campus.domain import tables
from fencepost.jobs import outbox

NEW = {"title": "Go", "place": "Roof", "starts_at": "2150-01-01T10:00Z", "capacity": 5}
OPERATIONS = {
    "create": ("POST", "/api/activities", NEW),
    "edit": ("PUT", "{}", NEW),
    "delete": ("DELETE", "{}", None),
    "hold": ("PUT", "{}/seats/bob", None),
    "confirm": ("PUT", "{}/seats/ada/confirmation", None),
    "cancel": ("DELETE", "{}/seats/ada", None),
    "remind": ("PUT", "{}/reminders/bob", RULE),
    "forget": ("DELETE", "{}/reminders/ada", None),
}


def sqlite_error(kind):
    if kind == "constraint":
        return sqlite3.IntegrityError("constraint failed")
    if kind == "disconnect":  # SQLAlchemy recognises this text and discards the connection.
        return sqlite3.ProgrammingError("Cannot operate on a closed database.")
    error = sqlite3.OperationalError("database is locked" if kind == "busy" else "disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_BUSY if kind == "busy" else sqlite3.SQLITE_IOERR
    return error


class Outage:
    """Fails every statement from number ``first`` on. A "lost reply" fails after a COMMIT ran."""

    def __init__(self, engine, kind, first):
        self.engine, self.kind, self.remaining, self.happened = engine, kind, first, False

    def execute(self, cursor, statement, *_):
        if statement == "ROLLBACK" or (self.kind == "lost reply" and statement != "COMMIT"):
            return
        self.remaining -= 1
        if self.remaining < 0:
            self.happened = True
            if self.kind == "lost reply":
                cursor.execute(statement)
            raise sqlite_error(self.kind)

    def __enter__(self):
        event.listen(self.engine, "do_execute", self.execute)
        return self

    def __exit__(self, *_):
        event.remove(self.engine, "do_execute", self.execute)


async def prepare(api):
    """Create an activity with a hold, a reminder, and an unflushed like and unlike."""
    url = f"/api/activities/{await make(api, starts_at=SPRING.isoformat())}"
    await api.put(f"{url}/seats/ada")
    await api.put(f"{url}/reminders/ada", json=RULE)
    await api.put(f"{url}/likes/ada?durability=committed")
    await api.delete(f"{url}/likes/ada")
    await api.put(f"{url}/likes/bob")
    return url


async def snapshot(api):
    """Return what users see and what SQL holds, after checking that the two agree."""
    board = (await api.get("/api/activities?user=bob&limit=100")).json()["items"]
    with campus(api).engine.connect() as connection:
        titles = {row.id: row.title for row in connection.execute(select(tables.activities))}
        others = (tables.seats, tables.reminders, outbox.outbox)
        stored = [connection.execute(select(table)).all() for table in others]
    assert {item["id"]: item["title"] for item in board} == titles
    return board, stored


@pytest.mark.parametrize(
    "kind",
    ["busy", "constraint", "lost reply", "disconnect"],
)
async def test_failed_operation_changes_nothing_or_reports_unknown_outcome(settings, kind):
    quiet = replace(settings, flusher=False, desk=False, samples=False, budget=30)
    async with open_app(quiet) as api:
        for name, (method, path, body) in OPERATIONS.items():
            url = await prepare(api)
            for step in count():
                before = await snapshot(api)
                with Outage(campus(api).engine, kind, step) as outage:
                    response = await api.request(method, path.format(url), json=body)
                after = await snapshot(api)
                if response.is_success:
                    assert after != before, (name, step)
                else:
                    assert outage.happened, response.text
                    assert response.status_code == 503, (name, step, response.text)
                    if response.json()["type"] != "/problems/outcome-unknown":
                        assert response.json()["type"] == "/problems/database-unavailable"
                        assert after == before, (name, step)
                if not outage.happened:
                    assert step > 0, name
                    break
                if after != before:
                    url = await prepare(api)
        assert await campus(api).likes.drain(60) == 0
        assert (await campus(api).likes.audit()).differences == ()
        with campus(api).engine.connect() as connection:
            assert set(connection.scalars(select(tables.activities_likes.c.user_id))) == {"bob"}
