"""Erasing a user: nothing that names them stays in SQL, in Redis or in the log."""

import asyncio
import threading
from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest
import redis
from sqlalchemy import event, inspect
from sqlalchemy.exc import SQLAlchemyError

from campus.running import campus, open_app
from campus.test_oidc import NEW, SERVICE, post, sign_in
from campus.test_seats import make, rows
from fencepost.campus.domain import bookings, seats, tables
from fencepost.errors import Unavailable, WaitTimeout
from fencepost.hotkeys import HotKeysOptions
from fencepost.jobs import outbox
from fencepost.likes import LikeOptions
from support.until import until

USER = "7c1f0e52"
OTHER = USER.upper()  # A search of jobs ignores case, but this is somebody else.
CLAIMS = {"sub": USER, "name": "Ada Quillfeather", "email": "aq17@example.org"}
ERASE = f"/api/users/{USER}"
AT_ONCE = {"zone": "UTC", "days": 7, "at": "10:00"}


@pytest.fixture
def settings(settings, provider, monkeypatch):
    """Without background work, likes stay pending and jobs stay where the test puts them."""
    monkeypatch.setattr(bookings, "OPTIONAL_TIMEOUT", 60)
    monkeypatch.setattr("fencepost.campus.connections.LikeOptions", partial(LikeOptions, shards=2))
    monkeypatch.setattr(
        "fencepost.campus.startup.HotKeysOptions", partial(HotKeysOptions, interval=0.1)
    )
    return replace(
        settings,
        oidc_issuer=provider.url,
        oidc_client_id=provider.client_id,
        oidc_client_secret=provider.client_secret,
        admins=("admin@example.org",),
        token="service-token",
        flusher=False,
        desk=False,
    )


def names_user(value):
    return any(word in repr(value) for word in CLAIMS.values())


def traces(api):
    """Return the SQL tables and the Redis keys that have the user's id, name or address."""
    service = campus(api)
    with service.engine.connect() as connection:
        found = {
            table
            for table in inspect(connection).get_table_names()
            if names_user([*map(tuple, connection.exec_driver_sql(f"SELECT * FROM {table}"))])
        }
    with closing(redis.from_url(service.settings.url)) as server:
        read = {
            b"string": server.get,
            b"hash": server.hgetall,
            b"set": server.smembers,
            b"list": lambda key: server.lrange(key, 0, -1),
            b"zset": lambda key: server.zrange(key, 0, -1),
            b"none": lambda key: None,
        }
        for key in server.scan_iter(f"*{service.settings.namespace}*", 10_000):
            if names_user((key, read[server.type(key)](key))):
                found.add(key.decode().partition(":")[2])
    return found


def lasting_traces(api):
    """Leave out the rates of hot keys, which fade by themselves."""
    return {place for place in traces(api) if not place.startswith("hotkeys")}


async def use_everything(api, provider):
    """Leave each kind of trace, and return the activity that the user shares with another."""
    api.headers.update(SERVICE)
    reservations = campus(api).reservations
    shared, deleted, dismissed, unsent = [await make(api) for _ in range(4)]
    await sign_in(api, provider, **CLAIMS)
    assert await post(api, "/activities", **NEW) == 303
    for item in (shared, deleted, dismissed):
        await api.put(f"/api/activities/{item}/seats/{USER}")
    for path in (f"likes/{USER}", f"reminders/{USER}", f"likes/{OTHER}", f"seats/{OTHER}"):
        await api.put(f"/api/activities/{shared}/{path}", json=AT_ONCE)
    await api.put(f"/api/activities/{unsent}/likes/{USER}?durability=committed")
    await reservations.relay.once()
    await api.put(f"/api/activities/{unsent}/seats/{USER}")
    await reservations._write(seats.remind, shared)
    await api.patch(f"/api/activities/{shared}", json={"place": "Annex"})
    for item in (deleted, dismissed):
        await api.delete(f"/api/activities/{item}")
    await post(api, f"/activities/{dismissed}/dismiss")
    assert USER in (await api.get("/seats")).text
    for path in ("/", "/api/activities"):
        await api.get(path)
    return shared


async def test_erasure_leaves_no_trace_and_spares_others(each_database, provider, caplog):
    caplog.set_level("INFO", "fencepost")
    async with open_app(replace(each_database, samples=False)) as api:
        shared = await use_everything(api, provider)
        before = traces(api)
        assert before >= {
            "activities",
            "activities_likes",
            "campus_cancellations",
            "campus_changes",
            "campus_notices",
            "campus_people",
            "campus_seats",
            "campus_user_reminders",
            "fencepost_outbox",
            f"cache:members:{USER}}}:m",
            f"cache:members:{USER}}}:v",
        }
        assert {"cache", "jobs", "likes"} <= {place.partition(":")[0] for place in before}
        assert (await api.delete(ERASE, headers={"Authorization": ""})).status_code == 401
        for _ in range(2):
            assert (await api.delete(ERASE)).status_code == 204
            assert lasting_traces(api) == set()
        await until(lambda: not traces(api))
        assert not names_user([r.getMessage() for r in caplog.records if "httpx" not in r.name])
        listed = (await api.get("/api/activities")).json()["items"]
        assert [(item["title"], item["like_count"]) for item in listed] == [
            ("Tea", 0),
            ("Chess", 0),
            ("Chess", 1),
        ]
        assert (await api.get(f"/api/activities/{shared}/seats")).json()["held"] == 1
        (job,) = await campus(api).reservations.queue.list_jobs("due", task="release")
        assert job.args[1] == OTHER


