"""Jobs that are sent in a transaction that has written."""

import asyncio
import contextlib
import dataclasses
import threading
from datetime import UTC, datetime, timedelta, timezone

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from fencepost import AsyncClient, Client, Unavailable
from fencepost.jobs import holding, protocol
from fencepost.jobs.scripts import SCRIPTS
from fencepost.port import run_sync
from fencepost.testing import DueJobs
from support.explore import mutate
from support.until import until_sync
from support.worlds import held_jobs
from support.worlds.held_jobs import WRITE, Site, elsewhere, same

database = held_jobs.database
writing = held_jobs.writing


@pytest.fixture(autouse=True)
def long_hold(monkeypatch):
    monkeypatch.setattr(holding, "HOLD_MS", 600_000)


@pytest.mark.parametrize("options", [{}, {"key": same}, {"concurrency": 1}])
@pytest.mark.parametrize("commits", [True, False])
def test_jobs_start_in_order_after_the_transaction(client, writing, options, commits):
    site = Site(client, **options)
    with contextlib.suppress(KeyError), writing():
        site.task.named("z").send(0)
        site.queue.add_many(site.task.named(f"{900 - n}").message(n) for n in range(1, 600))
        assert site.work_elsewhere() == []
        if not commits:
            raise KeyError
    assert not holding._open
    assert site.work_elsewhere() == [*range(600)]


def test_job_starts_before_the_commit_without_a_hold(client, writing, monkeypatch):
    monkeypatch.setattr(holding, "HOLD_MS", 0)
    site = Site(client)
    with writing():
        site.task.send(1)
        assert site.work_elsewhere() == [1]


def test_transaction_that_has_only_read_holds_nothing(client, database):
    site = Site(client)
    with database.begin() as connection:
        connection.execute(sa.text("SELECT * FROM notes"))
        assert site.task.send(1).status().state == "ready"


def test_job_waits_for_every_transaction(client, writing, tmp_path):
    site = Site(client)
    other = sa.create_engine(f"sqlite:///{tmp_path}/other.db")
    with other.begin() as connection:
        connection.execute(sa.text("CREATE TABLE notes (id INTEGER)"))
    with writing():
        with writing(other):
            job = site.task.send(1)
        assert job.status().state == "due"
    other.dispose()
    assert job.status().state == "ready"


def test_hold_ends_by_itself_and_the_job_runs_once(client, writing, monkeypatch):
    monkeypatch.setattr(holding, "HOLD_MS", 50)
    site = Site(client, key=same)
    with writing():
        site.task.send(1)
        until_sync(site.work_elsewhere)
    assert site.work() == [1]


def test_waiting_for_a_result_releases_only_that_job(client, writing):
    site = Site(client, key=same)
    with site.queue.worker(), writing():
        other = site.task.send(1)
        site.queue.handle(site.task.send(2).id).result(wait=30)
        assert other.status().state == "due"
    assert site.work() == [2, 1]


@pytest.mark.parametrize(
    "run",
    [
        Site.work,
        lambda site: DueJobs(site.queue).run_due(),
        lambda site: DueJobs(site.queue, inline=True).run_due(),
    ],
)
def test_burst_in_the_transaction_runs_a_held_job_once(client, writing, run):
    sender, site = Site(client, key=same), Site(client, key=same)
    with writing():
        sender.task.send(1)
        sender.task.send(1)
        run(site)
        assert site.ran == [1]
    assert site.work() == [1]


@pytest.mark.parametrize(("options", "runs"), [({"key": same}, 2), ({}, 1)])
def test_keyed_job_follows_the_commit_after_an_unrelated_burst(client, writing, options, runs):
    site = Site(client, **options)
    with writing():
        site.task.send(1)
        assert elsewhere(site.work) == [1]
    assert len(site.work()) == runs


