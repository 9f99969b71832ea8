"""Chains of native jobs: their stages, their results and each of their outcomes."""

import asyncio
import contextlib
import os
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import PureWindowsPath
from types import SimpleNamespace
from typing import TypedDict
from zoneinfo import ZoneInfo

import pytest

from fencepost import Client, Refused
from fencepost.jobs import PREVIOUS, Cancel, ConcurrencyLimit, JobFailed, Snooze, protocol, this_job
from fencepost.jobs.chains import cancel, run
from fencepost.jobs.encoding.record import unpack
from fencepost.jobs.worker.chains import Chains
from fencepost.observe.jobs import JobSent
from fencepost.testing import AsyncDueJobs, DueJobs
from support.until import TIMEOUT, until_sync

DAY_MS = 86_400_000


@dataclass
class Invoice:
    total: Decimal


class Counts(TypedDict):
    rows: int


@pytest.fixture
def site(client):
    queue = client.jobs("work")
    site = SimpleNamespace(queue=queue, ran=[], broken=set(), jobs=DueJobs(queue, concurrency=1))
    site.ids = {}

    @queue.job(retries=0, result_ttl=0)
    def echo(value):
        site.ran.append(value)
        site.ids[repr(value)] = this_job().id
        if isinstance(value, int) and value in site.broken:
            raise ValueError(f"part {value} is broken")
        if value == "cancel":
            raise Cancel("nothing to do")
        return value

    @queue.job()
    def clean_up():
        site.ran.append("clean up")

    site.echo, site.step, site.on_failure = echo, echo.message, clean_up.message()
    site.send = lambda *stages: queue.chain.send(*stages, on_failure=site.on_failure)
    site.result_key = lambda value: queue.binding.context.keys.result(site.ids[repr(value)])
    return site


def waiting(queue, task="echo"):
    return [job for state in ("ready", "due") for job in queue.list_jobs(state, task=task)]


# -- Stages and results


@pytest.mark.parametrize("options", [{"inline": True}, {"concurrency": 1}])
def test_stages_run_in_order_and_pass_their_results_on(site, options):
    parts = (site.step(n) for n in (2, 3, 4))
    chain = site.send(site.step(1), parts, site.step(value=PREVIOUS), [site.step(PREVIOUS)])
    DueJobs(site.queue, **options).run_due()
    assert site.ran == [1, 2, 3, 4, [2, 3, 4], [2, 3, 4]]
    assert chain.result() == [[2, 3, 4]]


async def test_async_client_sends_and_runs_a_chain(aclient):
    queue = aclient.jobs("work")

    @queue.job()
    async def half(amount: Decimal) -> Decimal:
        return amount / 2

    chain = await queue.chain.send(half.message(Decimal(5)), half.message(PREVIOUS))
    await AsyncDueJobs(queue, inline=True).run_due()
    assert await chain.result() == Decimal("1.25")


def test_empty_stage_is_finished(site):
    chains = [site.send([], site.step(PREVIOUS)), site.send(site.step(1), [], []), site.send()]
    chains.append(site.send(site.step(2), [], site.step(PREVIOUS)))
    site.jobs.run_due()
    assert [chain.result() for chain in chains] == [[], [], [], []]


def test_steps_keep_their_queues_delays_and_headers(client, site):
    other, seen = client.jobs("other"), []
    other.before_send(lambda task, headers: headers.update(task=task))

    @other.job()
    def note(value):
        seen.append(dict(this_job().headers))
        return value

    parts = [site.step(1), note.after(hours=1).message(2), site.step(3), note.message(4)]
    chain = site.send(parts, note.message(PREVIOUS))
    for jobs in site.jobs, DueJobs(other), site.jobs:
        jobs.run_due()
    assert len(seen) == 1
    DueJobs(other).advance(minutes=61)
    for jobs in site.jobs, DueJobs(other), site.jobs:
        jobs.run_due()
    assert chain.result() == [1, 2, 3, 4]
    assert seen == [{"task": "note"}] * 3


