"""Selecting jobs by task and by text."""

import dataclasses
from datetime import UTC, datetime

import pytest

from fencepost import Client, Refused
from fencepost._core.port import run_sync
from fencepost.jobs.encoding.record import Body
from fencepost.jobs.protocol import MAX_BATCH
from fencepost.jobs.scripts import SCRIPTS
from fencepost.jobs.search import Search
from fencepost.jobs.selection import PAGE_WIDTH, TERMINAL_WIDTH, Selection, format_call
from support.explore import mutate
from support.worlds.jobs import QueueDriver, make_job


@pytest.mark.parametrize(
    "text",
    ["ANN@example", "order=42", 'O\'Neil "Jr"', "C:\\in", "ann/1:", "2030-01-02", "[a-z]*%", "ZOË"],
)
async def test_text_is_found_as_it_was_sent_or_printed(aclient, text):
    queue = aclient.jobs("q")
    customer = {"mail": "ann@example.org", "names": ['O\'Neil "Jr"', "Zoë", "C:\\in", "[a-z]*%"]}
    task = queue.task("mail")
    await task.named("bob").send("bob@example.org", order=7)
    await task.named("ann/1:a").send(customer, datetime(2030, 1, 2, tzinfo=UTC), order=42)
    assert [job.id for job in await queue.list_jobs(match=text)] == ["ann/1:a"]
    assert await queue.list_jobs(task="mai", match=text) == []


DJANGO_CALL = {
    "path": "shop.bill",
    "arguments": '[[42], {"a": 1}]',
    "backend": "",
    "enqueued_at": 0,
}


@pytest.mark.parametrize(
    ("body", "texts"),
    [
        (Body("receipt", [42]), ["receipt(42)", " Receipt(42) "]),
        (Body("receipt", ["a=b"], {"order": 42}), ["receipt('a=b', order=42)"]),
        (Body("receipt", []), ["receipt()"]),
        (Body("receipt", ["x" * 300]), [f"receipt('{'x' * 300}')", f"receipt('{'x' * 38}…)"]),
        (Body("nightly", [DJANGO_CALL]), ["shop.bill(42, a=1)", "nightly(42, a=1)"]),
    ],
)
def test_only_the_whole_printed_call_selects_a_job(body, texts):
    for text in [*texts, format_call(body, TERMINAL_WIDTH), format_call(body, PAGE_WIDTH)]:
        call = text.strip()
        assert Selection(match=text).selects("id", body)
        assert not Selection(match=text).selects("id", Body(body.task, [142]))
        for part in (call[1:], call[:-1], call[call.index("(") :]):
            assert not Selection(match=part).selects("id", body)


@pytest.mark.parametrize(
    ("arguments", "reason", "match", "excerpt"),
    [
        (["x" * 99 + " joann@a.org"], "", "ANN@", f"…{'x' * 27} joann@a.org'"),
        (["ß" * 99 + "ann@" + "y" * 99], "", "ann@", f"…{'ß' * 30}ann@{'y' * 30}…"),
        (["x" * 34 + "ann@a.org"], "", "ann@", f"…{'x' * 30}ann@a.org'"),
        (["a\nb"], "", "a\nb", "a\\nb"),
        ([datetime(2030, 1, 2)], "", "2030-01", "2030-01-02T00:00:00"),
        ([1], "no answer for joann@", "ann@", "no answer for joann@"),
        (["joann@a.org"], "", "ann@", ""),
        ([1], "", "task(1)", ""),
    ],
)
def test_excerpt_has_the_match_that_a_row_hides(arguments, reason, match, excerpt):
    body = Body("task", arguments)
    shown = format_call(body, TERMINAL_WIDTH)
    assert Selection(match=match).excerpt("id", body, reason, shown) == excerpt


def test_selected_jobs_have_the_order_and_pages_of_a_listing(client):
    queue = client.jobs("q")
    tasks = [queue.task("plain"), queue.task("limited", concurrency=1)]
    for delay in (0, 3600):
        names = ["ann@", "bob"] * 40
        queue.add_many(task.after(delay).message(name) for task in tasks for name in names)
    for state in ("ready", "due"):
        expected = [job for job in queue.list_jobs(state, limit=999) if job.args == ("ann@",)]
        assert len(expected) == 80
        assert queue.list_jobs(state, match="ann@") == expected
        assert queue.list_jobs(state, 35, 10, match="ann@") == expected[35:45]
        assert queue.list_jobs(state, limit=0, match="ann@") == []


