"""Campus recovers from SQL when Redis loses its data, and when SQL is restored from a backup."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock

import pytest
from sqlalchemy import delete, update

from campus.running import campus, eventually, in_sql, open_app
from campus.test_seats import RULE, SPRING, make, reminders_of, rows
from fencepost.campus.domain.catalogue import Catalogue
from fencepost.campus.domain.tables import activities, notices, seats
from fencepost.jobs import outbox

OVERDUE = {"zone": "UTC", "days": 30, "at": "00:00"}


def execute(api, statement):
    with campus(api).engine.begin() as connection:
        connection.execute(statement)


async def test_sweep_does_only_the_overdue_work_of_lost_jobs(each_database):
    async with open_app(replace(each_database, desk=False)) as api:
        campus(api).reservations.sweep()  # The loss happens after start-up.
        url = f"/api/activities/{await make(api, capacity=3)}"
        for path in ("expired", "held", "taken", "taken/confirmation"):
            (await api.put(f"{url}/seats/{path}")).raise_for_status()
        await api.put(f"{url}/reminders/ada", json=OVERDUE)
        later = await make(api, starts_at=SPRING.isoformat())
        await api.put(f"/api/activities/{later}/reminders/bob", json=RULE)
        ended = datetime.now(UTC) - timedelta(minutes=1)
        execute(api, update(seats).where(seats.c.user_id == "expired").values(until=ended))
        # Negative control: no job runs, so nothing happens without the sweep.
        assert (len(rows(api, seats)), rows(api, notices)) == (3, [])
        for _ in range(2):
            campus(api).reservations.sweep()
            assert {row.user_id for row in rows(api, seats)} == {"held", "taken"}
            assert [row.user_id for row in rows(api, notices)] == ["ada"]


async def test_startup_rebuilds_reminders_and_releases_holds(settings):
    async with open_app(replace(settings, desk=False, hold=0.01)) as api:
        url = f"/api/activities/{await make(api, starts_at=SPRING.isoformat())}"
        await api.put(f"{url}/seats/ada")
        due = (await api.put(f"{url}/reminders/ada", json=RULE)).json()["due"]
        execute(api, delete(outbox.outbox))
        execute(api, update(activities).values(remind_at=None))  # As after an upgrade.
    async with open_app(settings) as api:

        async def recovered():
            scheduled = await reminders_of(api)
            return scheduled == [datetime.fromisoformat(due).timestamp()] and not rows(api, seats)

        await eventually(recovered)


@pytest.mark.parametrize("clears", [True, False], ids=["restart", "control-without-clear"])
async def test_restart_after_sql_restore_shows_only_restored_data(settings, monkeypatch, clears):
    async def visible(api):
        paths = ("activities?user=bob", "activities/1", "activities/13", "users/bob/likes")
        return [(await api.get(f"/api/{path}")).json() for path in paths]

    with closing(sqlite3.connect(":memory:")) as backup:
        async with open_app(settings) as api:
            await api.put("/api/activities/1/likes/ada?durability=committed")
            backed_up = await visible(api)
            with closing(sqlite3.connect(settings.sqlite_path)) as database:
                database.backup(backup)
            await api.patch("/api/activities/1", json={"title": "Edited later"})
            await api.delete("/api/activities/2")
            for item in (1, await make(api)):
                await api.put(f"/api/activities/{item}/likes/bob?durability=committed")
            assert await visible(api) != backed_up
        with closing(sqlite3.connect(settings.sqlite_path)) as database:
            backup.backup(database)
    if not clears:
        monkeypatch.setattr(Catalogue, "clear", AsyncMock())
    async with open_app(settings) as api:
        if not clears:
            assert (await api.get("/api/activities/1")).json()["title"] == "Edited later"
            return
        assert await visible(api) == backed_up
        assert await make(api) == 13  # The restore makes this id available again.
        assert (await api.put("/api/activities/13/likes/ada")).json()["like_count"] == 1


async def test_restart_discards_likes_after_a_restore_that_left_no_evidence(settings):
    async with open_app(replace(settings, desk=False)) as api:
        with (
            closing(sqlite3.connect(":memory:")) as backup,
            closing(sqlite3.connect(settings.sqlite_path)) as database,
        ):
            database.backup(backup)
            created = f"/api/activities/{await make(api)}"
            assert (await api.get(created)).status_code == 200
            await api.put("/api/activities/1/likes/ada?durability=committed")
            backup.backup(database)
        # This flush advances the fencing token past the one that the restore removed.
        await api.put("/api/activities/1/likes/bob?durability=committed")
    async with open_app(settings) as api:
        assert (await api.put(f"{created}/likes/ada")).status_code == 404
        first = (await api.get("/api/activities/1?user=ada")).json()
        assert (first["liked"], first["like_count"]) == (False, 1)


async def test_process_without_a_flusher_starts_none_and_keeps_its_lease(settings):
    async with open_app(replace(settings, flusher=False, desk=False)) as api:
        await api.put("/api/activities/1/likes/ada")
        assert not campus(api).likes.options.pause_when_idle
    assert in_sql(settings.data) == {}


async def test_relay_keeps_no_delivered_rows(settings):
    async with open_app(replace(settings, desk=False)) as api:
        reservations = campus(api).reservations
        await reservations.hold(1, "ada")
        assert await reservations.relay.once() == 1
        with campus(api).engine.connect() as connection:
            assert connection.execute(outbox.outbox.select()).all() == []