def test_limit_takes_its_key_from_the_previous_result(site):
    @site.queue.job(concurrency=ConcurrencyLimit(1, key=lambda order: order["shop"]))
    def ship(order):
        return unpack(this_job().record).limit_list

    chain = site.send(site.step({"shop": "north"}), ship.message(PREVIOUS))
    site.jobs.run_due()
    assert chain.result() == ["c:ship:north:1:0"]


def test_values_keep_their_types(site):
    noon = datetime(2030, 1, 1, 12, tzinfo=ZoneInfo("Europe/Paris"))
    loose = {"due": date(2030, 1, 1), "tags": {"new"}, "at": noon}
    received = []

    @site.queue.job()
    def create(total: Decimal) -> Invoice:
        return Invoice(total)

    @site.queue.job()
    def book(fee, invoices: list[Invoice], at) -> Invoice:
        received.append((fee, invoices, at.tzinfo))
        return invoices[0]

    typed = site.send([create.message(Decimal("1.10"))], [book.message(Decimal(2), PREVIOUS, noon)])
    untyped = site.send(site.step(loose), site.step(PREVIOUS))
    site.jobs.run_due()
    assert received == [(Decimal(2), [Invoice(Decimal("1.10"))], noon.tzinfo)]
    assert typed.result() == [Invoice(Decimal("1.10"))]
    assert site.queue.handle(typed.id).result() == [{"total": "1.10"}]
    assert (untyped.result(), untyped.result()["at"].tzinfo) == (loose, noon.tzinfo)


def test_middleware_wraps_only_the_steps_and_observers_see_their_sends(client, site):
    names, events = [], []
    client.observe(events.append)

    @site.queue.middleware
    def swallow(job):
        names.append(job.name)
        with contextlib.suppress(Exception):
            yield

    chain = site.send(site.step(1), site.step(2))
    site.jobs.run_due()
    assert (chain.result(), names) == (2, ["echo", "echo"])
    sent = [event.task for event in events if isinstance(event, JobSent)]
    assert sent == ["fencepost.chain", "echo", "echo"]


def test_named_chain_drops_a_second_click_and_later_runs_again(site):
    def click():
        return site.queue.chain.named("import:7").send(site.step(1), site.step(2)).verdict

    assert [click(), click()] == ["created", "kept"]
    site.jobs.run_due()
    assert click() == "created"
    site.jobs.run_due()
    assert site.ran == [1, 2, 1, 2]


def test_step_of_a_cancelled_chain_does_not_start_a_later_chain_with_its_id(site):
    @site.queue.job()
    def replace_chain():
        assert site.queue.handle("import").cancel()
        site.queue.chain.named("import").after(hours=1).send(site.step("early"))

    site.queue.chain.named("import").send(replace_chain.message())
    site.jobs.run_due()
    assert (site.ran, site.queue.handle("import").status().state) == ([], "due")


def test_results_stay_until_the_chain_has_passed_them(client, site):
    def ttls():
        return [client.command("PTTL", site.result_key(n)) > DAY_MS for n in site.ran]

    site.send(site.step(1), site.step(2), site.echo.after(60).message(3))
    site.jobs.run_due()
    assert ttls() == [False, True]
    site.jobs.advance(61)
    assert ttls() == [False, False, False]
    assert client.command("PTTL", site.result_key(3)) > 0


def test_long_delay_renews_the_results_that_the_chain_needs(client, site, monkeypatch):
    monkeypatch.setattr(run, "RESULT_TTL", 1000.0)
    site.send([site.step(1), site.echo.after(days=45).message(2)])
    site.jobs.run_due()
    client.command("PEXPIRE", site.result_key(1), 300_000)
    site.jobs.advance(800)
    assert client.command("PTTL", site.result_key(1)) > 300_000


