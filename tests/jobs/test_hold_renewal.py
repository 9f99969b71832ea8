"""Jobs of a transaction that outlasts their first hold.

Most tests advance only the sender's clock, and then read the due times from the server.
"""

import asyncio
import contextlib
import threading
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from fencepost import Client, OutcomeUnknown, Unavailable
from fencepost.jobs import hold_renewal, holding, protocol
from support.servers.valkey import ServerProcess
from support.until import until_sync
from support.worlds import held_jobs
from support.worlds.held_jobs import (
    WRITE,
    Site,
    due_times,
    elsewhere,
    renewals_have_ended,
    same,
    sender_clock,
)

pytestmark = pytest.mark.usefixtures("advance")
database = held_jobs.database
writing = held_jobs.writing


@pytest.fixture
def advance(monkeypatch):
    return sender_clock(monkeypatch)


def errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.parametrize("options", [{}, {"key": same}, {"concurrency": 1}, {"expires": 3600}])
def test_writes_renew_the_holds_and_keep_the_order(client, writing, advance, options, caplog):
    site = Site(client, **options)
    with writing() as connection:
        site.queue.add_many(site.task.named(f"{900 - n}").message(n) for n in range(600))
        first = due_times(site.queue)
        for _ in range(3):
            advance(60)
            connection.execute(WRITE)
        renewed = due_times(site.queue)
        assert [*renewed] == [*first]
        assert all(renewed[id] > first[id] + 179 for id in first)
    assert site.work_elsewhere() == [*range(600)]
    assert not errors(caplog)


@pytest.mark.parametrize(("seconds", "statement"), [(10, WRITE), (60, sa.text("SELECT 1"))])
def test_early_write_or_a_read_renews_nothing(client, writing, advance, seconds, statement):
    site = Site(client)
    with writing() as connection:
        site.task.send(1)
        first = due_times(site.queue)
        advance(seconds)
        connection.execute(statement)
        assert due_times(site.queue) == first


def test_send_renews_the_holds_of_a_session_that_has_not_flushed(client, database, advance):
    site = Site(client)
    with Session(database) as session, session.begin():
        session.execute(WRITE)
        job = site.task.send(1)
        first = due_times(site.queue)[job.id]
        advance(60)
        client.jobs("other").task("note").send()
        assert due_times(site.queue)[job.id] > first + 59


@pytest.mark.parametrize("options", [{}, {"key": same, "debounce": 150}])
def test_job_is_held_beyond_its_own_delay(client, writing, advance, options):
    site = Site(client, **options)
    with writing() as connection:
        job = (site.task if options else site.task.after(150)).send(1)
        own = due_times(site.queue)[job.id]
        for _ in range(3):
            advance(60)
            connection.execute(WRITE)
        assert due_times(site.queue)[job.id] > own + 129
    assert site.work_elsewhere() == [1]


@pytest.mark.parametrize(("expires", "limit"), [(None, 600), (500, 250)])
def test_renewal_stops_at_the_longest_hold(client, writing, advance, expires, limit):
    site = Site(client)
    now = datetime.now(UTC)
    with writing() as connection:
        task = site.task.expires(now + timedelta(seconds=expires)) if expires else site.task
        job = task.send(1)
        for _ in range(12):
            advance(60)
            connection.execute(WRITE)
        assert limit - 1 < due_times(site.queue)[job.id] - now.timestamp() < limit + 20


def test_renewal_pauses_above_the_limit_of_one_queue(client, writing, advance, monkeypatch):
    monkeypatch.setattr(holding, "MAX_RENEWED", 3)
    full, other = client.jobs("full"), client.jobs("other")
    with writing() as connection:
        for name in ["full"] * 4 + ["other"] * 3:
            client.jobs(name).task("note").send()
        first = due_times(full), due_times(other)
        advance(60)
        connection.execute(WRITE)
        assert due_times(full) == first[0]
        assert min(due_times(other).values()) > max(first[1].values()) + 30
        job = full.task("note").send()
        sent = due_times(full)[job.id]
        advance(60)  # The first four have run out.
        connection.execute(WRITE)
        assert due_times(full)[job.id] > sent + 59


def poll_result(site, job):
    with contextlib.suppress(TimeoutError):
        job.result()


@pytest.mark.parametrize(
    ("poll", "is_renewed"),
    [
        (lambda site, job: job.status(), False),
        (lambda site, job: site.queue.handle(job.id).status(), False),
        (lambda site, job: elsewhere(job.status), False),
        (poll_result, False),
        (lambda site, job: elsewhere(site.queue.handle(job.id).status), True),
    ],
)
def test_only_the_senders_poll_stops_the_renewal(client, writing, advance, poll, is_renewed):
    site = Site(client)
    with writing() as connection:
        job, other = site.task.send(1), site.task.send(2)
        first = due_times(site.queue)
        poll(site, job)
        advance(60)
        connection.execute(WRITE)
        renewed = [id for id, due in due_times(site.queue).items() if due > first[id]]
        assert renewed == [job.id] * is_renewed + [other.id]


def test_move_starts_a_held_job_without_an_error(client, writing, advance, caplog):
    site = Site(client)
    with writing() as connection:
        site.task.send(1).move()
        advance(60)
        connection.execute(WRITE)
        assert site.work_elsewhere() == [1]
        advance(200)
    assert not errors(caplog)


