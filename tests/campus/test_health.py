"""``/healthz`` reports likes that wait for the database, and an outdated number of shards."""

from dataclasses import replace

import pytest

from campus.running import campus, eventually, in_sql, open_app
from fencepost.resharding import reshard_async
from support.worlds.rejections import flush_until_it_fails


@pytest.fixture(autouse=True)
def patient_probes(monkeypatch):
    monkeypatch.setattr("fencepost.campus.health.PROBE_TIMEOUT", 60)


async def test_operators_see_why_likes_wait(settings):
    operator = {"Authorization": "Bearer long-enough"}
    async with open_app(replace(settings, token="long-enough")) as api:

        async def shows(status, text):
            response = await api.get("/healthz", headers=operator)
            return response.status_code == status and text in response.text

        with campus(api).engine.begin() as connection:
            connection.exec_driver_sql(
                "CREATE TRIGGER frozen BEFORE UPDATE ON fencepost_fence"
                " BEGIN SELECT RAISE(ABORT, 'frozen for maintenance'); END"
            )
        (await api.put("/api/activities/1/likes/ada", headers=operator)).raise_for_status()
        await eventually(lambda: shows(503, "frozen for maintenance"))
        anonymous = (await api.get("/healthz")).text
        assert ("likes wait" in anonymous, "frozen" in anonymous) == (True, False)
        with campus(api).engine.begin() as connection:
            connection.exec_driver_sql("DROP TRIGGER frozen")
        await eventually(lambda: shows(200, '"status":"ok"'))
    assert in_sql(settings.data) == {1: (1, 1)}


@pytest.mark.parametrize(
    "event", ["INSERT ON activities_likes", "UPDATE OF fence ON fencepost_fence"]
)
async def test_waiting_likes_stay_readable_after_the_cache_is_emptied(settings, event):
    async with open_app(replace(settings, flusher=False)) as api:
        service = campus(api)
        for item in (1, 2):
            await service.likes.like(item, "old", durability="committed")
        await service.likes.unlike(1, "old")
        for user in ("ada", "bob"):
            await service.likes.like(1, user)
        with service.engine.begin() as connection:
            connection.exec_driver_sql(
                f"CREATE TRIGGER broken BEFORE {event} BEGIN SELECT RAISE(ABORT, 'broken'); END"
            )
        assert await flush_until_it_fails(service.likes) == 1
        await service.likes.invalidate_all()  # Every start of campus does this.

        for user, liked in (("ada", {1}), ("old", {2})):
            items = (await api.get(f"/api/activities?limit=100&user={user}")).json()["items"]
            assert {each["id"] for each in items if each["liked"]} == liked
            assert {each["id"]: each["like_count"] for each in items if each["like_count"]} == {
                1: 2,
                2: 1,
            }
        assert (await api.get("/api/activities/1")).json()["like_count"] == 2
        assert (await api.get("/api/activities/999")).status_code == 404


async def test_process_with_the_old_number_of_shards_is_unhealthy(api):
    assert (await api.get("/healthz")).is_success
    await reshard_async(campus(api).likes, 3)
    assert "restart this process" in (await api.get("/healthz")).json()["detail"]