def test_results_keep_a_longer_result_ttl(client, site):
    @site.queue.job(result_ttl=2 * 86_400)
    def report():
        site.ids["'report'"] = this_job().id

    chain = site.send([site.step(1), report.message()])
    site.jobs.run_due()
    keys = [site.result_key(1), site.result_key("report")]
    keys.append(site.queue.binding.context.keys.result(chain.id))
    assert [client.command("PTTL", key) > DAY_MS for key in keys] == [False, True, True]


def test_chain_rarely_wakes_while_a_step_is_delayed(site):
    chain = site.send(site.step(1), site.echo.after(days=3).message(2))
    assert site.jobs.advance(days=3, seconds=1) < 25
    assert chain.result() == 2


def test_result_without_an_exact_form_is_rebuilt_by_its_annotation(site):
    @site.queue.job()
    def folder() -> PureWindowsPath:
        return PureWindowsPath("a/b")

    chain = site.send(folder.message())
    site.jobs.run_due()
    assert chain.result() == PureWindowsPath("a/b")


# -- Failures


def test_dead_step_fails_the_chain_once_all_have_ended_and_one_replay_resumes_it(site):
    dead = []
    site.queue.on_dead(lambda job: dead.append(job.task))
    site.broken |= {1, 2}
    parts = [site.step(1), site.step(2), site.step(3), site.echo.after(90).message(4)]
    chain = site.send(parts, site.step(PREVIOUS))
    site.jobs.advance(60)
    assert site.ran == [1, 2, 3]
    site.jobs.advance(minutes=10)
    assert site.ran == [1, 2, 3, 4, "clean up"]
    assert dead == ["echo", "echo", "fencepost.chain"]
    step = f"step {site.ids['1']} of task 'echo' in queue 'work'"
    problem = f"stage 1 of 2 failed in 2 steps: {step} is dead: ValueError: part 1 is broken"
    with pytest.raises(JobFailed, match=problem):
        chain.result()
    assert "raise ValueError" in chain.status().counts.traceback

    for repaired, expected in (1, [1, 2, "clean up"]), (2, [2, [1, 2, 3, 4]]):
        site.ran.clear()
        site.broken.remove(repaired)
        assert site.queue.dead.replay(chain.id) == 1
        site.jobs.run_due()
        assert site.ran == expected
    assert (chain.result(), site.queue.count().dead) == ([1, 2, 3, 4], 0)


def test_replay_of_only_a_step_does_not_continue_the_chain(site):
    site.broken.add(1)
    chain = site.send(site.step(1), site.step(2))
    site.jobs.run_due()
    site.broken.clear()
    site.queue.dead.replay(site.ids["1"])
    site.jobs.advance(minutes=10)
    assert (site.ran, chain.status().state) == ([1, "clean up", 1], "dead")
    site.queue.dead.replay(chain.id)
    site.jobs.run_due()
    assert (site.ran[3:], chain.result()) == ([2], 2)


@pytest.mark.parametrize("state", ["dead", "gone"])
@pytest.mark.parametrize("has_expired", [True, False])
def test_replay_can_keep_a_chain_whose_step_has_expired(client, site, state, has_expired):
    site.broken.add(1)
    deadline = datetime.fromtimestamp(int(client.command("TIME")[0]) + 86_400, UTC)
    chain = site.send(site.echo.expires(deadline).message(1))
    site.jobs.run_due()
    site.broken.clear()
    if state == "gone":
        site.queue.dead.discard(site.ids["1"])

    async def server_time_ms(_io):
        return int(deadline.timestamp()) * 1000 + (1 if has_expired else -1)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(protocol, "server_time_ms", server_time_ms)
        assert site.queue.dead.replay(chain.id, keep_expired=True) == (not has_expired)
    site.jobs.run_due()
    assert chain.status().state == ("dead" if has_expired else "done")


