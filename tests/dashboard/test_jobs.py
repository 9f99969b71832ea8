"""Searching, showing and changing jobs in the dashboard."""

import asyncio
import html
import re
from datetime import UTC, datetime

import pytest

from fencepost.dashboard import job_pages, reviewed_jobs
from fencepost.jobs import protocol
from fencepost.jobs.protocol import WorkerIdentity
from fencepost.jobs.search import Search
from fencepost.testing import DueJobs
from support.worlds.jobs import QueueDriver, ack_with, make_job


class Queue(QueueDriver):
    def __init__(self, client):
        super().__init__(client)
        self.worker = WorkerIdentity("w")

    def send(self, *ids):
        self.add(*map(make_job, ids))

    def fail_ready_jobs(self, verdict="X"):
        claims = self.take(self.worker, 100)
        reason = "snoozed" if verdict == "S" else "bad"
        self.turn(
            self.worker, 0, *[ack_with(claim, verdict, 3_600_000, reason) for claim in claims]
        )


@pytest.fixture
def queue(client):
    return Queue(client)


async def get(http, path):
    return (await http.get(path)).raise_for_status().text


def link(page, label):
    return html.unescape(re.search(rf'href="/ops([^"]+)">{label}<', page)[1])


def listed(page):
    return re.findall(r'/job\?name=x&amp;id=([^"&]+)', page)


async def confirm(http, page):
    target = html.unescape(re.search(r'action="/ops([^"]+)"', page)[1])
    jobs = re.search(r'name="jobs" value="([^"]+)"', page)[1]
    return (await http.post(target, data={"jobs": jobs})).raise_for_status().text


async def test_search_covers_every_state_and_tabs_narrow_it(http, queue):
    for id, verdict in (("ann-dead", "X"), ("ann-retry", "R")):
        queue.send(id)
        queue.fail_ready_jobs(verdict)
    queue.send("ann-running")
    queue.take(queue.worker)
    queue.add(make_job("ann-ready"), make_job("bob", "+3600000"))
    page = await get(http, "/queue?name=x&match=ann&task=")
    assert listed(page) == ["ann-dead", "ann-running", "ann-retry", "ann-ready"]
    assert "task <b>4</b>" in page
    for id in listed(page):
        assert "Arguments" in await get(http, f"/job?name=x&id={id}")
    assert listed(await get(http, "/queue?name=x&match=ann&state=dead")) == ["ann-dead"]
    assert listed(await get(http, "/queue?name=x&state=retrying")) == ["ann-retry"]


async def test_search_and_count_say_where_they_stopped(http, queue, monkeypatch):
    monkeypatch.setattr(job_pages, "MAX_EXAMINED", 25)
    ids = [f"j{n:02}" for n in range(30)]
    queue.send(*ids)
    page = await get(http, "/queue?name=x&match=j25")
    assert "The search stopped after 25 jobs" in page
    assert "There are no" not in page
    page = await get(http, link(page, "Search further"))
    assert listed(page) == ["j25"]
    assert "stopped" not in page
    page = await get(http, "/queue?name=x&task=task")
    assert listed(page) + listed(await get(http, link(page, "Next"))) == ids
    assert "The count stopped after 25 jobs" in await get(http, link(page, "Count by task"))


async def test_finished_tab_has_pages_and_says_where_it_stopped(http, client, queue, monkeypatch):
    monkeypatch.setattr(job_pages, "MAX_EXAMINED", 25)
    client.command("RPUSH", queue.keys.history, *[f"D j{n} 9 1 1 1 w export" for n in range(30)])
    first = await get(http, "/queue?name=x&state=finished&task=export")
    second = await get(http, link(first, "Next"))
    assert listed(first) + listed(second) == [f"j{n}" for n in range(29, 4, -1)]
    assert "The search stopped after 25 events" in second
    assert "The count stopped after 25 events" in await get(http, link(first, "Count by task"))
    for id in ("j29", "j0"):
        assert "stopped after 25 events" in (await http.get(f"/job?name=x&id={id}")).text


