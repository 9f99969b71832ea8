"""Schedules on a real server. The tests move the watermark, because they cannot set the clock."""

from __future__ import annotations

import asyncio
import dataclasses
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from fencepost import AsyncClient, Client
from fencepost._core.port import run_sync
from fencepost.errors import Refused, ServerError, Unavailable
from fencepost.jobs import this_job
from fencepost.jobs.cron import registry
from fencepost.jobs.cron.expression import Cron
from fencepost.jobs.cron.schedule import (
    MAX_CATCH_UP,
    MISSED_AFTER,
    SCRIPT,
    Schedule,
    ScheduleResult,
    ScheduleState,
    TooEarly,
    enqueue_due,
)
from fencepost.jobs.worker import maintenance
from support.explore import mutate_script
from support.until import until, until_sync
from support.worlds.jobs import QueueDriver, make_record

HOUR = 3_600_000


def ms(text: str) -> int:
    return int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp() * 1000)


def nightly(**options: Any) -> Schedule:
    return Schedule(
        name="nightly", cron=Cron("30 2 * * *", "America/New_York"), record=make_record(), **options
    )


@pytest.fixture
def hourly() -> str:
    """An hourly cron expression whose next run is 30 minutes away, so none starts during a test."""
    return f"{(datetime.now(UTC).minute + 30) % 60} * * * *"


# -- Selecting the runs


@pytest.mark.parametrize(
    ("missed", "overlap", "expected"),
    [
        ("one", "skip", ["08 07:00"]),
        ("all", "allow", ["07 07:30", "08 07:00"]),
        ("skip", "skip", []),
    ],
)
def test_missed_option_selects_the_runs_after_an_outage(
    missed: str, overlap: str, expected: list[str]
) -> None:
    """The outage lasts from Friday to Sunday, and includes the night without a 02:30."""
    schedule = nightly(missed=missed, overlap=overlap)
    times, latest, count = schedule.due_runs(ms("2026-03-06T12:00"), ms("2026-03-08T12:00"))
    assert [f"{datetime.fromtimestamp(at / 1000, UTC):%d %H:%M}" for at in times] == expected
    assert (latest, count) == (ms("2026-03-08T07:00"), 2)
    assert schedule.due_runs(latest, ms("2026-03-08T12:00")) == ([], 0, 0)
    assert schedule.next_ms(latest) == ms("2026-03-09T06:30")


def test_recent_run_is_not_missed() -> None:
    schedule, at = nightly(missed="skip"), ms("2026-03-09T06:30")
    assert schedule.due_runs(at - 1, at - 1) == ([], 0, 0)
    assert schedule.due_runs(at - 1, at)[0] == [at]
    assert schedule.due_runs(at - HOUR, at + int(MISSED_AFTER * 1000))[0] == [at]
    assert schedule.due_runs(at - HOUR, at + int(MISSED_AFTER * 1000) + 1)[0] == []


def test_catch_up_is_bounded() -> None:
    now = ms("2026-03-09T06:30")
    every = Schedule(name="x", cron=Cron("* * * * *"), missed="all", overlap="allow")
    times, latest, count = every.due_runs(now - 24 * HOUR, now)
    assert (len(times), latest, count) == (MAX_CATCH_UP, now, 24 * 60)
    assert every.due_runs(1, now)[2] == 31 * 24 * 60  # longer outages are not counted


def test_run_id_consists_of_name_and_utc_time() -> None:
    first, second = (datetime(2026, 11, 1, hour, 30, tzinfo=UTC) for hour in (5, 6))
    schedule = dataclasses.replace(nightly(), cron=Cron("*/30 * * * *", "America/New_York"))
    assert schedule.id(first) == nightly().id(first) == "nightly@2026-11-01T053000Z"
    assert schedule.id(first) != schedule.id(second)
    assert schedule.id(first.astimezone(schedule.cron.zone)) == schedule.id(first)
    assert schedule.key != nightly().key


# -- on the server ----------------------------------------------------------------------------------


def enqueue_runs(
    driver: QueueDriver, schedule: Schedule, *times: int, since: int = 0, upto: int = 0
) -> Any:
    keys = driver.keys
    args: list[Any] = [schedule.key, since, upto, 250, 86_400_000, 31 * 24 * HOUR, 0]
    for at in times:
        args += (schedule.id(datetime.fromtimestamp(at / 1000, UTC)), at, schedule.record)
    return driver.run(SCRIPT((*keys.enqueue, keys.schedules), args))


def now_of(driver: QueueDriver) -> int:
    seconds, micros = driver.client.command("TIME")
    return int(seconds) * 1000 + int(micros) // 1000