async def test_dead_jobs_are_selected_by_their_error_and_not_their_traceback(client, aclient):
    queue = aclient.jobs("q")

    @queue.job(retries=0)
    async def charge(order: int):
        raise TimeoutError if order else KeyError

    await queue.add_many(charge.message(order) for order in range(3))
    await queue.worker().run(burst=True)
    expected = [job for job in await queue.dead.list() if job.args != (0,)]
    assert await queue.dead.list(task="charge", match="timeout") == expected
    assert client.jobs("q").dead.list(match="timeout", first=1) == expected[1:]


@pytest.mark.parametrize("value", ["", " ", 42])
@pytest.mark.parametrize("name", ["task", "match"])
def test_blank_filter_is_refused(client, name, value):
    queue = client.jobs("q")
    for read in (queue.list_jobs, queue.dead.list):
        with pytest.raises(Refused, match=name):
            read(**{name: value})


@pytest.mark.parametrize("protected", [True, False])
@pytest.mark.parametrize("state", ["ready", "dead"])
def test_search_continues_after_a_job_that_has_left(client, state, protected):
    mutant = mutate(SCRIPTS, "page", "sorts_before(other, id) ~= reverse", "true")
    driver = QueueDriver(client, SCRIPTS if protected else mutant)
    ids = sorted((f"j{n}" for n in range(30)), reverse=state == "dead")
    driver.add(*map(make_job, ids))
    key = getattr(driver.keys, state)
    client.command("ZADD", key, *[part for id in ids for part in (5, id)])
    search = Search(driver.io, driver.queue, [state], Selection("task"), max_jobs=20)
    _, progress = run_sync(search.find(99))
    assert progress.examined == 20
    client.command("ZREM", key, *ids[5:20])
    found, progress = run_sync(dataclasses.replace(search, after=progress.cursor).find(99))
    assert ([job.id for job, _, _ in found] == ids[20:]) is protected
    assert progress.cursor is None


@pytest.mark.parametrize(("count", "length", "largest"), [(1200, 1, MAX_BATCH), (90, 60_000, 18)])
def test_pages_shrink_for_large_jobs(client, monkeypatch, count, length, largest):
    queue = client.jobs("q")
    queue.add_many(queue.task("import").message("x" * length) for _ in range(count))
    sizes = []
    read = Search._read_jobs

    def record(self, state, ids):
        sizes.append(len(ids))
        return read(self, state, ids)

    monkeypatch.setattr(Search, "_read_jobs", record)
    assert queue.list_jobs(match="nobody") == []
    assert (sum(sizes), max(sizes[1:])) == (count, largest)


def test_search_works_on_a_cluster(cluster, namespace):
    with Client.from_url(cluster.url, namespace=namespace) as client:
        queue = client.jobs("q")
        queue.add_many(queue.task("mail").message(order=order) for order in range(100))
        assert [job.kwargs for job in queue.list_jobs(match="order=99")] == [{"order": 99}]


def test_inner_quotes_select_a_whole_string(client):
    queue = client.jobs("q")
    task = queue.task("charge")
    task.named("a").send("ann@example.org", 42)
    task.named("b").send(email="ann@example.org")
    task.named("c").send("joann@example.org", order=421)
    for text, ids in {"'ann@example.org'": "ab", "ann@": "abc", "order=42": "c"}.items():
        assert [job.id for job in queue.list_jobs(match=text)] == list(ids)


def test_match_sees_only_the_start_of_the_last_error(client):
    queue = client.jobs("q")

    @queue.job(retries=0)
    def fail():
        raise ValueError("first" + "x" * 600 + "last") from ConnectionError("smtp")

    fail.send()
    queue.worker().run(burst=True, signals=False)
    [job] = queue.dead.list(match="first")
    assert len(job.reason) == 512
    assert queue.dead.list(match="last") == queue.dead.list(match="smtp") == []


@pytest.mark.parametrize("state", ["ready", "due", "dead"])
def test_next_page_reads_only_its_own_jobs_unless_one_has_moved(client, monkeypatch, state):
    queue, examined, select = client.jobs("q"), [], Search._select
    tasks = [queue.task("mail"), queue.task("other"), queue.task("mail", concurrency=20)]
    for number in range(12):
        tasks[number % 3].after(3600 if state == "due" else 0).send(number)
    if state == "dead":
        queue.worker().run(burst=True)

    def page(first, limit=3):
        return [job.id for job in queue.list_jobs(state, first, limit, task="mail")]

    whole = page(0, 100)
    monkeypatch.setattr(Search, "_select", lambda *args: examined.append(1) or select(*args))
    assert (page(0) + page(3) + page(6), len(examined)) == (whole, 12)
    queue.handle(page(0)[0]).cancel()
    assert page(3) == whole[4:7]
