"""Campus recovers from SQL when Redis loses its data, and when SQL is restored from a backup."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

from sqlalchemy import delete, update

from campus.running import campus, eventually, open_app
from campus.test_seats import RULE, SPRING, make, reminders_of, rows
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