def test_run_is_enqueued_once(driver: QueueDriver) -> None:
    now = now_of(driver)
    entered = enqueue_runs(driver, nightly())
    assert now <= entered.seen_ms <= entered.now_ms
    later = entered.seen_ms - HOUR
    assert driver.client.command("ZADD", driver.keys.schedules, later - HOUR, nightly().key) == 0
    assert enqueue_runs(driver, nightly(), later, upto=later).codes == "C"
    assert enqueue_runs(driver, nightly(), later, upto=later).codes == "H"
    assert driver.status(nightly().id(datetime.fromtimestamp(later / 1000, UTC))).state == "ready"


def test_run_is_not_enqueued_early(driver: QueueDriver) -> None:
    """The scheduler read a time that is an hour ahead. The mutant lacks the check."""
    at = now_of(driver) + HOUR
    assert isinstance(enqueue_runs(driver, nightly(), at, upto=at), TooEarly)
    assert driver.remaining_keys() == set()
    mutant = SCRIPT.with_text(
        SCRIPT.plain.replace("if upto_ms > now_ms then return {'EARLY', now_ms} end", "")
    )
    assert mutant.plain != SCRIPT.plain
    keys = driver.keys
    args = [nightly().key, at - 1, at, 250, 86_400_000, HOUR, 0, "x", at, make_record()]
    assert driver.run(mutant((*keys.enqueue, keys.schedules), args)).codes == "C"


def test_scheduler_restores_a_lost_watermark(driver: QueueDriver, hourly: str) -> None:
    now = now_of(driver)
    state = ScheduleState(dataclasses.replace(nightly(), cron=Cron(hourly)), mark_ms=now - 5 * HOUR)
    run_sync(enqueue_due(driver.io, driver.queue, [state]))
    assert (state.added, state.mark_ms > now - HOUR) == (1, True)
    assert run_sync(enqueue_due(driver.io, driver.queue, [state])) <= 60
    other = ScheduleState(state.schedule, mark_ms=now - 5 * HOUR)  # A second scheduler lags behind.
    run_sync(enqueue_due(driver.io, driver.queue, [other]))
    assert (other.added, other.skipped, other.mark_ms) == (0, 0, state.mark_ms)


def test_new_schedule_starts_now_and_unused_watermarks_expire(
    driver: QueueDriver, hourly: str
) -> None:
    every = dataclasses.replace(nightly(), cron=Cron(hourly))
    state = ScheduleState(every)
    rest = run_sync(enqueue_due(driver.io, driver.queue, [state]))
    assert (state.added, 0 < rest <= 60) == (0, True)
    old = now_of(driver) - 32 * 24 * HOUR
    driver.client.command("ZADD", driver.keys.schedules, old, "gone 0 * * * *|UTC")
    enqueue_runs(driver, every)
    assert driver.client.command("ZRANGE", driver.keys.schedules, 0, -1) == [every.key.encode()]


def test_changed_expression_does_not_catch_up(driver: QueueDriver, hourly: str) -> None:
    """Old and new workers overlap during a rolling deployment."""
    now = now_of(driver)
    old = ScheduleState(dataclasses.replace(nightly(), cron=Cron(hourly)), mark_ms=now - 10 * HOUR)
    run_sync(enqueue_due(driver.io, driver.queue, [old]))
    new = ScheduleState(dataclasses.replace(nightly(), cron=Cron(hourly.replace("*", "*/1", 1))))
    run_sync(enqueue_due(driver.io, driver.queue, [new]))
    assert (old.added, new.added) == (1, 0)
    assert new.mark_ms >= now
    # A run that both expressions share is deduplicated by its id.
    new.mark_ms = now - HOUR
    driver.client.command("ZADD", driver.keys.schedules, now - HOUR, new.schedule.key)
    new.next_ms = 0
    run_sync(enqueue_due(driver.io, driver.queue, [new]))
    assert (new.added, new.skipped) == (0, 1)


async def test_scheduler_logs_failures_and_recovers(
    aclient, monkeypatch, caplog, hourly: str
) -> None:
    caplog.set_level("INFO", "fencepost.jobs")
    jobs, ran = aclient.jobs("mail"), []
    jobs.cron(hourly)(lambda: ran.append(1))
    await simulate_outage(aclient, jobs, 3)
    errors = [Unavailable("down"), ServerError("ERR broken"), RuntimeError("a bug")]

    async def flaky(*args):
        if errors:
            raise errors.pop()
        return await enqueue_due(*args)

    monkeypatch.setattr(maintenance, "enqueue_due", flaky)
    async with jobs.worker():
        await until(lambda: ran and "recovered" in caplog.text)
    assert all(message in caplog.text for message in ("down", "ERR broken", "a bug"))


# -- The public API


