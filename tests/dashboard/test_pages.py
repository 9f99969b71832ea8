"""The pages and actions of a mounted dashboard."""

import asyncio
import re

from fencepost import Client
from fencepost.dashboard import monitor
from fencepost.dashboard.pages import PAGE_SIZE
from fencepost.jobs import ConcurrencyLimit
from fencepost.jobs.protocol import WorkerIdentity
from support.worlds.jobs import QueueDriver
from support.worlds.staged_queue import StagedQueue


async def test_links_stay_under_the_mount_point_and_resolve(http, dead_jobs):
    dead_jobs("../a b?#", "job")
    links = re.findall(r'(?:href|src|hx-get)="([^"]+)"', (await http.get("/")).text)
    assert any("/queue?" in link for link in links)
    for link in links:
        assert link.startswith("/ops/")
        assert (await http.get(link.removeprefix("/ops"))).status_code == 200


async def test_actions_change_only_their_target(http, dead_jobs):
    queue = dead_jobs("mail", "a:1", "b/2", "c")

    died = {job.id: round(job.at * 1000) for job in queue.dead.list()}

    async def act(action, **params):
        params["died"] = died.get(params.get("id"))
        response = await http.post(f"/actions/{action}", params={"name": "mail", **params})
        return response.raise_for_status().url.params["done"]

    assert await act("retry", id="a:1") == "retry"
    assert await act("discard", id="a:1") == "unchanged"
    assert await act("discard", id="b/2") == "discard"
    states = [queue.handle(id).status().state for id in ("a:1", "b/2", "c")]
    assert states == ["ready", "gone", "dead"]
    await act("pause")
    assert queue.count().paused
    await act("resume")
    assert not queue.count().paused


async def test_queue_page_names_the_limit_that_holds_jobs(client, http):
    task = client.jobs("mail").task("send", concurrency=ConcurrencyLimit(1, key=lambda: "<b>"))
    task.queue.add_many([task.message() for _ in range(3)])
    QueueDriver(client, name="mail").take(WorkerIdentity("a"))
    page = (await http.get("/queue?name=mail")).text
    assert "Up to 2 jobs wait for a limit: send[&lt;b&gt;] (1 at once)." in page


async def test_jobs_are_paginated(client, http):
    queue = client.jobs("mail")
    queue.add_many([queue.task("send").message(n) for n in range(PAGE_SIZE + 1)])
    for page, count in ((1, PAGE_SIZE), (2, 1), (99, 1)):
        assert (await http.get(f"/queue?name=mail&page={page}")).text.count("<article") == count


async def test_invalid_requests_get_client_errors(client, http):
    client.jobs("mail").task("send").send()
    for query in ("", "name=mail&state=x", "name=mail&page=0", "name=mail&page=x"):
        assert (await http.get(f"/queue?{query}")).status_code == 400
    assert (await http.post("/actions/retry?name=mail")).status_code == 400
    assert (await http.post("/actions/pause?name=typo")).status_code == 404
    assert (await http.get("/queue?name=typo")).status_code == 404
    assert (await http.get("/static/app.py")).status_code == 404


async def test_control_characters_are_shown_as_escapes(visit, dead_jobs):
    dead_jobs("mail", "a\u202eb")
    page = (await visit().get("/queue?name=mail")).text
    assert r"a\u202eb" in page
    assert "\u202e" not in page


async def test_visitors_share_a_snapshot(client, visit, monkeypatch):
    monkeypatch.setattr(monitor, "SNAPSHOT_TTL", 3600)
    http = visit()
    await http.get("/")
    client.jobs("invoices").task("send").send()
    assert "invoices" not in (await http.get("/")).text
    assert "invoices" in (await visit().get("/")).text


async def test_unreachable_server_gives_an_error_page_without_the_password(visit, tmp_path):
    with Client.from_url(f"unix://:hunter2@{tmp_path}/none", timeout=0.1) as client:
        response = await visit(client).get("/")
    assert response.status_code == 503
    assert "hunter2" not in response.text


async def test_schedule_runs_on_request_and_shows_its_result(client, http):
    queue = client.jobs("mail")
    queue.cron("@yearly", name="<b>", retries=0)(lambda: {}["<i>"])
    await asyncio.to_thread(queue.worker().run, burst=True)
    response = await http.post("/actions/run-schedule", params={"name": "mail", "schedule": "<b>"})
    assert "is now due" in response.text
    await asyncio.to_thread(queue.worker().run, burst=True)
    table = (await http.get("/queue?name=mail")).text.partition('aria-label="Schedules"')[2]
    assert all(text in table for text in ("&lt;b&gt;", "Dead", "&lt;i&gt;", "Run now"))


async def test_schedule_says_that_its_running_job_makes_it_skip_runs(client, http):
    queue = StagedQueue(client)
    unique = {"window": "r", "key": "digest"}
    queue.schedule(60, checked=0, **unique)
    assert "runs are skipped" not in (await http.get("/queue?name=mail")).text
    queue.start("run", **unique)
    page = (await http.get("/queue?name=mail")).text
    assert re.search(r"runs are skipped, because the last one has been running .* on web1", page)


async def test_missing_key_links_to_similar_ones(http, client):
    client.cache("shop").set("<b>42", 1)
    page = (await http.get("/cache?name=shop&key=42")).text
    assert 'key=%3Cb%3E42">&lt;b&gt;42</a>' in page
    assert "Similar key" not in (await http.get("/cache?name=shop&key=43")).text


async def test_hot_key_is_found_with_its_badge(visit, client):
    async def shown(name, key):
        page = (await visit().get("/cache", params={"name": name, "key": key})).text
        return re.search(r'<code>(.*)</code>\s*<span class="badge \w*">(\w+)', page).groups()

    client.cache("shop").set_many({"42": 1, "very": 1, "very hot": 1})
    for name, key in [("", "cache:shop:42 hot"), ("cache:shop:42\thot ", ""), ("shop", "42 hot")]:
        assert await shown(name, key) == ("42", "fresh")
    assert await shown("", "cache:shop:very hot") == ("very hot", "fresh")
    assert await shown("", "cache:shop:very hot hot") == ("very hot", "fresh")
    assert await shown("shop", "not hot") == ("not hot", "gone")


async def test_partial_scan_does_not_take_an_unknown_name_for_a_cache(http, client, monkeypatch):
    monkeypatch.setattr("fencepost.operations.cache._MAX_SCANS", 1)
    client.command("MSET", *range(6000))
    page = (await http.get("/cache?name=default&key=menu")).text
    assert ("part of the server" in page, "covers only native caches" in page) == (True, True)
    assert ("No entry is stored" in page, "/actions/" in page) == (False, False)


async def test_search_finds_a_call_without_its_module(http, client):
    queue = client.jobs("shop")
    for task, order in [("shop.tasks.invoice", 1042), ("shop.tasks.invoice", 10421)]:
        queue.task(task).send(order)
    queue.task("shop.tasks.void_invoice").send(1042)
    for match, count in [("invoice(1042)", 1), ("Tasks.invoice(1042)", 1), ("voice(1042)", 0)]:
        page = await http.get("/queue", params={"name": "shop", "match": match})
        assert page.text.count("<article") == count
