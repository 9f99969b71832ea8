"""An activity's own page, driven through its links and forms without a browser."""

import re
from dataclasses import replace
from datetime import UTC, datetime
from html import unescape

import pytest
from sqlalchemy import update

from campus.running import Forms, campus, like_state, open_app
from campus.test_descriptions import listed
from campus.test_ends import recorded
from campus.test_pages import HTMX, as_browser, sign_in
from campus.test_seats import make
from fencepost.campus.domain.tables import seats
from fencepost.campus.web.fragments import linkify

PAGE = "/activities/12"


@pytest.fixture
def settings(settings):
    return replace(settings, desk=False, flusher=False)  # Only requests run SQL.


async def send(client, page, action, **fields):
    return await client.post(action, data=Forms(page.text).forms[action] | fields)


async def follow(client, page, path):
    (link,) = [link for link in Forms(page.text).links if link.startswith(path)]
    return await client.get(link)


async def test_page_names_the_activity_and_keeps_its_text_as_text(api):
    text = '"><b>&amp;'
    description = f"{text}\n{'long ' * 100}https://example.org/map"
    item = await make(api, title=text, place=text, description=description)
    page = await api.get(f"/activities/{item}?notice=changed")
    assert listed(page) == [item]
    assert "<b>" not in page.text
    assert '<details class="long"' not in page.text
    assert "https://example.org/map" in Forms(page.text).links
    assert unescape(re.search("<title>(.*)</title>", page.text)[1]) == f"{text} · campus"
    tags = dict(re.findall(r'property="og:(\w+)" content="([^"]*)"', page.text))
    assert unescape(tags["title"]) == text
    assert f", {text} · {text} long" in unescape(tags["description"])
    assert tags["url"] == f"http://localhost/activities/{item}"


@pytest.mark.parametrize(
    ("text", "links"),
    [
        ("See http://a.example/?b=1&c={0}#d.", ["http://a.example/?b=1&c={0}#d"]),
        (
            "(https://a.example/b_(c)), HTTP://b.example!",
            ["https://a.example/b_(c)", "HTTP://b.example"],
        ),
        ('<a href="https://a.example"onclick="b">', ["https://a.example"]),
        (
            "“https://a.example/é”\n见https://b.example。好",
            ["https://a.example/é", "https://b.example"],
        ),
        (
            "👉https://a.example👈 https://b.example/c✨",
            ["https://a.example", "https://b.example/c"],
        ),
        ("点击https://a.example/form报名", ["https://a.example/form"]),
        ("点击https://a.example/b_(c)?d=1,然后", ["https://a.example/b_(c)?d=1"]),
        ("詳細は https://a.example:8443をご覧ください", ["https://a.example:8443"]),
        (
            "见https://a.example和https://b.example/c吧",
            ["https://a.example", "https://b.example/c"],
        ),
        ("点击https://a.example/wiki/点赞", ["https://a.example/wiki/点赞"]),
        ("见 https://a.example/wiki/C语言 好", ["https://a.example/wiki/C语言"]),
        ("https://a.example/s?q=2024年", ["https://a.example/s?q=2024年"]),
        ("https://www.abc中文.example/", ["https://www.abc中文.example/"]),
        ("資料はhttps://a.example/2027年度.pdf です", ["https://a.example/2027年度.pdf"]),
        ("详见https://a.example/5G网络/123", ["https://a.example/5G网络/123"]),
        ("地图https://a.example/?q=3号楼&z=17", ["https://a.example/?q=3号楼&z=17"]),
        (
            "详见https://a.example/2027年/表%20(1.2).pdf",
            ["https://a.example/2027年/表%20(1.2).pdf"],
        ),
        ("地図はhttps://a.example/JR新宿+東口/@35.6", ["https://a.example/JR新宿+東口/@35.6"]),
        ("请访问https://abc商店.中国/a", ["https://abc商店.中国/a"]),
        ("点击https://a.example/b报名10/15截止", ["https://a.example/b"]),
        ("https://a.example/b، https://b.example।", ["https://a.example/b", "https://b.example"]),
        ("https://a.example/باريس،_تكساس؟!", ["https://a.example/باريس،_تكساس"]),
        ("https://a.example/हिन्दी॥", ["https://a.example/हिन्दी"]),
        ("https://a.example/Col·legi▶️", ["https://a.example/Col·legi"]),
        ("javascript:a() ftp://a.example www.example.org a@example.org https:// http://.", []),
    ],
)
def test_only_web_addresses_become_links(text, links):
    link = re.compile(r'<a href="([^"]+)" rel="nofollow noopener">\1</a>')
    html = str(linkify(text))
    assert [unescape(address) for address in link.findall(html)] == links
    plain = link.sub(r"\1", html)
    assert "<" not in plain
    assert unescape(plain) == text


