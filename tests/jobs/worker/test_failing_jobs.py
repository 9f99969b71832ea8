"""Cross each task option with a handler that fails, fails for an hour, overruns or hangs."""

import dataclasses
import gc
import subprocess
import sys
import threading
import weakref

import pytest
from sqlalchemy import QueuePool, create_engine

from fencepost import WaitTimeout
from fencepost._core.port import run_sync
from fencepost.jobs import Backoff, JobFailed, RateLimit, Snooze, TaskOptions, this_job
from fencepost.jobs.worker import attempts as worker_attempts
from fencepost.operations.queues import read_queue
from fencepost.testing import DueJobs
from support.releases import PREVIOUS_RELEASE, release_env
from support.until import until_sync
from support.worlds.jobs import keys_of

KEYED = {"key": lambda version: "document"}
SLOW = Backoff(1500, factor=1, jitter=0)  # Attempts start after 0, 25, 50 and 75 minutes.
# The options, and the attempts of a job that fails for 80 minutes.
OPTIONS = {
    "name": ({"name": "other"}, 4),
    "retries": ({"retries": 1}, 2),
    "backoff": ({"backoff": Backoff(1400, factor=1, jitter=0)}, 4),
    "retry_on": ({"retry_on": OSError}, 4),
    "no_retry_on": ({"no_retry_on": OSError}, 1),
    "lease": ({"lease": 3600}, 4),
    "time_limit": ({"time_limit": 600}, 4),
    "expires": ({"expires": 2000}, 2),
    "crashes": ({"crashes": 1}, 4),
    "priority": ({"priority": 0}, 4),
    "unique": ({"unique": "running", **KEYED}, 4),
    "debounce": ({"debounce": 0.001, **KEYED}, 4),
    "result_ttl": ({"result_ttl": 0}, 4),
    "concurrency": ({"concurrency": 1}, 4),
    "rate_limit": ({"rate_limit": RateLimit(5, per=1)}, 4),
    "ignore_fields": ({"ignore_fields": "*"}, 4),
}


class Upload:
    pass


class Site:
    """A task whose version 0 is faulty, next to a healthy task."""

    def __init__(self, client, **options):
        self.client = client
        self.queue = client.jobs("q")
        self.advance = DueJobs(self.queue, concurrency=1).advance
        self.attempts = []
        self.effects = []
        self.uploads = weakref.WeakSet()
        self.fault = self.fail
        self.healthy = self.queue.job(name="healthy")(lambda: "ok")

        def save(version):
            upload = Upload()
            self.uploads.add(upload)
            if version == 0:
                self.attempts.append(this_job())
                self.fault()
            self.effects.append(version)

        self.task = self.queue.job(**{"backoff": SLOW, **options})(save)
        self.job = self.task.send(0)

    def fail(self):
        raise OSError("the provider is down")

    def report(self):
        return run_sync(read_queue(self.client, "q"))

    def stored_bytes(self):
        return sum(self.client.command("MEMORY", "USAGE", key) or 0 for key in keys_of(self.client))