@pytest.mark.parametrize("loss", ["purged", "discarded", "evicted"])
def test_lost_step_fails_the_chain_and_a_replay_sends_it_again(client, site, loss):
    @site.queue.job()
    def one():
        return 1

    site.broken |= {1} if loss == "discarded" else set()
    victim = site.echo.after(10 if loss == "purged" else 0).message(PREVIOUS)
    chain = site.send(one.message(), [victim, one.after(20).message()])
    site.jobs.run_due()
    if loss == "purged":
        assert site.queue.purge("echo") == 1
    elif loss == "discarded":
        assert site.queue.dead.discard(site.ids["1"]) == 1
    else:
        assert client.command("DEL", site.result_key(1)) == 1
    site.jobs.advance(minutes=10)
    assert site.ran.count("clean up") == 1
    assert "'echo' in queue 'work' is gone" in chain.status().counts.reason
    site.broken.clear()
    site.queue.dead.replay(chain.id)
    site.jobs.advance(11)
    assert chain.result() == [1, 1]


@pytest.mark.parametrize("how", ["nothing to do", "by request", "it expired"])
def test_cancelled_step_cancels_the_chain(site, how):
    step = {
        "nothing to do": site.step("cancel"),
        "by request": site.echo.after(60).message(1),
        "it expired": site.echo.expires(datetime(2020, 1, 1).astimezone()).message(1),
    }[how]
    chain = site.send(step, site.step(2))
    site.jobs.run_due()
    for job in waiting(site.queue):
        site.queue.handle(job.id).cancel()
    site.jobs.advance(minutes=10)
    assert [each for each in site.ran if each != "cancel"] == ["clean up"]
    with pytest.raises(JobFailed, match=f"stage 1 of 2 failed: .* was cancelled: {how}") as caught:
        chain.result()
    assert caught.value.state == "cancelled"


@pytest.mark.parametrize(
    ("problem", "value", "count"),
    [
        ("more than max_body", "x" * 20_000, 60),
        ("results of its stage take more than", "x" * 60_000, 150),
        ("more than max_result", "x" * 70_000, 1),
        ("invalid argument 'pages'", 7, 1),
    ],
    ids=["argument", "stage", "result", "type"],
)
def test_stage_that_cannot_be_sent_fails_the_chain(site, problem, value, count):
    render = site.queue.job(name="render")(lambda: value)

    @site.queue.job()
    def join(pages: list[str]): ...

    chain = site.send([render.message()] * count, [site.step("other"), join.message(PREVIOUS)])
    DueJobs(site.queue).run_due()
    assert site.ran == ["clean up"]
    with pytest.raises(JobFailed, match=f"stage 2 of 2 cannot be sent .*{problem}"):
        chain.result()


def test_chain_succeeds_without_a_result_that_is_too_large(site):
    chain = site.send([site.step("x" * 60_000)] * 20)
    site.jobs.run_due()
    with pytest.raises(JobFailed, match="succeeded, but its result takes"):
        chain.result()
    assert "clean up" not in site.ran