async def test_page_and_board_show_the_visitors_own_seat(api, monkeypatch):
    monkeypatch.setattr("fencepost.campus.domain.bookings.OPTIONAL_TIMEOUT", 60)

    def reads_a_seat(queries):  # The periodic sweep of holds names no user.
        return any("campus_seats.until" in sql and "ada" in values for sql, values in queries)

    async def label():
        return re.search('class="secondary book"[^>]*>([^<]*)', (await api.get(PAGE)).text)[1]

    await sign_in(as_browser(api))
    with recorded(campus(api).engine) as queries:
        await api.get("/")
    assert not reads_a_seat(queries)  # Nobody has booked.
    await api.put(f"/api{PAGE}/seats/bob")
    assert await label() == "Book a seat"
    await api.put(f"/api{PAGE}/seats/ada")
    assert await label() == "Confirm your seat"
    await api.put(f"/api{PAGE}/seats/ada/confirmation")
    assert await label() == "Your seat"
    for path in ("/", "/more"):
        assert (await api.get(path)).text.count(">Your seat<") == 1
    await api.delete(f"/api{PAGE}/seats/ada")
    assert await label() == "Book a seat"
    await api.put(f"/api{PAGE}/seats/ada")
    with campus(api).engine.begin() as connection:
        connection.execute(update(seats).values(until=datetime(2020, 1, 1, tzinfo=UTC)))
    with recorded(campus(api).engine) as queries:
        assert await label() == "Book a seat"
    assert reads_a_seat(queries)


async def test_every_list_links_to_the_page(api):
    await sign_in(as_browser(api))
    for kind in ("likes", "seats"):
        await api.put(f"/api{PAGE}/{kind}/ada")
    for path in ("/", "/more", "/likes", "/seats"):
        assert PAGE in Forms((await api.get(path)).text).links


async def test_forms_return_to_the_page_until_it_is_deleted(api):
    page = await as_browser(api).get(PAGE)
    assert not re.search("/edit|/delete", page.text)
    page = await send(api, page, f"{PAGE}/like")
    assert "Sign in to like an activity." in page.text
    page = await send(api, page, "/sign-in", name="a/b")
    assert (page.status_code, "og:title" in page.text) == (422, True)
    page = await send(api, page, "/sign-in", name="ada")
    for state in (("true", 1), ("false", 0)):
        page = await send(api, page, f"{PAGE}/like")
        assert (page.url.path, like_state(page.text, 12)) == (PAGE, state)
    assert "Back to the activity" in (await follow(api, page, f"{PAGE}/seat")).text
    page = await send(api, await follow(api, page, f"{PAGE}/edit"), f"{PAGE}/edit", title="Film")
    assert "<title>Film · campus" in page.text
    page = await send(api, await follow(api, page, f"{PAGE}/delete"), f"{PAGE}/delete")
    assert (page.url.path, "was deleted" in page.text) == ("/", True)
    for item in (12, 999, 0, "chess", "9" * 19):
        page = await api.get(f"/activities/{item}")
        assert (page.status_code, "Back to the board" in page.text) == (404, True)


async def test_page_behind_a_prefix_shows_nothing_before_the_token(settings):
    token = "a-long-enough-token"
    async with open_app(replace(settings, token=token, root_path="/campus")) as api:
        locked = await as_browser(api).get(f"/campus{PAGE}")
        wrong = {"name": "ada", "token": "wrong", "from": PAGE[1:]}
        for page, status in (
            (locked, 401),
            (await api.get("/campus/activities/999"), 401),
            (await api.get(f"/campus{PAGE}", headers=HTMX), 401),
            (await send(api, locked, "/campus/sign-in", **wrong), 403),
        ):
            assert page.status_code == status
            assert not re.search("Metropolis|South lawn|og:", page.text)
        page = await send(api, locked, "/campus/sign-in", name="ada", token=token)
        assert page.url.path == f"/campus{PAGE}"
        assert "Metropolis" in page.text
        assert f'content="http://localhost/campus{PAGE}"' in page.text
        addresses = re.findall(r'(?:href|src|action|hx-get|hx-post)="([^"]*)"', page.text)
        assert all(address.startswith(("/campus/", "#")) for address in addresses)


async def test_page_needs_less_sql_than_a_board_of_one_card(settings, monkeypatch):
    monkeypatch.setattr("fencepost.campus.domain.bookings.COUNTS_TTL", 600)
    monkeypatch.setattr("fencepost.campus.domain.bookings.OPTIONAL_TIMEOUT", 60)
    monkeypatch.setattr("fencepost.campus.domain.catalogue.TTL", 600)
    async with open_app(replace(settings, samples=False)) as api:
        service = campus(api)
        item = await make(api)
        page = f"/activities/{item}"
        assert await service.likes.preload([item]) == 1
        cold = {}
        for path in ("/", page):
            await service.activities.clear()
            await service.reservations.bookings.seats_changed()
            with recorded(service.engine) as cold[path]:
                (await api.get(path)).raise_for_status()
        assert 0 < len(cold[page]) < len(cold["/"])
        with recorded(service.engine) as warm:
            (await api.get(page)).raise_for_status()
        assert warm == []
