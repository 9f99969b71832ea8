"""Jobs that are due together start in the order in which they were sent, and keys take turns."""

import random
from datetime import UTC, datetime

import pytest
from sqlalchemy import create_engine

from fencepost.jobs import Backoff, ConcurrencyLimit, RateLimit, outbox, this_job
from fencepost.jobs.protocol import WorkerIdentity
from fencepost.testing import DueJobs
from support.explore import mutate
from support.worlds.jobs import CLOCKED, QueueDriver, done, make_job

HOUR = 3600


@pytest.mark.parametrize("limits", ["", "c:t::1:0"], ids=["plain", "limited"])
@pytest.mark.parametrize("when", ["+0", "+5000"], ids=["ready", "delayed"])
@pytest.mark.parametrize("guarded", [True, False], ids=["ordered", "control"])
def test_jobs_of_one_millisecond_keep_their_order(client, limits, when, guarded):
    scripts = CLOCKED if guarded else mutate(CLOCKED, "add", "slot = slot + 1", "slot = 0")
    driver, worker = QueueDriver(client, scripts), WorkerIdentity("a")
    driver.set_clock(1_800_000_000)
    ids = [f"{n:03}" for n in random.Random(0).sample(range(1000), 300)]
    for batch in (ids[:200], *([id] for id in ids[200:])):
        driver.add(*[make_job(id, when, limits=limits) for id in batch])
    driver.set_clock(1_800_000_010)
    started, claims = [], []
    while claims := driver.take(worker, 50, *map(done, claims)):
        started += [claim.id for claim in claims]
    assert sorted(started) == sorted(ids)
    assert (started == ids) == guarded


def test_outbox_jobs_keep_their_order(client, tmp_path):
    queue, ran, engine = client.jobs("q"), [], create_engine(f"sqlite:///{tmp_path}/app.db")
    task = queue.job(name="note", concurrency=1)(lambda n: ran.append(n))
    outbox.create_tables(engine)
    with engine.begin() as connection:
        for n in range(9):
            outbox.add(connection, task.named(9 - n), n)
    outbox.Relay(client, engine).once()
    engine.dispose()
    DueJobs(queue).run_due()
    assert ran == list(range(9))


def test_retry_goes_behind_the_jobs_that_are_due_before_it(client):
    queue, ran = client.jobs("q"), []

    @queue.job(concurrency=1, backoff=Backoff(60))
    def note(n: int):
        ran.append(n)
        assert n or this_job().tries

    queue.add_many([note.at(datetime(2020, 1, 1, tzinfo=UTC)).message(n) for n in range(3)])
    DueJobs(queue).advance(minutes=1)
    assert ran == [0, 1, 2, 0]


@pytest.mark.parametrize(
    "limits",
    [
        {"concurrency": ConcurrencyLimit(5, key=lambda name: name), "rate_limit": RateLimit(1, 60)},
        {"concurrency": ConcurrencyLimit(5, key=lambda name: name), "rate_limit": RateLimit(3, 60)},
        {"concurrency": 2, "rate_limit": RateLimit(100, key=lambda name: name)},
    ],
    ids=["shared rate", "shared rate in bursts", "shared concurrency"],
)
def test_keys_take_turns_under_a_shared_limit(client, limits):
    queue, ran = client.jobs("q"), []
    task = queue.job(name="call", **limits)(lambda name: ran.append(name))
    queue.add_many([task.message(name) for name in "aaaabbbbc"])
    DueJobs(queue, concurrency=1).advance(minutes=10)
    assert "".join(ran) == "abcababab"


@pytest.mark.parametrize(("waiting", "polls_early"), [("", False), ("a", True), ("b", False)])
def test_worker_polls_early_only_for_a_limit_that_holds_a_job(client, waiting, polls_early):
    driver, worker = QueueDriver(client, CLOCKED), WorkerIdentity("a")
    limits = {"a": "r:t:a:1:1000", "b": f"r:t:b:1:{HOUR}000"}
    driver.set_clock(1000)
    driver.add(*[make_job(key, limits=text) for key, text in limits.items()])
    claims = driver.take(worker)
    if waiting:
        driver.add(make_job("next", limits=limits[waiting]))
    assert driver.turn(worker, 10, *map(done, claims)).wait == (1 if polls_early else None)


@pytest.mark.parametrize("seconds", [5, 45], ids=["released", "postponed again"])
def test_wait_for_a_debounced_predecessor_counts_towards_the_expiry(client, seconds):
    driver, worker = QueueDriver(client, CLOCKED), WorkerIdentity("a")
    options = {"limits": "d", "window": "p", "key": "k", "lease": HOUR}
    driver.set_clock(1000)
    driver.add(make_job("first", **options))
    [first] = driver.take(worker)
    driver.add(make_job("second", **options))
    for now in range(1000, 1001 + seconds, 5):
        driver.set_clock(now)
        assert driver.take(worker) == []
    assert driver.take(worker, 10, done(first))[0].late_ms == 1000 * seconds