def test_debounced_send_is_repeated_after_a_long_transaction(client, writing, advance, caplog):
    site = Site(client, key=same, debounce=0.001)
    with writing() as connection:
        site.task.send(1)
        elsewhere(site.task.send, 1)
        until_sync(site.work_elsewhere)
        for _ in range(4):
            advance(60)
            connection.execute(WRITE)
    until_sync(lambda: site.work() == [1, 1])
    assert not errors(caplog)


@pytest.mark.parametrize("commits", [True, False])
def test_commit_names_the_tasks_that_started_early(client, writing, monkeypatch, caplog, commits):
    monkeypatch.setattr(holding, "HOLD_MS", 20)
    monkeypatch.setattr(holding, "MAX_HOLD_MS", 20)
    site, mail = Site(client, key=same, debounce=0.001), Site(client)
    mail.queue = client.jobs("mail")
    welcome = mail.queue.job(name="welcome")(lambda: mail.ran.append(1))
    with contextlib.suppress(KeyError), writing():
        site.task.send(1)
        welcome.send()
        client.jobs("without worker").task("waiting").send()
        until_sync(lambda: site.work_elsewhere() and mail.work_elsewhere())
        if not commits:
            raise KeyError
    assert (site.work(), mail.work()) == ([1], [1])
    assert [": 'index', 'welcome'. If" in error for error in errors(caplog)] == [True] * commits


def test_hold_that_ran_out_is_reported_if_the_release_fails(
    client, writing, advance, monkeypatch, caplog
):
    async def fail(*_):
        raise Unavailable("down")

    monkeypatch.setattr(protocol, "release", fail)
    with writing():
        Site(client).task.send(1)
        advance(101)
    assert "'index'" in errors(caplog)[0]


@pytest.mark.parametrize("names_both", [True, False], ids=["safe", "control"])
def test_job_is_released_before_the_reply_to_its_renewal(
    client, writing, advance, monkeypatch, names_both
):
    release, applied, committed = protocol.release, threading.Event(), threading.Event()

    async def lose_reply(io, queue, moves):
        started = await release(io, queue, moves)
        if not applied.is_set():
            applied.set()
            committed.wait(30)
            raise OutcomeUnknown("lost")
        return started

    monkeypatch.setattr(protocol, "release", lose_reply)
    monkeypatch.setattr(hold_renewal, "WAIT", 0)
    if not names_both:
        monkeypatch.setattr(hold_renewal.Hold, "due_times", property(lambda hold: [hold.until_ms]))
    site = Site(client)
    with writing() as connection:
        site.task.send(1)
        advance(60)
        connection.execute(WRITE)
        assert applied.wait(30)
    committed.set()
    until_sync(renewals_have_ended)
    assert site.work_elsewhere() == [1] * names_both


@pytest.mark.parametrize("is_applied", [True, False])
def test_failed_renewal_is_retried(client, writing, advance, monkeypatch, is_applied):
    release, failures = protocol.release, [OutcomeUnknown("lost")]

    async def fail_once(*args):
        started = await release(*args) if is_applied or not failures else []
        if failures:
            raise failures.pop()
        return started

    monkeypatch.setattr(protocol, "release", fail_once)
    site = Site(client)
    with writing() as connection:
        job = site.task.send(1)
        first = due_times(site.queue)[job.id]
        for _ in range(2):
            advance(60)
            connection.execute(WRITE)
        assert due_times(site.queue)[job.id] > first + 119
    assert site.work_elsewhere() == [1]


@pytest.mark.parametrize("pause", [0, 60])
def test_paused_server_does_not_stall_a_write(
    server_process, writing, advance, monkeypatch, caplog, pause
):
    monkeypatch.setattr(hold_renewal, "WAIT", 0.01)
    with Client.from_url(server_process.url, timeout=600) as client:
        site = Site(client)
        with writing() as connection:
            job = site.task.send(1)
            first = due_times(site.queue)[job.id]
            server_process.pause()
            for seconds in (60, pause):
                advance(seconds)
                connection.execute(WRITE)
            assert not renewals_have_ended()
            server_process.resume()
            until_sync(renewals_have_ended)
            assert due_times(site.queue)[job.id] > first + 59
            # The server's clock has not advanced, so this stands for the end of the first hold.
            client.command("ZADD", site.queue.binding.context.keys.due, 0, job.id)
            assert site.work_elsewhere() == [1]
    assert len(errors(caplog)) == bool(pause)


@pytest.fixture
def server_process():
    with ServerProcess() as server:
        yield server


@pytest.mark.anyio
@pytest.mark.parametrize("is_async", [True, False])
async def test_async_client_renews(client, aclient, database, advance, is_async):
    site, queue = Site(aclient), client.jobs("q")
    engine = create_async_engine(database.url.set(drivername="sqlite+aiosqlite"))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(engine.dispose)
        if is_async:
            session = await stack.enter_async_context(AsyncSession(engine))
        else:
            session = stack.enter_context(Session(database))

        async def write():
            await session.execute(WRITE) if is_async else session.execute(WRITE)

        await write()
        job = await site.task.send(1)
        first = due_times(queue)[job.id]
        advance(60)
        await write()
        await asyncio.to_thread(until_sync, renewals_have_ended)
        assert due_times(queue)[job.id] > first + 59
        await session.commit() if is_async else session.commit()
        assert (await job.status()).state == "ready"