class TestWorkerWithoutTheTasks:
    """The chain's worker has another client, which knows no task of the steps' queue."""

    @pytest.fixture
    def home(self, server_url, namespace):
        with Client.from_url(server_url, namespace=namespace) as other:
            yield other.jobs("home", deploy_wait=600)

    def run(self, client, site, home, *stages):
        chain = client.jobs("home").chain.send(*stages, on_failure=site.on_failure)
        for _ in range(len(stages) + 1):
            DueJobs(home).run_due()
            site.jobs.run_due()
        return chain

    def test_plain_data_and_the_last_result_need_no_task(self, client, site, home):
        @site.queue.job()
        def count() -> dict[str, int | None]:
            return {"rows": 3}

        @site.queue.job()
        def price(counts: dict[str, int | None], fee) -> Decimal:
            return counts["rows"] * fee

        chain = self.run(client, site, home, count.message(), price.message(PREVIOUS, Decimal(2)))
        assert repr(chain.result()) == "Decimal('6')"

    @pytest.mark.parametrize(
        ("hint", "value"),
        [(Counts, {"rows": 3}), (Sequence[int], [3]), (Mapping[str, int], {"rows": 3})],
    )
    def test_plain_data_needs_no_task_under_any_annotation(self, client, site, home, hint, value):
        @site.queue.job()
        def count() -> hint:
            return value

        chain = self.run(client, site, home, count.message(), site.step(PREVIOUS))
        assert chain.result() == value

    def test_step_that_is_sent_by_name_keeps_its_type(self, client, site, home):
        @site.queue.job()
        def price() -> Decimal:
            return Decimal("1.50")

        @site.queue.job()
        def create() -> Invoice:
            return Invoice(Decimal(1))

        received = []
        home.job(name="note")(lambda value: received.append(value))
        work, note = client.jobs("work"), client.jobs("home").task("note").message(PREVIOUS)
        self.run(client, site, home, work.task("price").message(), note)
        chain = self.run(client, site, home, work.task("create").message(), note)
        assert repr(received) == "[Decimal('1.50')]"
        assert "needs the sender's task 'create'" in chain.status().counts.reason

    def test_other_values_wait_for_a_worker_that_knows_their_types(self, client, site, home):
        @site.queue.job()
        def price() -> Decimal:
            return Decimal("1.10")

        queue = client.jobs("home")
        chain = queue.chain.send(price.message(), site.step(PREVIOUS), on_failure=site.on_failure)
        DueJobs(home).run_due()
        site.jobs.run_due()
        with home.worker():
            until_sync(lambda: "import that task" in chain.status().counts.reason)
            assert chain.status().state != "dead"
        DueJobs(queue).advance(10)
        site.jobs.run_due()
        assert repr(site.ran) == "[Decimal('1.10')]"

    def test_chain_fails_when_the_wait_is_over(self, client, site, home):
        chain = self.run(client, site, home, site.step(Decimal(1)), site.step(PREVIOUS))
        assert site.ran == [Decimal(1), "clean up"]
        assert "needs the sender's task 'echo' of queue 'work'" in chain.status().counts.reason


# -- Cancellation


def test_cancel_removes_the_waiting_steps_and_lets_running_ones_finish(site):
    @site.queue.job()
    def stop(id):
        site.ran.append(site.queue.handle(id).cancel())

    parts = [site.step(1), stop.message("mailing"), *map(site.step, range(2, 300))]
    site.queue.chain.named("mailing").send(parts, site.step("last"), on_failure=site.on_failure)
    site.jobs.advance(minutes=10)
    assert site.ran == [1, "cancelled"]
    counts = site.queue.count()
    assert (counts.ready, counts.due, counts.dead) == (0, 0, 0)


def test_cancel_with_running_also_stops_a_running_step(site):
    started, may_end = [], threading.Event()

    @site.queue.job()
    def slow():
        started.append(this_job().id)
        may_end.wait(TIMEOUT)

    chain = site.send(slow.message())
    with site.queue.worker():
        until_sync(lambda: started)
        assert chain.cancel(running=True)
        assert site.queue.handle(started[0]).status().state == "cancelled"
        may_end.set()


@pytest.mark.parametrize("is_protected", [True, False], ids=["safe", "control"])
@pytest.mark.parametrize("error", [ConnectionError(), Snooze(1)], ids=["retry", "snooze"])
def test_running_step_of_a_cancelled_chain_does_not_start_again(
    site, monkeypatch, error, is_protected
):
    if not is_protected:
        monkeypatch.setattr(Chains, "_cancel_with_chain", lambda *_: asyncio.sleep(0))

    @site.queue.job(backoff=1, expires=600)  # With an expiry, a retry also replaces the record.
    def charge():
        site.ran.append(this_job().id)
        if chain.cancel():
            raise error

    chain = site.send(charge.message())
    site.jobs.advance(5)
    assert len(site.ran) == (1 if is_protected else 2)
    assert site.queue.handle(site.ran[0]).status().state == (
        "cancelled" if is_protected else "done"
    )
    assert site.queue.count().retrying == 0