@pytest.fixture
def no_cycle_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def engine(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/site.db", poolclass=QueuePool)
    yield engine
    engine.dispose()


def hold_connection(engine, proceed):
    with engine.connect():
        proceed.wait(120)


def wait_for_polls(worker):
    polls = worker.counts["turns"]
    until_sync(lambda: worker._loop.wake_threadsafe() or worker.counts["turns"] > polls + 3)


def test_table_has_every_option():
    assert set(OPTIONS) == {field.name for field in dataclasses.fields(TaskOptions)}


@pytest.mark.parametrize("recovers", [False, True], ids=["always", "for an hour"])
@pytest.mark.parametrize("option", OPTIONS)
def test_handler_that_fails(client, caplog, no_cycle_collector, option, recovers):
    options, attempts = OPTIONS[option]
    site = Site(client, **options)
    other = site.healthy.send()
    site.advance(1)
    assert other.result() == "ok"
    report = site.report()
    assert (report.retrying, report.dead) == ((1, 0) if attempts > 1 else (0, 1))
    assert (report.last_error.id, report.last_error.task) == (site.job.id, site.task.name)
    assert "in fail" in report.last_error.traceback
    assert [record.levelname for record in caplog.records if record.exc_info] == ["ERROR"]
    with pytest.raises((WaitTimeout, JobFailed), match="provider is down"):
        site.job.result()
    site.advance(hours=1)
    if recovers:
        site.fault = lambda: None
    site.advance(minutes=20)
    assert len(site.attempts) == attempts
    assert site.effects == ([0] if recovers and attempts == 4 else [])
    assert site.report().retrying == (not recovers and attempts == 4)
    assert not site.uploads
    assert site.stored_bytes() < 20_000


@pytest.mark.parametrize("hangs", [False, True], ids=["overruns", "hangs"])
@pytest.mark.parametrize("option", OPTIONS)
def test_handler_that_exceeds_its_time_limit(client, caplog, monkeypatch, engine, option, hangs):
    monkeypatch.setattr(worker_attempts, "MIN_HANG_TIME", 0 if hangs else 3600)
    site = Site(client, **{**OPTIONS[option][0], "time_limit": 0.02, "backoff": Backoff(0)})
    proceed = threading.Event()
    site.fault = lambda: hold_connection(engine, proceed)
    with site.queue.worker(concurrency=1) as worker:
        try:
            until_sync(lambda: site.attempts and site.attempts[0].lost)
            until_sync(engine.pool.checkedout)
            other = site.healthy.send()
            if hangs:
                until_sync(lambda: site.report().overrunning == 1)
                assert other.result(wait=60) == "ok"
                assert site.advance(0) == 0
                assert site.job.status().state == "running"
            else:
                wait_for_polls(worker)
                assert other.status().state == "ready"
            assert (worker.healthy, engine.pool.checkedout()) == (not hangs, 1)
        finally:
            proceed.set()
        until_sync(lambda: worker.healthy and other.status().state == "done")
    assert ("is hung" in caplog.text, engine.pool.checkedout()) == (hangs, 0)
    assert (len(site.attempts), site.effects) == (1, [0])
    assert "exceeded its time_limit" in caplog.text
    assert "in hold_connection" in caplog.text or not hangs
    report = site.report()
    assert report.overrunning == report.running == report.ready == report.retrying == 0
    assert not site.uploads
    assert site.stored_bytes() < 20_000


@pytest.mark.parametrize("waits", [True, False], ids=["waits", "control"])
def test_slow_jobs_hold_no_more_connections_than_slots(client, engine, monkeypatch, waits):
    monkeypatch.setattr(worker_attempts, "MIN_HANG_TIME", 3600 if waits else 0)
    site = Site(client, time_limit=0.02)
    proceed = threading.Event()
    site.fault = lambda: hold_connection(engine, proceed)
    site.queue.add_many([site.task.message(0) for _ in range(4)])
    expected = 2 if waits else 5
    with site.queue.worker(concurrency=2) as worker:
        try:
            until_sync(lambda: worker.abandoned == engine.pool.checkedout() == expected)
            wait_for_polls(worker)
            assert worker.counts["begun"] == expected
        finally:
            proceed.set()
    until_sync(lambda: not engine.pool.checkedout())


@pytest.mark.parametrize("waiting", [0, 1])
def test_burst_waits_for_the_slot_of_a_slow_thread_only_if_a_job_is_due(
    client, monkeypatch, waiting
):
    monkeypatch.setattr(worker_attempts, "MIN_HANG_TIME", 0 if waiting else 3600)
    site = Site(client, time_limit=0.02)
    proceed = threading.Event()
    site.fault = lambda: proceed.wait(120)
    others = [site.healthy.send() for _ in range(waiting)]
    try:
        site.queue.worker(concurrency=1, grace=0).run(burst=True)
        assert [job.status().state for job in others] == ["done"] * waiting
        assert site.job.status().state == "running"
    finally:
        proceed.set()
    until_sync(lambda: site.job.status().state != "running")


def test_thread_keeps_its_slot_through_an_outage_until_it_is_cancelled(client):
    site = Site(client, time_limit=600, lease=3600)
    proceed = threading.Event()
    site.fault = lambda: proceed.wait(120)
    with site.queue.worker(concurrency=1) as worker:
        try:
            until_sync(lambda: site.attempts)
            other = site.healthy.send()
            site.attempts[0].renewed_at -= 3600
            until_sync(lambda: worker.counts["lost"])
            wait_for_polls(worker)
            assert other.status().state == "ready"
            assert site.job.cancel(running=True)
            site.attempts[0].due = 0
            assert other.result(wait=60) == "ok"
        finally:
            proceed.set()


def test_job_that_fails_until_its_deadline_reports_its_last_error(client, caplog):
    site = Site(client, expires=2000)
    site.advance(hours=1)
    with pytest.raises(JobFailed, match=r"expired.*OSError: the provider is down$"):
        site.job.result()
    assert [record.levelname for record in caplog.records].count("ERROR") == 1
    assert "expired" in caplog.messages[-1]
    assert "in fail" in caplog.messages[-1]


@pytest.mark.parametrize("expired", [True, False])
def test_expired_dead_job_is_not_replayed(client, caplog, expired):
    site = Site(client, expires=2000 if expired else 9000, retries=1)
    site.advance(hours=1)
    assert site.queue.dead.replay(site.job.id, keep_expired=True) == (not expired)
    assert site.job.status().state == ("dead" if expired else "ready")
    assert ("were not replayed" in caplog.text) == expired


def test_replay_empties_the_dead_set_and_reports_an_expired_job(client, caplog):
    site = Site(client, expires=2000, retries=1)
    site.advance(hours=1)
    assert site.queue.dead.replay(site.job.id) == 1
    assert site.queue.dead.list() == []
    assert "will be cancelled" in caplog.text


def test_handler_that_stops_when_asked_has_timed_out(client):
    site = Site(client, time_limit=0.02, retry_on=TimeoutError)
    site.fault = lambda: until_sync(lambda: not this_job().check())
    site.advance(0)
    assert site.report().retrying == 1
    assert site.job.status().counts.reason.startswith("TimeoutError")


@pytest.mark.parametrize(
    "options", [{}, {"unique": "pending"}, {"unique": 60}, {"debounce": 1}, {"concurrency": 1}]
)
def test_newer_job_replaces_one_that_waits_for_a_retry(client, caplog, options):
    site = Site(client, **KEYED, **options)
    site.advance(5)
    newer = site.task.send(1)
    site.advance(5)
    assert (site.effects, site.report().due) == ([1], 0)
    with pytest.raises(JobFailed, match=f"replaced by job {newer.id}.*provider is down"):
        site.job.result()
    assert f"job {site.job.id} of save was cancelled" in caplog.text


@pytest.mark.parametrize("replaces", [True, False], ids=["replaces", "control"])
def test_debounced_job_that_arrives_during_the_failing_attempt(client, replaces):
    def snooze():
        raise Snooze(1500)

    site = Site(client, **KEYED, debounce=1)
    end = site.fail if replaces else snooze
    site.fault = lambda: (site.task.send(1), end())
    site.advance(5)
    assert site.effects == ([1] if replaces else [])


def test_schedule_drops_only_calls_with_the_same_arguments(client):
    report = client.jobs("q").cron("@yearly", args=["sales"])(lambda kind: None)
    assert [report.send(kind).created for kind in ("sales", "a", "b")] == [True] * 3
    assert not report.send(kind="sales").created


def test_retry_now_leaves_delayed_and_snoozed_jobs(client):
    def snooze():
        raise Snooze(3600)

    site = Site(client)
    site.task.after(hours=1).send(1)
    site.advance(0)
    site.fault = snooze
    assert (site.queue.retry_now("healthy"), site.queue.retry_now()) == (0, 1)
    assert (site.advance(0), site.queue.retry_now()) == (1, 0)


def test_sender_of_the_previous_release_loses_no_job_behind_a_retry(client, server_url):
    site = Site(client, **KEYED, debounce=1)
    site.advance(5)
    program = f"""
from fencepost import Client
with Client.from_url({server_url!r}, namespace={client.namespace!r}) as client:
    job = client.jobs("q").job(name="save", key=lambda version: "document", debounce=1)
    job(lambda version: None).send(1)
"""
    subprocess.run([sys.executable, "-c", program], env=release_env(PREVIOUS_RELEASE), check=True)
    site.advance(hours=1)
    assert site.effects == [1]