@pytest.mark.parametrize(
    ("options", "runs"),
    [({}, 2), ({"unique": "pending"}, 2), ({"unique": "running"}, 1), ({"unique": 0.001}, 1)],
)
def test_send_that_met_a_duplicate_is_repeated(client, writing, options, runs):
    site = Site(client, key=same, **options)
    first = site.task.send(1)
    with writing():
        job = site.task.send(1)
        assert (job.id, job.verdict) == (first.id, "kept")
        assert site.work_elsewhere() == [1]
    assert len(site.work()) == runs


@pytest.mark.parametrize("change", [lambda job: job.cancel(), lambda job: job.move(seconds=0)])
def test_cancelled_or_moved_send_is_not_repeated(client, writing, change):
    site = Site(client, key=same)
    site.task.after(hours=1).send(1)
    with writing():
        assert change(site.task.send(1))
        before = [*site.work_elsewhere()]
    assert site.work() == before


def test_send_is_not_repeated_if_another_process_has_cancelled_its_duplicate(client, writing):
    site = Site(client, key=same)
    site.task.after(hours=1).send(1)
    with writing():
        job = site.task.send(1)
        run_sync(protocol.cancel(client.port, site.queue.binding.context, job.id, False, 30))
    assert site.work() == []


@pytest.mark.parametrize("meets_duplicate", [True, False])
def test_end_of_transaction_does_not_undo_a_later_debounced_send(client, writing, meets_duplicate):
    site = Site(client, key=lambda n: "all", debounce=0.001)
    if meets_duplicate:
        site.task.send(0)
    with writing():
        site.task.send(1)
        assert site.work_elsewhere() == []
        assert elsewhere(site.task.send, 2).verdict == "moved"
        until_sync(site.work_elsewhere)
        elsewhere(site.task.send, 3)
    until_sync(lambda: site.work()[1:])
    assert site.ran == [2, 3]


@pytest.mark.parametrize("meets_duplicate", [True, False])
@pytest.mark.parametrize(
    ("later", "ran"), [([1], [1, 1]), ([2, 1], [1, 1]), ([2], [2]), ([1, 2], [2])]
)
def test_debounced_send_is_repeated_only_if_its_arguments_are_the_latest(
    client, writing, meets_duplicate, later, ran
):
    site = Site(client, key=lambda n: "all", debounce=0.001)
    if meets_duplicate:
        site.task.send(0)
    with writing():
        site.task.send(1)
        site.queue.before_send(lambda _, headers: headers.update(trace="other"))
        elsewhere(site.queue.add_many, [site.task.message(n) for n in later])
        until_sync(site.work_elsewhere)
    assert site.work() == ran


@pytest.mark.parametrize("checks", [True, False], ids=["safe", "control"])
def test_repeat_tells_the_time_zones_of_arguments_apart(client, writing, checks):
    site = Site(client, key=lambda n: "all", debounce=0.001)
    binding = site.queue.binding
    if not checks:
        scripts = mutate(SCRIPTS, "add", "not is_latest_call(q, record, key)", "false")
        binding.context = dataclasses.replace(binding.context, scripts=scripts)
    now = datetime.now(UTC)
    with writing():
        site.task.send(now)
        elsewhere(site.task.send, now.astimezone(timezone(timedelta(hours=2))))
        until_sync(site.work_elsewhere)
    assert len(site.work()) == (1 if checks else 2)


def test_repeat_follows_a_debounced_job_that_is_still_running(client, database):
    queue, seen = client.jobs("q"), []
    has_read, has_committed = threading.Event(), threading.Event()

    @queue.job(key=same, debounce=0.001)
    def index(n):
        seen.append(has_committed.is_set())
        has_read.set()
        has_committed.wait(30)

    with queue.worker():
        with database.begin() as connection:
            connection.execute(WRITE)
            index.send(1)
            elsewhere(index.send, 1)
            assert has_read.wait(30)
        has_committed.set()
        until_sync(lambda: seen == [False, True])


