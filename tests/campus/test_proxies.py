"""Campus under a path prefix, and through PgBouncer in transaction mode."""

import asyncio
import html
import re
from dataclasses import replace

import pytest

from campus.proxies import pgbouncer
from campus.running import Forms, campus, open_app
from campus.test_pages import as_browser
from campus.test_seats import TOMORROW
from fencepost import Refused
from fencepost.campus.domain.tables import open_engine


async def test_every_link_and_header_stays_under_the_prefix(settings):
    async with open_app(replace(settings, root_path="/a/b/", token="long-enough")) as api:
        for path in ("/api/activities", "/a/b/api/activities", "/a/b/metrics"):
            assert (await as_browser(api).get(path)).json()["status"] == 401
        form = Forms((await api.get("/a/b")).text).forms["/a/b/sign-in"]
        await api.post("/a/b/sign-in", data=form | {"name": "ada", "token": "long-enough"})
        assert [cookie.path for cookie in api.cookies.jar] == ["/a/b"]
        api.headers["Authorization"] = "Bearer long-enough"
        new = {"title": "a", "place": "b", "starts_at": TOMORROW.isoformat(), "capacity": 1}
        location = (await api.post("/api/activities", json=new)).headers["location"]
        assert location == "/a/b/api/activities/13"
        await api.put(f"{location}/seats/ada")
        assert (await api.get("/a/b/openapi.json")).json()["servers"] == [{"url": "/a/b"}]
        pending, seen = ["/a/b/static/missing", "/a/b/problems/full"], set()
        while pending:
            response = await api.get(url := pending.pop())
            assert response.is_success or "missing" in url, url
            text = response.text if "html" in response.headers.get("content-type", "") else ""
            text = text.replace('data-root="/a/b"', "")  # The prefix itself is no link.
            for name, link in re.findall(r'([\w-]+)="(/[^"]*)"', text):
                assert link.startswith("/a/b/"), (url, link)
                kind = re.sub(r"\d+", "", link)
                if name not in ("action", "hx-post", "data-draft") and kind not in seen:
                    seen.add(kind)
                    pending.append(html.unescape(link))
        assert {"/a/b/hot", "/a/b/pulse", "/a/b/activities//edit"} <= seen


@pytest.mark.parametrize("prefix", ["//a", "/a b", "/..", "/a?b"])
def test_invalid_prefix_is_rejected(settings, prefix):
    with pytest.raises(Refused, match="--root-path"):
        replace(settings, root_path=prefix)


async def test_campus_works_through_a_transaction_pool(settings, postgres_url):
    with pgbouncer(postgres_url) as pooled:
        async with open_app(replace(settings, database=pooled, budget=30)) as api:
            for user in range(8):
                paths = (f"12/seats/{user}", f"11/seats/{user}", f"12/likes/{user}")
                replies = await asyncio.gather(*(api.put(f"/api/activities/{p}") for p in paths))
                assert [reply.status_code for reply in replies] == [200] * 3
            assert await campus(api).likes.drain(60) == 0
        for url, prepares in (
            (pooled, False),
            (f"{pooled}?prepare_threshold=None", False),
            (postgres_url, True),
        ):
            engine = open_engine(replace(settings, database=url))
            with engine.connect() as connection:
                query = "SELECT count(*) FROM pg_prepared_statements"
                counts = [connection.exec_driver_sql(query).scalar() for _ in range(8)]
            engine.dispose()
            assert any(counts) == prepares, url