async def test_backlog_is_scanned_only_on_request(http, queue, monkeypatch):
    queue.send("failed")
    queue.fail_ready_jobs("R")
    queue.send(*[f"j{n:03}" for n in range(400)])
    scanned = []
    read = Search._read_jobs

    def record(self, state, ids):
        scanned.extend(ids)
        return read(self, state, ids)

    monkeypatch.setattr(Search, "_read_jobs", record)
    for path in ("/queue?name=x", "/queue/summary?name=x"):
        await get(http, path)
    assert scanned == []
    await get(http, "/queue?name=x&state=retrying")
    assert "j399" not in scanned
    assert "task <b>400</b>" in await get(http, "/queue?name=x&count=1")
    assert "j399" in scanned


@pytest.mark.parametrize("protected", [True, False])
@pytest.mark.parametrize(("action", "result"), [("replay", "ready"), ("discard", "gone")])
async def test_bulk_action_changes_only_the_reviewed_deaths(
    http, client, queue, monkeypatch, action, result, protected
):
    if not protected:
        monkeypatch.setattr(protocol, "if_died_at", lambda job, _: job)
    queue.send("42", "142", "7")
    queue.fail_ready_jobs()
    client.command("ZADD", queue.keys.dead, 1001, "142")  # Its next death has another time.
    page = await get(http, f"/queue/review?name=x&action={action}&match=42")
    assert listed(page) == ["42", "142"]
    assert "2 dead jobs?" in page
    client.jobs("x").dead.replay("142")
    queue.send("420")
    queue.fail_ready_jobs()
    assert ("since the review: 1." in await confirm(http, page)) is protected
    assert [queue.state(id) for id in ("42", "420", "7")] == [result, "dead", "dead"]
    assert queue.state("142") == ("dead" if protected else result)


async def test_expired_jobs_stay_dead_and_do_not_hide_others(http, client, queue, monkeypatch):
    monkeypatch.setattr(reviewed_jobs, "MAX_JOBS", 1)
    task = client.jobs("x").task("mail")
    fresh = task.named("a 1-%41+\n\u202e").send()
    expired = task.named("b").expires(datetime(2020, 1, 1, tzinfo=UTC)).send()
    queue.fail_ready_jobs()
    page = await get(http, "/queue/review?name=x&action=replay&task=mail")
    assert "stopped after 1 of 2 dead jobs" in page
    assert "still dead: 1." in await confirm(http, page)
    await confirm(http, await get(http, link(page, "review the next ones instead")))
    assert (fresh.status().state, expired.status().state) == ("ready", "dead")


async def test_cancel_spares_a_job_that_has_started_or_died(http, client, queue):
    async def cancel(query):
        response = await http.post(f"/actions/cancel?name=x&id={query}")
        return response.raise_for_status().url.params["done"]

    queue.add(make_job("only", "+3600000"))
    assert await cancel("only") == "cancelled"
    queue.send("died")
    queue.fail_ready_jobs()
    queue.send("started")
    queue.take(queue.worker)
    assert (await cancel("started"), queue.state("started")) == ("started", "running")
    assert (await cancel("started&running=1"), queue.state("started")) == ("stopped", "cancelled")
    assert (await cancel("died&running=1"), queue.state("died")) == ("ended", "dead")
    assert client.jobs("x").handle("died").cancel()  # Control: a plain cancel removes it.


async def test_invalid_requests_change_nothing(http, queue):
    queue.send("a")
    queue.fail_ready_jobs()
    paths = [f"/queue?name=x&match=a&after={after}" for after in ("x", "0+nan+a", "-1+0+a")]
    paths += ["/queue/review?name=x&action=discard&match=+", "/queue/review?name=x&match=a"]
    for path in [*paths, "/job?name=x"]:
        assert (await http.get(path)).status_code == 400
    assert (await http.get("/job?name=x&id=typo")).status_code == 404
    for body, status in ((b"", 400), (b"jobs=a", 400), (b"\xff", 400), (b"x" * 6_000_000, 413)):
        for action in ("discard-jobs", "cancel-jobs", "run-jobs"):
            response = await http.post(f"/actions/{action}?name=x&match=a", content=body)
            assert response.status_code == status
    assert queue.state("a") == "dead"


