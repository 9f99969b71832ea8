"""A key drops only true duplicates, and a dead job's id swallows no send."""

import pytest
from sqlalchemy import create_engine

from fencepost import Client, Refused
from fencepost.jobs import Backoff, outbox, this_job
from fencepost.jobs.protocol import WorkerIdentity
from fencepost.jobs.scripts import SCRIPTS
from fencepost.testing import DueJobs
from support.explore import mutate
from support.worlds.jobs import QueueDriver, ack_with, done, make_job

FAR_MS = 9_000_000_000_000


@pytest.fixture
def engine(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/site.db")
    outbox.create_tables(engine)
    yield engine
    engine.dispose()


def keyed(queue, name, ran, **options):
    return queue.job(name=name, key=lambda user: user, **options)(lambda user: ran.append(name))


@pytest.mark.parametrize(
    "options", [{}, {"unique": "pending"}, {"unique": "running"}, {"unique": 60}, {"debounce": 1}]
)
def test_key_belongs_to_its_task(client, options):
    queue, ran = client.jobs("q"), []
    first, second = (keyed(queue, name, ran, **options) for name in "ab")
    handle = first.send(7)
    assert [task.send(7).created for task in (second, first, second)] == [True, False, False]
    handle.cancel()
    assert [task.send(7).created for task in (second, first)] == [False, True]
    DueJobs(queue).advance(2)
    assert sorted(ran) == ["a", "b"]
    assert not client.command("EXISTS", queue.binding.context.keys.unique)
    assert {task.send(7).created for task in (first, second)} == {options.get("unique") != 60}
    assert keyed(queue, "c", ran, **options).send(7).created


def block_plain_key(driver, key, until_ms):
    """Store a block as 1.5.0 did, or with half a millisecond the copy that 2.0.0 adds to its own."""
    driver.client.command("ZADD", driver.keys.remembered, repr(until_ms), f"k{key}")


def test_ended_job_blocks_its_key_with_one_entry(driver):
    driver.add(job := make_job("1", window="60000", key="k"))
    worker = WorkerIdentity("a")
    driver.turn(worker, 0, done(*driver.take(worker)))
    assert driver.client.command("ZCARD", driver.keys.remembered) == 1
    assert driver.verdicts(job._replace(id="2")) != ["created"]


def test_stored_block_of_a_plain_key_still_drops_a_send(driver):
    block_plain_key(driver, "k", FAR_MS)
    assert driver.verdicts(make_job("1", window="60000", key="k")) != ["created"]
    assert driver.verdicts(make_job("2", window="60000", key="other")) == ["created"]


@pytest.mark.parametrize("check", ["is_taken", "has_owner"])
def test_key_needs_its_owner_checks(driver, check):
    unchecked = QueueDriver(driver.client, mutate(SCRIPTS, "add", f" or {check}"))
    driver.add(first := make_job("1", window="60000", key="k"))
    if check == "has_owner":
        worker = WorkerIdentity("a")
        driver.turn(worker, 0, done(*driver.take(worker)))
        block_plain_key(driver, "k", FAR_MS + 0.5)
    other = first._replace(id="2", record=first.record.replace(b"task", b"mail"))
    assert unchecked.verdicts(other) != ["created"] == driver.verdicts(other)


def test_replayed_job_takes_the_key_of_its_own_task(client):
    queue = client.jobs("q")
    failing = queue.job(name="a", key=lambda: 7, retries=0)(lambda: 1 / 0)
    dead = failing.send()
    queue.worker().run(burst=True)
    keyed(queue, "b", []).send(7)
    queue.dead.replay(dead.id)
    assert failing.send().id == dead.id


@pytest.mark.parametrize("options", [{}, {"unique": "pending"}, {"concurrency": 5}])
@pytest.mark.parametrize("verdict", ["D", "R", "X"])
def test_one_job_waits_for_the_running_one(client, driver, options, verdict):
    task, worker = keyed(client.jobs("x"), "a", [], **options), WorkerIdentity("a")
    task.send(7)
    [running] = driver.take(worker)
    waiting = task.send(7)
    assert (waiting.verdict, task.send(7).id, driver.take(worker)) == ("created", waiting.id, [])
    claims = driver.take(worker, 10, ack_with(running, verdict, 60_000, "failed"))
    assert waiting.id in [claim.id for claim in claims]


@pytest.mark.parametrize("marked", [True, False], ids=["waits", "control"])
def test_job_waits_for_a_running_one_that_was_stored_without_the_limit(client, marked):
    unmarked = mutate(SCRIPTS, "add", "redis.call('HSETNX', q.unique, '~' .. key, holder)")
    driver, worker = QueueDriver(client, SCRIPTS if marked else unmarked), WorkerIdentity("a")
    driver.add(make_job("1", window="r", key="k"))
    [running] = driver.take(worker)
    assert driver.verdicts(make_job("2", window="r", key="k", limits="d")) == ["created"]
    assert bool(driver.take(worker)) is not marked
    if marked:
        driver.make_due("2")
        assert [claim.id for claim in driver.take(worker, 1, done(running))] == ["2"]


def test_identical_send_follows_a_retry_only_while_that_runs(client, driver):
    task, worker = keyed(client.jobs("x"), "a", []), WorkerIdentity("a")
    job = task.send(7)
    driver.take(worker, 0, ack_with(*driver.take(worker), "R", 60_000, "failed"))
    assert task.send(7).id == job.id
    driver.make_due(job.id)
    driver.take(worker)
    assert task.send(7).created


@pytest.mark.parametrize("through_outbox", [False, True])
@pytest.mark.parametrize(("unique", "expected"), [(None, [1, 2]), ("pending", [1, 1, 2])])
def test_job_that_sends_its_own_key_does_not_loop(client, engine, unique, expected, through_outbox):
    queue, ran = client.jobs("q"), []

    @queue.job(key=lambda post: post, unique=unique, backoff=Backoff(0))
    def reindex(post):
        ran.append(post)
        for key in (1, 2) if len(ran) == 1 else ():
            with engine.begin() as connection:
                _ = outbox.add(connection, reindex, key) if through_outbox else reindex.send(key)

    reindex.send(1)
    queue.worker().run(burst=True)
    outbox.Relay(client, engine).once()
    queue.worker().run(burst=True)
    assert sorted(ran) == expected


def test_keyed_task_declares_no_limit_for_the_other_jobs_to_check(client):
    queue = client.jobs("q")
    keyed(queue, "a", []).send(7)
    queue.worker().run(burst=True)
    assert not client.command("HEXISTS", queue.binding.context.keys.rules, "limited")


def test_id_of_a_dead_job_is_refused_and_its_outbox_row_waits(client, engine, caplog):
    queue, ran = client.jobs("q"), []
    task = queue.job(name="sync", retries=0)(lambda n: ran.append(1 // n and this_job().id))
    task.named("b").send(0)
    queue.worker().run(burst=True)
    with pytest.raises(Refused, match="the dead job 'b' of queue 'q'"):
        task.named("b").send(1)
    with pytest.raises(Refused, match="the dead job 'b'"):
        queue.add_many([task.named(id).message(1) for id in "abc"])
    with engine.begin() as connection:
        for id in "bd":
            outbox.add(connection, task.named(id), 1)
    relay = outbox.Relay(client, engine, batch=1)
    assert (relay.once(), relay.once(), queue.count().ready) == (1, 0, 3)
    assert "an outbox row waits, because the dead job 'b'" in caplog.text
    queue.dead.discard("b")
    assert relay.once() == 1
    queue.worker().run(burst=True)
    assert sorted(ran) == [*"abcd"]


def test_relay_on_a_unix_socket_keeps_to_its_database_number(server, namespace, engine):
    urls = [f"{server.unix_url}?db={number}" for number in (0, 1)]
    with (
        Client.from_url(urls[0], namespace=namespace) as other,
        Client.from_url(urls[1], namespace=namespace) as own,
    ):
        with engine.begin() as connection:
            outbox.add(connection, own.jobs("q").task("charge"))
        assert [outbox.Relay(client, engine).once() for client in (other, own)] == [0, 1]
