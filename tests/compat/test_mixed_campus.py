"""Campus of the last release and of this source share a server and a database."""

import httpx
import pytest

from campus.running import Serve, campus, open_app
from campus.test_pages import as_browser, sign_in, submit
from campus.test_seats import make
from fencepost.campus.settings import Settings
from support.releases import PREVIOUS_RELEASE, release_env


@pytest.fixture
async def releases(tmp_path, server_url, namespace):
    """Clients of the last release and of this source."""
    database = f"sqlite:///{tmp_path}/campus.db"
    options = ("--url", server_url, "--namespace", namespace, "--database", database)
    env = {"PYTHONPATH": release_env(PREVIOUS_RELEASE)["PYTHONPATH"]}
    process = Serve("--data", str(tmp_path / "old"), "--no-samples", *options, env=env)
    settings = Settings(
        data=tmp_path / "new",
        url=server_url,
        namespace=namespace,
        database=database,
        samples=False,
        budget=20.0,
    )
    try:
        async with (
            httpx.AsyncClient(base_url=process.url, timeout=30) as old,
            open_app(settings) as new,
        ):
            yield old, new
    finally:
        process.kill()


async def test_both_releases_show_and_dismiss_a_cancellation_without_a_title(releases):
    old, new = releases

    async def titles(api):
        notices = (await api.get("/api/users/ada/cancellations")).json()["items"]
        return {notice["activity"]: notice["title"] for notice in notices}

    items = [await make(old, title="Insult") for _ in releases]
    with campus(new).engine.begin() as connection:  # The API is not this organiser.
        connection.exec_driver_sql("UPDATE activities SET organiser = 'tom'")
    for item, api in zip(items, releases, strict=True):
        (await old.put(f"/api/activities/{item}/seats/ada")).raise_for_status()
        (await api.delete(f"/api/activities/{item}")).raise_for_status()
    for api in releases:
        assert await titles(api) == dict.fromkeys(items, "")
        await sign_in(as_browser(api))
        for path in ("/", "/seats"):
            page = (await api.get(path)).text
            assert page.count("your seat is cancelled") == 2
            assert "Insult" not in page
    await submit(old, f"/activities/{items[1]}/dismiss")
    assert await titles(new) == {items[0]: ""}
    await submit(new, f"/activities/{items[0]}/dismiss")
    assert await titles(old) == {}


async def test_both_releases_read_the_notices_and_blocks_of_this_source(releases):
    old, new = releases
    item = await make(old, place="Insult")
    url, rule = f"/api/activities/{item}", {"zone": "UTC", "days": 0, "at": "00:00"}
    (await old.put(f"{url}/seats/ada")).raise_for_status()
    (await old.put(f"{url}/reminders/bob", json=rule)).raise_for_status()
    campus(new).authors.set_blocked("ada", True)  # This stores an empty name.
    for api in releases:
        await sign_in(as_browser(api))
    for editor, place in ((new, "Hall"), (old, "Roof")):
        (await editor.patch(url, json={"place": place})).raise_for_status()
        for api in releases:
            for path in ("/", "/seats"):
                page = (await api.get(path)).text
                assert (page.count("warning changed"), "Insult" in page) == (1, False)
            assert ">ada</bdi>" in (await api.get(f"/activities/{item}/seat")).text
    (await new.delete(url)).raise_for_status()
    for api in releases:
        assert len((await api.get("/api/users/bob/cancellations")).json()["items"]) == 1


async def test_title_in_a_notice_without_an_author_is_shown_unless_somebody_is_blocked(releases):
    old, new = releases
    for api, title in ((old, "By anyone"), (new, "By nobody")):
        url = f"/api/activities/{await make(api, title=title)}"
        (await api.put(f"{url}/seats/ada")).raise_for_status()
        (await api.delete(url)).raise_for_status()
    for api in releases:
        await sign_in(as_browser(api))
    for blocked in (False, True, False):
        campus(new).authors.set_blocked("tom", blocked)
        await campus(new).reservations.bookings.members_changed()
        assert (
            "By anyone" in (await old.get("/")).text
        )  # This caches the notices with their titles.
        page = (await new.get("/")).text
        assert page.count("your seat is cancelled") == 2
        assert ("By anyone" in page, "By nobody" in page) == (not blocked, True)