def simulate_outage(client: Any, jobs: Any, hours: int) -> Any:
    """Move the watermark back, as if no worker had run for ``hours``."""
    [schedule] = jobs.tasks.schedules
    now = datetime.now(UTC) - timedelta(hours=hours)
    keys = jobs.binding.context.keys
    return client.command("ZADD", keys.schedules, int(now.timestamp() * 1000), schedule.key)


def test_worker_catches_up_on_a_missed_run(client: Client, hourly: str) -> None:
    jobs, ran = client.jobs("mail"), []

    @jobs.cron(hourly, tz="Europe/Berlin")
    def tidy() -> None:
        ran.append(1)

    assert tidy.schedule.missed == "one"
    simulate_outage(client, jobs, 10)
    worker = jobs.worker()
    worker.run(burst=True, signals=False)
    assert ran == [1]
    assert worker.counts["scheduled"] == 1
    tidy()
    assert ran == [1, 1]


async def test_many_workers_enqueue_each_run_once(aclient: AsyncClient, hourly: str) -> None:
    jobs, ran = aclient.jobs("mail"), []

    @jobs.cron(hourly, missed="all")
    async def tidy() -> None:
        ran.append(1)

    await simulate_outage(aclient, jobs, 20)
    workers = [jobs.worker(name=f"w{n}") for n in range(5)]
    tasks = [asyncio.create_task(worker.run(signals=False)) for worker in workers]
    await until(lambda: len(ran) >= 20)
    for worker in workers:
        worker.stop()
    await asyncio.gather(*tasks)
    assert len(ran) == 20
    assert sum(worker.counts["scheduled"] for worker in workers) == len(ran)


async def test_overlapping_run_is_skipped(aclient: AsyncClient, hourly: str) -> None:
    jobs, ran, go = aclient.jobs("mail"), [], asyncio.Event()

    @jobs.cron(hourly)
    async def tidy() -> None:
        ran.append(1)
        await go.wait()

    await simulate_outage(aclient, jobs, 3)
    first = jobs.worker()
    task = asyncio.create_task(first.run(signals=False))
    await until(lambda: ran == [1])
    await simulate_outage(aclient, jobs, 3)
    # Forget the run's id, so that only the overlap check applies.
    keys = jobs.binding.context.keys
    await aclient.command("DEL", keys.remembered)
    state = ScheduleState(tidy.schedule)
    await enqueue_due(aclient.port, jobs.binding.context, [state])
    assert (state.added, state.skipped) == (0, 1)
    go.set()
    first.stop()
    await task
    assert ran == [1]


def test_preview_lists_the_next_runs_in_the_schedules_zone(client: Client) -> None:
    jobs = client.jobs("mail")

    @jobs.cron("30 2 * * *", tz="America/New_York")
    def nightly() -> None: ...

    times = nightly.preview(2, datetime(2026, 3, 8, tzinfo=UTC))
    assert [f"{at:%d %H:%M %z}" for at in times] == ["08 03:00 -0400", "09 02:30 -0400"]
    assert nightly.preview(1)[0] > datetime.now(UTC)
    with pytest.raises(Refused, match="has no time zone"):
        nightly.preview(1, datetime(2026, 3, 8))


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"tz": "Mars/Olympus"}, "unknown time zone"),
        ({"missed": "two"}, "missed"),
        ({"overlap": "some"}, "overlap"),
        ({"missed": "all", "overlap": "skip"}, "overlap"),
        ({"unique": "pending"}, "unique"),
        ({"retries": -1}, "retries"),
    ],
)
def test_invalid_schedule_options_are_rejected(client: Client, options: Any, why: str) -> None:
    with pytest.raises(Refused, match=why):
        client.jobs("mail").cron("0 * * * *", **options)


def test_a_function_that_needs_arguments_is_refused(client: Client) -> None:
    with pytest.raises(Refused, match="missing a required argument: 'user'"):

        @client.jobs("mail").cron("0 * * * *")  # type: ignore[arg-type]
        def welcome(user: int) -> None: ...


def test_replies_are_parsed() -> None:
    assert SCRIPT.parse([b"EARLY", 7]) == TooEarly(7)
    assert SCRIPT.parse([b"SEEN", 7, 8, b"CH"]) == ScheduleResult(7, 8, "CH")


def test_rollback_does_not_repeat_the_runs_of_the_other_expression(driver: QueueDriver) -> None:
    unguarded = mutate_script(SCRIPT, "if since_ms == 0 then", "if false then")
    now = now_of(driver)
    old = dataclasses.replace(nightly(), cron=Cron(f"0 {(now // HOUR + 12) % 24} * * *"))
    replacement = dataclasses.replace(old, cron=Cron("1 1 * * *"))
    unrelated = dataclasses.replace(replacement, name="nightly2")
    for script, other, added in (
        (SCRIPT, replacement, 0),
        (unguarded, replacement, 1),
        (SCRIPT, unrelated, 1),
    ):
        driver.client.command("DEL", driver.keys.schedules, *driver.keys.all)
        driver.client.command(
            "ZADD", driver.keys.schedules, now - 72 * HOUR, old.key, now, other.key
        )
        state = ScheduleState(old)
        run_sync(enqueue_due(driver.io, driver.queue, [state], script))
        assert state.added == added


