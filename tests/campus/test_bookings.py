"""Free seats on the board, the list of bookings, cancellation notices and shared links."""

from dataclasses import replace
from datetime import timedelta

import pytest

from campus.running import Forms, campus, open_app
from campus.test_ends import recorded
from campus.test_pages import as_browser, sign_in, submit
from campus.test_seats import TOMORROW, make
from fencepost.campus.domain import bookings
from fencepost.campus.pages.seats import NOTICES

CHANGED = 'class="notice warning changed"'


@pytest.fixture(autouse=True)
def no_timeouts(monkeypatch):
    """Keep expiry from hiding a missed invalidation, and a slow machine from hiding a result."""
    monkeypatch.setattr(bookings, "OPTIONAL_TIMEOUT", 60)
    monkeypatch.setattr(bookings, "COUNTS_TTL", 600)


async def test_board_shows_free_seats_and_works_without_them(api):
    seat = f"/api/activities/{await make(api)}/seats"
    assert "2 of 2 seats free" in (await api.get("/")).text
    for method, user, free in (("PUT", "a", 1), ("PUT", "b", 0), ("DELETE", "a", 1)):
        await api.request(method, f"{seat}/{user}")
        page = (await api.get("/")).text
        assert f"{free} of 2 seats free" in page
        assert ('Book a seat<span class="hidden"> for Chess<' in page) == bool(free)
    await api.delete(f"{seat}/b")
    with campus(api).engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE campus_seats RENAME TO hidden")
    assert "<span>2 seats</span>" in (await api.get("/")).text


async def test_board_shows_a_members_own_seat_without_reading_sql_again(api):
    seat = f"/api/activities/{await make(api)}/seats/ada"
    await sign_in(as_browser(api))
    for method, path, label in (
        ("PUT", seat, "Confirm your seat"),
        ("PUT", f"{seat}/confirmation", "Your seat"),
        ("DELETE", seat, "Book a seat"),
    ):
        await api.request(method, path)
        await api.get("/")
        with recorded(campus(api).engine) as statements:
            assert f'>{label}<span class="hidden"> for Chess<' in (await api.get("/")).text
        assert not [query for query, _ in statements if "FROM campus_" in query]


async def test_seat_holders_are_told_of_a_deletion_until_they_dismiss_it(each_database):
    async with open_app(each_database) as api:
        item = await make(api, title="<i>Go")
        for path in ("ada", "ada/confirmation", "bob"):
            await api.put(f"/api/activities/{item}/seats/{path}")
        assert "is cancelled" not in (await sign_in(as_browser(api))).text
        await api.delete(f"/api/activities/{item}")
        for path in ("/", "/seats"):
            assert "&lt;i&gt;Go</strong> on" in (await api.get(path)).text
        assert "is cancelled" not in (await submit(api, f"/activities/{item}/dismiss")).text
        for user, expected in (("ada", []), ("bob", [item]), ("eve", [])):
            notices = (await api.get(f"/api/users/{user}/cancellations")).json()["items"]
            assert [notice["activity"] for notice in notices] == expected


async def test_seat_holders_are_told_of_a_new_time_or_place(each_database):
    async with open_app(each_database) as api:
        item = await make(api)
        url = f"/api/activities/{item}"
        dismiss = f"/activities/{item}/dismiss"

        async def notices():
            return {(await api.get(path)).text.count(CHANGED) for path in ("/", "/seats")}

        await sign_in(as_browser(api))
        await api.put(f"{url}/seats/bob")
        await api.patch(url, json={"place": "Hall"})
        await api.put(f"{url}/seats/ada")
        await api.patch(url, json={"place": "Hall", "capacity": 5, "description": "Bring a clock"})
        assert await notices() == {0}

        end = TOMORROW + timedelta(hours=3)
        await api.patch(url, json={"place": "<i>Roof", "ends_at": end.isoformat()})
        assert await notices() == {1}
        page = (await api.get("/")).text
        assert "is now <bdi>&lt;i&gt;Roof</bdi>. The start has not changed." in page
        assert "moved" not in page
        await api.patch(url, json={"starts_at": "2199-01-01T12:00:00Z"})
        await api.post(dismiss, data=Forms(page).forms[dismiss])  # That page lacks the new time.
        assert await notices() == {1}
        both = (await api.get("/seats")).text
        assert ("Its place has been edited" in both, "Hall" in both) == (True, False)
        await submit(api, dismiss)
        assert await notices() == {0}

        for deleted in (f"{url}/seats/ada", url):
            await api.patch(url, json={"place": deleted})
            assert await notices() == {1}
            await api.delete(deleted)
            await api.put(f"{url}/seats/ada")
            assert await notices() == {0}


async def test_notice_for_a_reminder_ends_with_that_reminder(each_database):
    async with open_app(each_database) as api:
        url, rule = f"/api/activities/{await make(api)}", {"zone": "UTC", "days": 0, "at": "00:00"}
        await sign_in(as_browser(api))
        for method, path, body, count in (
            ("PUT", "/reminders/ada", rule, 0),
            ("PATCH", "", {"place": "Hall"}, 1),
            ("PUT", "/reminders/ada", rule, 1),
            ("DELETE", "/reminders/ada", None, 0),
            ("PUT", "/reminders/ada", rule, 0),
        ):
            (await api.request(method, url + path, json=body)).raise_for_status()
            for page in ("/", "/seats"):
                assert (await api.get(page)).text.count(CHANGED) == count


async def test_seat_page_claims_only_the_seat_that_the_visitor_has(api):
    item = await make(api, capacity=1)
    await sign_in(as_browser(api))
    held = {"is held for you"}
    confirmed = {"The seat is yours", "You have a seat"}
    claims = held | confirmed | {"You have no seat", "none is free", "You will be reminded"}
    for method, path, expected in (
        ("PUT", "bob", {"You have no seat", "none is free"}),
        ("DELETE", "bob", {"You have no seat"}),
        ("PUT", "ada", held),
        ("PUT", "ada/confirmation", confirmed),
    ):
        await api.request(method, f"/api/activities/{item}/seats/{path}")
        pages = []
        for name in NOTICES:
            api.cookies.set(f"campus_notice_{name}", "1")  # As after a redirect.
            pages.append(await api.get(f"/activities/{item}/seat?notice={name}"))
        assert {claim for claim in claims for page in pages if claim in page.text} == expected


async def test_long_list_of_bookings_has_pages(api, monkeypatch):
    monkeypatch.setattr("fencepost.campus.pages.seats.HOLDERS_PER_PAGE", 1)
    item = await make(api)
    for user in ("bob", "cy"):
        await api.put(f"/api/activities/{item}/seats/{user}")
    await sign_in(as_browser(api))
    first = (await api.get(f"/activities/{item}/seat")).text
    (more,) = [link for link in Forms(first).links if "start=" in link]
    second = (await api.get(more)).text
    assert [(">bob<" in page, ">cy<" in page) for page in (first, second)] == [(1, 0), (0, 1)]


@pytest.mark.parametrize("token", [None, "long-enough"])
async def test_shared_links_in_two_tabs_lead_through_sign_in(settings, token):
    async with open_app(replace(settings, token=token)) as api:
        as_browser(api)
        paths = ("/activities/3/seat", "/seats")
        forms = {path: Forms((await api.get(path)).text).forms["/sign-in"] for path in paths}
        for path, form in forms.items():
            page = await api.post("/sign-in", data=form | {"name": "ada", "token": token})
            assert (page.status_code, page.url.path) == (200, path)
        assert (await api.post("/sign-in", data=form | {"name": "eve"})).status_code == 403