def test_undisturbed_debounced_send_runs_once(client, writing):
    site = Site(client, key=same, debounce=0.001)
    with site.queue.worker(), writing():
        site.task.send(1).result(wait=30)
        site.task.send(2)
    until_sync(lambda: site.work()[1:])
    assert site.ran == [1, 2]


def test_hold_does_not_revive_an_expired_job(client, writing):
    site = Site(client, expires=60)
    with writing():
        site.task.at(datetime.now(UTC) - timedelta(hours=3)).send(1)
        site.task.send(2)
    assert site.work() == [2]


def test_waiting_for_each_result_keeps_the_order(client, writing):
    site = Site(client)
    with site.queue.worker(), writing():
        for job in [site.task.send(1), site.task.send(2)]:
            job.result(wait=30)
        assert site.ran == [1, 2]


def test_delayed_job_is_held_and_keeps_its_own_time(client, writing):
    site = Site(client)
    at = datetime.now(UTC) + timedelta(seconds=100)
    now = run_sync(protocol.server_time_ms(client.port)) / 1000
    with writing():
        jobs = [site.task.after(100).send(1), site.task.at(at).send(2)]
        late = site.task.after(hours=1).send(3)
        assert all(job.status().at > now + 500 for job in jobs)
    assert all(at.timestamp() - 0.002 <= job.status().at < now + 500 for job in jobs)
    assert late.status().at >= now + 3600


def test_hold_ends_well_before_a_deadline(client, writing):
    site = Site(client)
    now = datetime.now(UTC)
    with writing():
        held = site.task.expires(now + timedelta(seconds=200)).send(1)
        urgent = site.task.expires(now + timedelta(seconds=0.9)).send(2)
        assert now.timestamp() + 90 < held.status().at < now.timestamp() + 150
        assert urgent.status().state == "ready"


@pytest.mark.parametrize("checks", [True, False], ids=["safe", "control"])
def test_release_leaves_a_job_that_another_process_has_moved(client, writing, checks):
    site = Site(client)
    binding = site.queue.binding
    if not checks:
        scripts = mutate(SCRIPTS, "release", " and stored_ms <= until_ms + SPILL_MS", "")
        binding.context = dataclasses.replace(binding.context, scripts=scripts)
    with writing():
        job = site.task.send(1)
        run_sync(protocol.move(client.port, binding.context, job.id, "+7200000"))
    assert job.status().state == ("due" if checks else "ready")


def test_failed_release_keeps_the_job_and_the_commit(client, writing, monkeypatch, caplog):
    async def fail(*_):
        raise Unavailable("down")

    site = Site(client)
    monkeypatch.setattr(protocol, "release", fail)
    with writing():
        job = site.task.send(1)
    assert job.status().state == "due"
    assert "failed at the end of a transaction" in caplog.text


def test_job_is_released_after_its_client_or_event_loop_has_ended(
    client, server_url, namespace, writing
):
    async def send():
        async with AsyncClient.from_url(server_url, namespace=namespace) as own:
            await Site(own).task.send(2)

    site = Site(client)
    with writing():
        with Client.from_url(server_url, namespace=namespace) as own:
            Site(own).task.send(1)
        asyncio.run(send())
        assert site.work_elsewhere() == []
    assert site.work_elsewhere() == [1, 2]


@pytest.mark.anyio
async def test_async_send_waits_for_async_and_sync_transactions(aclient, database, writing):
    site = Site(aclient)
    engine = create_async_engine(database.url.set(drivername="sqlite+aiosqlite"))
    async with engine.begin() as connection:
        await connection.execute(WRITE)
        job = await site.task.send(1)
        assert (await job.status()).state == "due"
    await engine.dispose()
    assert (await job.status()).state == "ready"
    with writing():
        job = await site.task.send(2)
        assert (await job.status()).state == "due"
    assert (await job.status()).state == "ready"
