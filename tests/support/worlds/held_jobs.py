"""Helpers for the tests of jobs that wait for a transaction."""

import contextlib
import contextvars
import threading

import pytest
import sqlalchemy as sa

from fencepost._core.aio import clock
from fencepost.jobs import hold_renewal, holding

PARKED = 2**43
WRITE = sa.text("INSERT INTO notes VALUES (1)")


@pytest.fixture
def database(sqlite_url):
    engine = sa.create_engine(sqlite_url)
    with engine.begin() as connection:
        connection.execute(sa.text("CREATE TABLE notes (id INTEGER)"))
    yield engine
    engine.dispose()


@pytest.fixture
def writing(database):
    @contextlib.contextmanager
    def block(engine=database):
        with engine.begin() as connection:
            connection.execute(WRITE)
            yield connection

    return block


class Site:
    def __init__(self, client, **options):
        self.queue = client.jobs("q")
        self.ran = []
        self.task = self.queue.job(name="index", **options)(lambda n: self.ran.append(n))

    def work(self):
        self.queue.worker(concurrency=1).run(burst=True, signals=False)
        return self.ran

    def work_elsewhere(self):
        """Run the due jobs as another process would, which knows none of the holds."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(holding, "_open", {})
            return elsewhere(self.work)


def elsewhere(function, *args):
    return contextvars.Context().run(function, *args)


def same(n):
    return n


def sender_clock(monkeypatch):
    """Make a hold last 100 s, and return a function that advances the clock of the holds."""
    skipped = []
    for module in (holding, hold_renewal):
        monkeypatch.setattr(module, "clock", lambda: clock() + sum(skipped))
    monkeypatch.setattr(holding, "HOLD_MS", 100_000)
    monkeypatch.setattr(hold_renewal, "WAIT", 30)
    return skipped.append


def due_times(queue):
    """Return the Unix time of each delayed job, in their order. Unlike a handle, this is no poll."""
    client, key = queue.binding.client, queue.binding.context.keys.due
    ids = client.command("ZRANGE", key, 0, -1)
    scores = client.command("ZMSCORE", key, *ids) if ids else []
    return {id.decode(): float(ms) % PARKED / 1000 for id, ms in zip(ids, scores, strict=True)}


def renewals_have_ended():
    return all(thread.name != "fencepost-holds" for thread in threading.enumerate())
