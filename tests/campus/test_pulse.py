"""The poll finds each change of an open page, and needs no SQL while nothing changes."""

import json
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from html import unescape

import httpx
import pytest

from campus.running import campus, eventually
from campus.test_ends import recorded
from campus.test_pages import HTMX, as_browser, sign_in
from campus.test_seats import make
from fencepost.campus.domain import bookings, catalogue, seats
from fencepost.campus.web import render

PAGES = ("/", "/?q=chess", "/likes", "/activities/13", "/activities/13/seat", "/seats")
LISTS = {"/", "/?q=chess", "/likes", "/activities/13"}
SEAT = {"/activities/13/seat"}
URL = "/api/activities/13"
RULE = {"zone": "UTC", "days": 0, "at": "00:00"}


@pytest.fixture
def settings(settings, monkeypatch):
    """No entry expires, so only an invalidation can show a change."""
    monkeypatch.setattr(bookings, "OPTIONAL_TIMEOUT", 60)
    for name in ("COUNTS_TTL", "_MEMBER_TTL"):
        monkeypatch.setattr(bookings, name, 6000)
    for name in ("TTL", "BOARD_TTL"):
        monkeypatch.setattr(catalogue, name, 6000)
    return replace(settings, desk=False, flusher=False, hold=6000)


@pytest.fixture
async def api(api):
    """Ada's browser. She likes activity 13."""
    await make(api, starts_at=(datetime.now(UTC) + timedelta(days=2)).isoformat())
    await api.put(f"{URL}/likes/ada")
    await sign_in(as_browser(api))
    return api


def poll_of(page):
    """Return the parameters with which board.js polls for a page."""
    values, version = re.search(r"hx-vals='(.*?)'.*?data-version=\"(\w*)\"", page).groups()
    cards = re.findall(r'<li class="card"[^>]* data-version="(\w+)"', page)
    return json.loads(unescape(values)) | {
        "seen": re.findall(r'name="seen" value="([^"]+)"', page),
        "cards": ".".join(cards),
        "version": version,
        "complete": "" if 'class="more"' in page else "1",
    }


async def open_pages(api):
    return {path: poll_of((await api.get(path)).text) for path in PAGES}


async def outdated(api, polls):
    replies = {path: await api.get("/pulse", params=polls[path], headers=HTMX) for path in polls}
    return {path for path in polls if "hx-trigger" in replies[path].raise_for_status().headers}


async def test_poll_reports_exactly_the_pages_that_a_change_concerns(api):
    soon = (datetime.now(UTC) + timedelta(hours=1)).isoformat()
    new = {"title": "Go", "place": "Roof", "starts_at": soon, "capacity": 1}
    for method, url, body, expected in (
        ("PUT", f"{URL}/likes/bob", None, set()),
        ("PUT", f"{URL}/seats/bob", None, LISTS | SEAT),
        ("PUT", f"{URL}/seats/bob/confirmation", None, SEAT),
        ("DELETE", "/api/users/bob", None, LISTS | SEAT),
        ("PUT", f"{URL}/reminders/ada", RULE, SEAT | {"/seats"}),
        ("PUT", f"{URL}/seats/ada", None, set(PAGES)),
        ("PUT", f"{URL}/seats/ada/confirmation", None, set(PAGES)),
        ("PATCH", URL, {"description": "Bring a clock"}, LISTS | SEAT),
        ("POST", "/api/activities", new, {"/"}),
        ("PATCH", "/api/activities/1", {"starts_at": soon}, {"/"}),
        ("PATCH", URL, {"place": "Hall"}, set(PAGES)),
        ("DELETE", URL, None, set(PAGES)),
    ):
        polls = await open_pages(api)
        assert await outdated(api, polls) == set()
        (await api.request(method, url, json=body)).raise_for_status()
        assert await outdated(api, polls) == expected, (method, url)


async def update(api, path, page):
    """Return the page that live.js fetches for an open one. The next poll must accept it."""
    url = httpx.URL(path).copy_merge_params({"shown": cards_of(page)})
    current = (await api.get(url, headers=HTMX)).raise_for_status().text
    assert await outdated(api, {path: poll_of(current)}) == set()
    return current


def cards_of(page):
    return [int(item) for item in re.findall(r'<li class="card" id="activity-(\d+)"', page)]


@pytest.mark.parametrize("path", ["/", "/?q=chess"])
async def test_update_keeps_each_card_in_order_until_its_activity_is_deleted(api, path):
    def starts(minutes):
        return (datetime.now(UTC) + timedelta(minutes=minutes)).isoformat()

    for item in range(1, 14):
        await api.delete(f"/api/activities/{item}")
    items = [await make(api, starts_at=starts(minutes)) for minutes in range(60, 80)]
    page = (await api.get(path)).text
    earlier = await make(api, starts_at=starts(30))
    page = await update(api, path, page)
    assert cards_of(page) == [earlier, *items[:10]]
    assert cards_of((await api.get(path)).text) == [earlier, *items[:9]]  # A reload keeps nothing.

    past, later, ongoing, deleted = items[:4]
    await api.patch(f"/api/activities/{past}", json={"starts_at": starts(-9)})
    await api.patch(f"/api/activities/{later}", json={"starts_at": starts(999)})
    await api.patch(
        f"/api/activities/{ongoing}", json={"starts_at": starts(-5), "ends_at": starts(9999)}
    )
    await api.delete(f"/api/activities/{deleted}")
    for _ in range(2):
        page = await update(api, path, page)
        assert cards_of(page) == [ongoing, earlier, *items[4:12], later, past]
    await api.put(f"/api/activities/{later}/seats/bob")
    assert await outdated(api, {path: poll_of(page)}) == {path}