def test_stacked_interval_schedules_with_arguments(client: Client) -> None:
    jobs, ran = client.jobs("mail"), set()

    @jobs.every(1, name="eu", args=["eu"])
    @jobs.every(timedelta(seconds=1), name="us", kwargs={"region": "us"})
    async def sync(region: str) -> None:
        ran.add((region, this_job().id.partition("@")[0]))

    start = datetime(2030, 1, 1, tzinfo=UTC)
    assert [at.second for at in sync.preview(3, start)] == [1, 2, 3]
    assert sync.schedule.due_runs(0, 24 * HOUR + 1) == ([24 * HOUR], 24 * HOUR, 86_400)
    with jobs.worker():
        until_sync(lambda: ran == {("eu", "eu"), ("us", "us")})
    with pytest.raises(Refused, match="interval"):
        jobs.every(0.5)


def test_skipped_and_missed_runs_are_logged(client: Client, caplog, hourly: str) -> None:
    jobs = client.jobs("mail")
    jobs.cron(hourly, name="tidy")(lambda: None).after(days=1).send()
    simulate_outage(client, jobs, 5)
    worker = jobs.worker()
    worker.run(burst=True)
    assert worker.counts["skipped"] == 1
    assert worker.counts["missed"] == 4
    assert caplog.text.count("schedule tidy skipped") == 2


@pytest.mark.parametrize("has_other", [False, True])
def test_schedule_that_is_declared_after_the_start_runs(client, monkeypatch, has_other):
    monkeypatch.setattr("fencepost.jobs.cron.schedule.CHECK_INTERVAL", 3600)
    monkeypatch.setattr(maintenance, "INTERVAL", 3600)
    queue, ran = client.jobs("q"), []

    def listed():
        return [each.name for each in run_sync(registry.read(client.port, queue.binding.context))]

    if has_other:
        queue.cron("0 3 29 2 *", name="rare")(lambda: None)
    with queue.worker():
        queue.job(name="first")(lambda: None).send().result(wait=30)
        queue.every(1, name="late")(lambda: ran.append(1))
        until_sync(lambda: ran and "late" in listed())
    assert not queue.tasks.schedule_listeners


def test_burst_catches_up_on_a_schedule_that_its_job_declares(client, hourly):
    earlier, queue, ran = client.jobs("mail"), client.jobs("mail"), []
    earlier.cron(hourly, name="tidy")(lambda: None)
    simulate_outage(client, earlier, 5)

    @queue.job()
    def import_module():
        queue.cron(hourly, name="tidy")(lambda: ran.append(1))

    import_module.send()
    queue.worker().run(burst=True, signals=False)
    assert ran == [1]


APP = """
from fencepost import Client
queue = Client.from_url({!r}, namespace={!r}, timeout=30).jobs("q")

@queue.on_startup
def import_module():
    queue.every(1, name="late")(lambda: None)
"""


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no --processes")
def test_schedule_that_only_a_child_process_declares_is_reported(server_url, namespace, tmp_path):
    (tmp_path / "app.py").write_text(APP.format(server_url, namespace))
    command = [sys.executable, "-m", "fencepost", "jobs", "work", "app:queue", "--burst"]
    done = subprocess.run([*command, "--processes", "1"], cwd=tmp_path, capture_output=True)
    assert b"schedule 'late' is declared in a child" in done.stderr


def test_late_startup_hook_is_refused(client):
    queue = client.jobs("q")
    with queue.worker():
        until_sync(lambda: queue.tasks.schedulers)
        with pytest.raises(Refused, match="after its worker has started"):
            queue.on_startup(lambda: None)
    queue.on_startup(lambda: None)


def test_run_now_refuses_a_schedule_that_is_removed_between_its_reads(client, monkeypatch):
    queue = client.jobs("q")
    queue.cron("@yearly", name="report")(lambda: None)
    queue.worker().run(burst=True)
    context = queue.binding.context
    assert run_sync(registry.run_now(client.port, context, "report"))[1]
    read = registry.read

    async def read_and_remove(*args):
        schedules = await read(*args)
        client.command("HDEL", context.keys.head, "schedule report")
        return schedules

    monkeypatch.setattr(registry, "read", read_and_remove)
    with pytest.raises(Refused, match="no schedule 'report'"):
        run_sync(registry.run_now(client.port, context, "report"))