async def test_encoded_id_erases_only_that_user(api):
    api.headers.update(SERVICE)
    for user in ("ada", "ada%232"):
        await api.put(f"/api/activities/1/likes/{user}")
    assert (await api.delete("/api/users/ada%232")).status_code == 204
    for user, count in (("ada", 1), ("ada%232", 0)):
        assert len((await api.get(f"/api/users/{user}/likes")).json()["items"]) == count


async def test_edit_and_deletion_remove_a_name_from_the_notices_of_others(api):
    api.headers.update(SERVICE)
    item = f"/api/activities/{await make(api)}"
    await api.patch(item, json={"title": CLAIMS["name"], "place": CLAIMS["name"]})
    await api.put(f"{item}/seats/{OTHER}")
    await api.patch(item, json={"title": "Tea", "place": "Annex"})
    assert lasting_traces(api) == set()
    await api.delete(item)
    assert lasting_traces(api) == set()


async def test_repeat_completes_an_interrupted_erasure(api, provider, monkeypatch):
    async def fail(*_, **__):
        raise Unavailable("the server is down")

    await use_everything(api, provider)
    service = campus(api)
    for owner, step in (
        (service.likes, "forget_user"),
        (service.reservations.bookings, "user_erased"),
        (service.reservations.relay, "cancel"),
        (service.reservations.queue, "list_jobs"),
        (service.activities, "clear"),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(owner, step, fail)
            reply = await api.delete(ERASE)
        assert (reply.status_code, reply.json()["type"]) == (503, "/problems/outcome-unknown")
        assert lasting_traces(api), f"control: the steps from {step} on remove nothing"
    assert (await api.delete(ERASE)).status_code == 204
    assert lasting_traces(api) == set()


async def test_erasure_cancels_an_overdue_job_and_one_for_a_former_server(api):
    api.headers.update(SERVICE)
    reservations = campus(api).reservations
    await reservations.release.send(1, USER, "overdue")
    await api.put(f"/api/activities/{await make(api)}/seats/{USER}")
    with campus(api).engine.begin() as connection:
        connection.execute(outbox.outbox.update().values(destination="former"))
    assert (await api.delete(ERASE)).status_code == 204
    assert lasting_traces(api) == set()


@pytest.mark.parametrize("locks", [True, False], ids=["locked", "control"])
async def test_reminder_in_flight_leaves_no_notice(settings, postgres_url, monkeypatch, locks):
    if not locks:
        monkeypatch.setattr(seats, "_lock_activities", lambda *_: None)
    async with open_app(replace(settings, database=postgres_url, samples=False)) as api:
        api.headers.update(SERVICE)
        item = await make(api)
        await api.put(f"/api/activities/{item}/reminders/{USER}", json=AT_ONCE)
        engine = campus(api).engine
        paused = threading.Event()
        resume = threading.Event()

        @event.listens_for(engine, "before_cursor_execute")
        def pause_before_the_notice(_connection, _cursor, statement, *_):
            if statement.startswith("INSERT INTO campus_notices"):
                paused.set()
                resume.wait(60)

        def waits_for_a_lock():
            with engine.connect() as connection:
                query = (
                    "SELECT count(*) FROM pg_stat_activity"
                    " WHERE wait_event_type = 'Lock' AND datname = current_database()"
                )
                return connection.exec_driver_sql(query).scalar()

        reminder = asyncio.create_task(campus(api).reservations._write(seats.remind, item))
        try:
            await until(paused.is_set)
            erased = asyncio.create_task(api.delete(ERASE))
            await until(waits_for_a_lock if locks else erased.done)
        finally:
            resume.set()
        await asyncio.gather(reminder, erased)
        assert erased.result().status_code == 204
        assert len(rows(api, tables.notices)) == (0 if locks else 1)


async def test_logged_errors_do_not_name_the_user(api, provider, monkeypatch, caplog):
    async def time_out(key, *_, **__):
        raise WaitTimeout(f"timed out waiting for {key!r}\nDETAIL: the row has ({key})")

    await sign_in(api, provider, **CLAIMS)
    monkeypatch.setattr(campus(api).reservations.bookings._members, "get", time_out)
    await api.get("/")
    await api.get(f"/auth/callback?error=denied&error_description=No+user+{CLAIMS['email']}")
    assert "timed out waiting" in caplog.text
    assert "No user" in caplog.text
    assert not names_user(caplog.text)
    with campus(api).engine.connect() as connection, pytest.raises(SQLAlchemyError) as failure:
        connection.execute(tables.seats.insert().values(activity_id=1, user_id=USER))
    assert USER not in str(failure.value)