async def test_update_keeps_an_unliked_card_in_its_place(api):
    for item in (1, 2):
        await api.put(f"/api/activities/{item}/likes/ada")
    page = (await api.get("/likes")).text
    first, second, third = cards_of(page)
    for item in (second, first, third):
        await api.delete(f"/api/activities/{item}/likes/ada")
        page = await update(api, "/likes", page)
        assert cards_of(page) == [first, second, third]
    await api.delete(f"/api/activities/{second}")
    assert cards_of(await update(api, "/likes", page)) == [first, third]


async def test_poll_finds_another_holder_of_the_same_seat(api):
    await api.put(f"{URL}/seats/bob")
    polls = await open_pages(api)
    await api.delete(f"{URL}/seats/bob")
    await api.put(f"{URL}/seats/cy")
    assert await outdated(api, polls) == SEAT


async def test_poll_finds_that_an_activity_has_begun(api, monkeypatch):
    class Later(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + timedelta(days=3)

    await api.put(f"{URL}/seats/ada")
    polls = await open_pages(api)
    monkeypatch.setattr(render, "datetime", Later)
    assert await outdated(api, polls) == set(PAGES)


@pytest.mark.parametrize("follows_jobs", [True, False], ids=["real", "control"])
async def test_poll_finds_a_reminder_that_a_job_has_delivered(api, monkeypatch, follows_jobs):
    monkeypatch.setattr(bookings, "_SHORTEST_TTL", 0.05)
    if not follows_jobs:
        monkeypatch.setattr(bookings, "_ttl", lambda longest, _: longest)
    await api.patch(URL, json={"starts_at": "2199-05-01T16:00Z"})
    await api.put(f"{URL}/reminders/ada", json=RULE | {"days": 30})
    sooner = datetime.now(UTC) + timedelta(days=2)  # The reminder is then four weeks overdue.
    await api.patch(URL, json={"starts_at": sooner.isoformat()})
    polls = await open_pages(api)
    assert await outdated(api, polls) == set()
    await campus(api).reservations._write(seats.remind, 13)

    async def is_found():
        return await outdated(api, polls) == {"/seats"}

    if follows_jobs:
        await eventually(is_found)
    else:
        assert not await is_found()


@pytest.mark.parametrize("shown", [10, 0], ids=["shown", "beyond the list"])
async def test_delivered_reminder_costs_a_poll_no_query(api, monkeypatch, shown):
    monkeypatch.setattr(bookings, "_REMINDERS_SHOWN", shown)
    monkeypatch.setattr(bookings, "_SHORTEST_TTL", 0.001)
    await api.put(f"{URL}/reminders/ada", json=RULE | {"days": 30})
    await campus(api).reservations._write(seats.remind, 13)
    polls = await open_pages(api)
    with recorded(campus(api).engine) as statements:
        assert await outdated(api, polls) == set()
    assert [sql for sql, _ in statements if "campus_notices" in sql] == []


async def test_open_pages_share_one_read_of_a_new_booking(api):
    await api.put(f"{URL}/seats/ada")
    polls = await open_pages(api)
    await api.put(f"{URL}/seats/bob")
    with recorded(campus(api).engine) as first:
        await outdated(api, polls)
    with recorded(campus(api).engine) as later:
        assert await outdated(api, polls) == LISTS | SEAT
        for path in ("/", "/activities/13", "/seats"):
            (await api.get(path, headers=HTMX)).raise_for_status()
    assert [sql for sql, _ in first if "FROM campus_seats" in sql]
    assert [sql for sql, _ in later if "FROM campus_" in sql] == []


async def test_poll_leaves_a_page_alone_while_sql_fails(api):
    polls = await open_pages(api)
    await api.put(f"{URL}/seats/ada")
    with campus(api).engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE campus_seats RENAME TO hidden")
    assert await outdated(api, polls) == set()


async def test_poll_reports_an_ended_session_only_to_the_pages_of_a_member(api):
    polls = await open_pages(api)
    api.cookies.clear()
    for poll in polls.values():
        reply = await api.get("/pulse", params=poll, headers=HTMX)
        assert (reply.status_code, "no longer signed in" in reply.text) == (401, True)
    assert await outdated(api, {"/": poll_of((await api.get("/")).text)}) == set()


async def test_page_of_the_last_release_is_reloaded(api):
    reply = await api.get("/pulse?seen=13.1.1&shown=13.abc&known=", headers=HTMX)
    assert reply.headers["HX-Refresh"] == "true"