async def test_read_only_dashboard_offers_and_accepts_no_action(visit, queue):
    queue.send("a")
    queue.fail_ready_jobs()
    queue.send("ab")
    http = visit()
    http.headers["origin"] = "http://localhost"
    for path in ("/queue?name=x&match=a", "/job?name=x&id=ab"):
        assert not re.search("/actions/|/review", await get(http, path))
    for action in ("cancel", "run", "replay-jobs", "discard-jobs", "run-jobs", "cancel-jobs"):
        assert (await http.post(f"/actions/{action}?name=x&id=ab")).status_code == 403


async def press(http, page, action):
    target = html.unescape(re.search(rf'action="/ops(/actions/{action}\?[^"]+)"', page)[1])
    return (await http.post(target)).raise_for_status().text


@pytest.mark.parametrize("path", ["/queue?state=due", "/queue?match=typo", "/job?id={}"])
async def test_cancel_spares_a_job_that_was_replaced(http, client, path):
    @client.jobs("x").job(key=lambda address: "user", debounce=3600)
    def set_email(address): ...

    job = set_email.send("typo@")
    page = await get(http, path.format(job.id) + "&name=x")
    set_email.send("right@")
    page = await press(http, page, "cancel")
    assert job.status().state == "due"
    assert "was not cancelled" in page
    assert "right@" in page
    assert "The job was cancelled" in await press(http, page, "cancel")
    assert client.jobs("x").count().due == 0


@pytest.mark.parametrize("path", ["/queue?state=due", "/queue?match=a", "/job?id=a"])
async def test_cancel_removes_an_unchanged_job(http, queue, path):
    queue.add(make_job("a", "+3600000"))
    await press(http, await get(http, path + "&name=x"), "cancel")
    assert queue.state("a") == "cancelled"


@pytest.mark.parametrize("query", ["match=+ann+", "task=task+"])
async def test_search_ignores_pasted_spaces(http, queue, query):
    queue.send("ann")
    assert listed(await get(http, f"/queue?name=x&{query}")) == ["ann"]


async def test_finished_tab_says_how_far_back_it_goes(http, client, queue):
    client.command("RPUSH", queue.keys.history, "A a 86400000 0", "A b 864000000 0")
    page = await get(http, "/queue?name=x&state=finished&task=nightly")
    assert "goes back to 1970-01-02" in page


@pytest.mark.parametrize("action", ["retry", "discard", "cancel"])
async def test_action_returns_to_its_page_of_a_search(http, queue, action):
    queue.send(*[f"j{n:02}" for n in range(25)])
    if action != "cancel":
        queue.fail_ready_jobs()
    second = await get(http, link(await get(http, "/queue?name=x&task=task"), "Next"))
    assert listed(await press(http, second, action))[:4] == listed(second)[1:]


@pytest.mark.parametrize(("action", "result"), [("run", "ready"), ("cancel", "cancelled")])
async def test_bulk_action_changes_only_the_reviewed_retries(http, client, queue, action, result):
    def attempt(id, verdict=None):
        client.jobs("x").handle(id).move()
        if verdict:
            queue.fail_ready_jobs(verdict)
        else:
            queue.take(queue.worker)

    queue.send("ann-snoozed", "ann-same", "ann-failed", "ann-died", "ann-started", "bob")
    queue.fail_ready_jobs("R")
    attempt("ann-snoozed", "S")
    queue.add(make_job("ann-planned", "+3600000"))
    page = await get(http, f"/queue/review?name=x&action={action}&match=ann")
    assert sorted(listed(page)) == ["ann-died", "ann-failed", "ann-same", "ann-started"]
    attempt("ann-failed", "R")
    attempt("ann-died", "X")
    attempt("ann-started")
    queue.send("ann-new")
    queue.fail_ready_jobs("R")
    assert re.search(r": 1\. Left alone, .*: 3\.<", await confirm(http, page))
    changed = {"ann-same": result, "ann-died": "dead", "ann-started": "running"}
    delayed = ["ann-snoozed", "ann-failed", "ann-planned", "ann-new", "bob"]
    expected = changed | dict.fromkeys(delayed, "due")
    assert {id: queue.state(id) for id in expected} == expected
    assert "sent this form twice" in await confirm(http, page)