def test_replayed_step_keeps_its_retries_after_another_has_cancelled_the_chain(site):
    errors = [ConnectionError(), ValueError()]

    @site.queue.job(backoff=1, no_retry_on=ValueError)
    def flaky():
        site.ran.append(this_job().id)
        if errors:
            raise errors.pop()

    @site.queue.job()
    def give_up():
        raise Cancel("nothing to do")

    chain = site.send([flaky.message(), give_up.message()])
    site.jobs.run_due()
    assert chain.status().state == "cancelled"
    site.queue.dead.replay(site.ran[0])
    site.jobs.advance(5)
    assert site.queue.handle(site.ran[0]).status().state == "done"


@pytest.mark.parametrize("revokes", [False, True])
def test_cancel_meets_a_chain_that_is_sending_a_stage(site, monkeypatch, revokes):
    monkeypatch.setattr(cancel, "ATTEMPT_WAIT", 0 if revokes else TIMEOUT)
    chain, results = site.send(site.step(1), site.echo.after(60).message(2)), []
    canceller = threading.Thread(target=lambda: results.append(chain.cancel(running=revokes)))
    add = run.Run._add

    async def add_during_cancel(self, *arguments):
        if site.ran:
            canceller.start()
            canceller.join(TIMEOUT if revokes else 0.05)
        return await add(self, *arguments)

    monkeypatch.setattr(run.Run, "_add", add_during_cancel)
    site.jobs.run_due()
    canceller.join()
    assert results == ["stopped" if revokes else "cancelled"]
    assert not waiting(site.queue)


# -- Bad input


def test_bad_chains_are_refused_and_send_nothing(client, site, server_url):
    queue, echo, step = site.queue, site.echo, site.step
    keyed = queue.job(name="keyed", key=lambda order: order["id"])(lambda order: None)
    with Client.from_url(server_url) as other:
        foreign = other.jobs("work").task("echo").message(1)
    attempts = {
        "its key could drop": [
            lambda: queue.chain.send(keyed.message({"id": 1})),
            lambda: keyed.message(PREVIOUS),
        ],
        "id of its own": [
            lambda: queue.chain.send(echo.named("a").message(1)),
            lambda: queue.chain.send(step(1), echo.named("a").message(PREVIOUS)),
        ],
        "a chain cannot be a step": [lambda: queue.chain.send(queue.chain.message(step(1)))],
        "a chain has no": [
            lambda: queue.chain.expires(60),
            lambda: queue.chain.after(1).time_limit(60),
        ],
        "PREVIOUS can only be": [
            lambda: step([PREVIOUS]),
            lambda: step({"counts": PREVIOUS}),
            lambda: queue.chain.send([step(1), step(PREVIOUS)]),
            lambda: queue.chain.send(step(1), on_failure=step(PREVIOUS)),
            lambda: echo.send(PREVIOUS),
            lambda: queue.add_many([step(1), step(PREVIOUS)]),
        ],
        "must be the result of task.message": [
            lambda: queue.chain.send(echo),
            lambda: queue.chain.send("echo"),
            lambda: queue.chain.send([[step(1)]]),
            lambda: queue.chain.send(step(1), on_failure=[step(2)]),
        ],
        "another client": [lambda: queue.chain.send(foreign)],
        "only the keyword on_failure": [lambda: queue.chain.after(1).send(step(1), key="a")],
        "send several chains": [
            lambda: queue.chain.send(step(os.urandom(60_000)) for _ in range(20))
        ],
        "cannot be called directly": [lambda: queue.chain(step(1))],
    }
    for message, calls in attempts.items():
        for call in calls:
            with pytest.raises(Refused, match=message):
                call()
    assert queue.count().ready == 0
