"""A handler that cannot be stopped keeps its claim or its share until it ends."""

import threading

import pytest

from fencepost._core.aio import clock
from fencepost.jobs import this_job
from fencepost.jobs.protocol import WorkerIdentity
from fencepost.jobs.worker import loop, renewer
from support.until import until_sync
from support.worlds.jobs import QueueDriver


class App:
    """Two jobs of one key, of which the first attempt blocks until ``proceed`` is set."""

    def __init__(self, client, **options):
        self.client, self.driver, self.queue = client, QueueDriver(client), client.jobs("x")
        self.started, self.proceed, self.job = [], threading.Event(), None

        @self.queue.job(concurrency=1, lease=3600, **options)
        def apply(version: int):
            self.started.append(version)
            if self.job is None:
                self.job = this_job()
                self.proceed.wait(120)

        self.first = apply.named("first").send(0)
        apply.send(1)

    def wait_for_renewal(self, key, member):
        """Move a lease or a share close to its end, and wait until the worker extends it."""
        score = float(self.client.command("ZSCORE", key, member)) - 1_800_000
        self.client.command("ZADD", key, score, member)

        def renewed():
            self.job.due = 0.0
            return float(self.client.command("ZSCORE", key, member)) > score

        until_sync(renewed)
        assert self.driver.take(WorkerIdentity(f"other{clock()}")) == []


@pytest.fixture
def make_app(client):
    apps = []
    yield lambda **options: apps.append(App(client, **options)) or apps[-1]
    for app in apps:
        app.proceed.set()


def test_handler_that_outlasts_its_worker_keeps_its_place(make_app, monkeypatch):
    monkeypatch.setattr(loop, "FINAL_POLL_TIMEOUT", 0.1)
    app = make_app()
    with app.queue.worker(grace=0):
        until_sync(lambda: app.job)
    app.wait_for_renewal(app.driver.keys.claimed, "first")
    app.proceed.set()
    with app.queue.worker():
        until_sync(lambda: 1 in app.started)
    assert app.started == [0, 0, 1]
    assert app.first.status().state == "done"


def test_handler_keeps_its_claim_after_an_outage(make_app):
    app = make_app()
    with app.queue.worker() as worker:
        until_sync(lambda: app.job)
        app.job.renewed_at -= 3600  # No renewal has reached the server.
        until_sync(lambda: worker.abandoned)
        app.wait_for_renewal(app.driver.keys.claimed, "first")
        app.proceed.set()
        until_sync(lambda: 1 in app.started)
    assert app.started == [0, 1]


def test_worker_does_not_run_a_reclaimed_job_next_to_its_earlier_attempt(make_app):
    app = make_app()
    with app.queue.worker() as worker:
        until_sync(lambda: app.job)
        app.job.lose("its worker was paused")
        worker._loop._loop.call_soon_threadsafe(worker._loop.attempts._abandon, app.job)
        app.driver.expire_leases("first")
        app.driver.turn(WorkerIdentity("other"), 0)
        until_sync(lambda: worker.counts["begun"] == 2)
        polls = worker.counts["turns"]
        until_sync(lambda: worker._loop.wake_threadsafe() or worker.counts["turns"] > polls + 3)
        assert app.started == [0]
        app.proceed.set()
        until_sync(lambda: 1 in app.started)


def test_cancelled_handler_keeps_its_share(make_app):
    app = make_app()
    with app.queue.worker():
        until_sync(lambda: app.job)
        assert app.first.cancel(running=True)
        for _ in range(2):  # The first renewal tells the worker of the cancellation.
            app.wait_for_renewal(app.driver.keys.expiries, "sfirst")
        app.proceed.set()
        until_sync(lambda: 1 in app.started)


def test_timed_out_thread_keeps_its_share(make_app):
    app = make_app(time_limit=0.5)
    with app.queue.worker():
        until_sync(lambda: app.job and app.job.overran)
        app.wait_for_renewal(app.driver.keys.claimed, "first")
        assert app.started == [0]
        app.proceed.set()
        until_sync(lambda: 1 in app.started)


def test_long_run_is_logged_once(make_app, caplog):
    app = make_app()
    with app.queue.worker():
        until_sync(lambda: app.job)
        app.job.claimed_at = app.job.renewed_at = clock() - renewer.LONG_RUN
        for _ in range(3):
            app.wait_for_renewal(app.driver.keys.claimed, "first")
        app.proceed.set()
    assert caplog.text.count("job first of apply has run for") == 1