async def test_retries_that_are_ready_or_on_a_later_page_can_be_cancelled(http, client, queue):
    queue.send("ann-retry")
    queue.fail_ready_jobs("R")
    client.jobs("x").handle("ann-retry").move()
    queue.add(*[make_job(f"ann-{n}", "+3600000") for n in range(21)])
    assert "matching retrying" not in await get(http, "/queue?name=x&match=ann-1")
    page = await get(http, "/queue?name=x&match=ann")
    assert "ann-retry" not in listed(page)
    await confirm(http, await get(http, link(page, "Cancel matching retrying jobs…")))
    assert (queue.state("ann-retry"), client.jobs("x").count().due) == ("cancelled", 21)


async def test_run_now_spares_a_job_that_was_replaced(http, client):
    @client.jobs("x").job(key=lambda address: "user", debounce=3600)
    def set_email(address): ...

    job = set_email.send("typo@")
    page = await get(http, f"/job?name=x&id={job.id}")
    set_email.send("right@")
    page = await press(http, page, "run")
    assert ("Nothing was changed" in page, job.status().state) == (True, "due")
    await press(http, page, "run")
    assert job.status().state == "ready"


@pytest.mark.parametrize(
    ("event", "heading"), [("D", "Done"), ("C", "Cancelled"), ("X", "No longer queued")]
)
async def test_job_without_a_result_is_headed_by_its_end(http, client, queue, event, heading):
    client.command("RPUSH", queue.keys.history, "R a 5 1 1 1 w mail", f"{event} a 9 2 6 6 w mail")
    page = await get(http, "/job?name=x&id=a")
    assert re.search(r'</h1>\s*<span class="badge[^>]*>([^<]+)', page)[1] == heading


async def test_unknown_queue_or_task_is_not_called_empty(http, client, queue):
    queue.send("a")
    assert "There is no queue" in (await http.get("/job?name=typo&id=a")).text
    for state in ("unfinished", "dead", "finished"):
        page = await get(http, f"/queue?name=x&state={state}&task=tsak")
        assert "The closest names" in page
        assert "The closest names" not in await get(http, link(page, "task"))
    finished = "/queue?name=x&state=finished&task=task"
    assert "with the option" in await get(http, finished)
    client.command("RPUSH", queue.keys.history, "A a 9 0")
    assert "with the option" not in await get(http, finished)


@pytest.mark.parametrize("path", ["/queue?state=due", "/queue?task=mail", "/job?id=a"])
async def test_run_now_starts_a_delayed_job_that_has_a_limit(http, client, queue, path):
    client.jobs("x").task("mail", concurrency=1, priority=3).named("a").after(hours=1).send()
    assert "is now due" in await press(http, await get(http, path + "&name=x"), "run")
    assert len(queue.take(queue.worker)) == 1


async def test_page_of_a_chain_links_to_its_steps_and_one_replay_resumes_it(http, client):
    queue, broken = client.jobs("x"), ["<b>"]

    @queue.job(retries=0)
    def count(part):
        if part in broken:
            raise ValueError(f"no part {part}")

    async def work():
        await asyncio.to_thread(DueJobs(queue).run_due)

    parts = [count.message("a"), count.message("<b>")]
    chain = queue.chain.send(count.message("first"), parts, count.after(60).message("last"))
    await work()
    listing = html.unescape(await get(http, "/queue?name=x"))
    assert "fencepost.chain('stage 2 of 3', '2 x count')" in listing
    page = await get(http, f"/job?name=x&id={chain.id}")
    assert "stage 2 of 3: 1 dead, 1 done" in page
    assert "no part &lt;b&gt;" in page
    step = await get(http, link(page, "count"))
    assert "no part &lt;b&gt;" in step
    assert f'id={chain.id}"><code>' in step

    broken.clear()
    await press(http, page, "retry")
    page = await get(http, f"/job?name=x&id={chain.id}")
    await work()
    assert "stage 3 of 3: 1 due" in await get(http, f"/job?name=x&id={chain.id}")
    assert "The job was cancelled" in await press(http, page, "cancel")  # Its stage has changed.
    assert queue.count().due == 0
