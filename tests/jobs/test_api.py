"""The sync and async queue APIs, with real workers."""

from __future__ import annotations

import asyncio
import math
import os
import socket
import threading
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pydantic
import pytest

from fencepost import AsyncClient, Client, LeaseLost, Refused, ServerError, WaitTimeout
from fencepost.jobs import Backoff, Cancel, JobFailed, Retry, Snooze, protocol, this_job
from fencepost.jobs.protocol import job_batches
from fencepost.jobs.scripts import Counts
from fencepost.jobs.task import IdGenerator, new_id
from fencepost.jobs.worker import attempts
from support.until import until
from support.worlds.jobs import renew_now

LONG = 60.0  # A timeout in seconds that no test should reach.


async def test_send_run_and_get_the_result(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")

    @mail.job()
    async def double(number: int) -> int:
        return number * 2

    @mail.job()
    def shout(text: str, *, times: int = 1) -> str:
        return text.upper() * times

    assert await double(4) == 8
    assert shout("a") == "A"
    handle = await double.send(7)
    assert handle.created
    assert (await handle.status()).state == "ready"
    with pytest.raises(WaitTimeout, match="is ready"):
        await handle.result()
    async with mail.worker():
        assert await handle.result(wait=LONG) == 14
        assert await (await shout.send("ab", times=2)).result(wait=LONG) == "ABAB"
    assert (await handle.status()).state == "done"
    assert await mail.handle(handle.id).result() == 14


async def test_async_worker_as_a_context_manager(aclient: AsyncClient) -> None:
    """The block drains on exit, can be entered once, and raises the worker's error."""
    mail, ended = aclient.jobs("mail"), asyncio.Event()

    @mail.job()
    async def ends_late() -> None:
        await asyncio.sleep(0)
        ended.set()

    worker = mail.worker()
    async with worker:
        handle = await ends_late.send()
        await until(lambda: worker.counts.get("begun", 0) == 1)
    assert ended.is_set()
    assert (await handle.status()).state == "done"
    with pytest.raises(Refused, match="new worker"):
        async with worker:
            pass
    await aclient.command("SET", mail.binding.context.keys.due, "no queue")
    with pytest.raises(ServerError, match="WRONGTYPE"):
        async with mail.worker() as worker:
            await until(lambda: worker._task.done())

    async def fails() -> None:
        async with mail.worker() as broken:
            await until(lambda: broken._task.done())
            raise KeyError

    with pytest.raises(KeyError):  # The block's own exception takes precedence.
        await fails()


async def test_sync_worker_inside_an_event_loop_names_the_cure(client: Client) -> None:
    queue = client.jobs("mail")

    @queue.job()
    def note() -> str:
        return "noted"

    handle = note.send()
    with pytest.raises(RuntimeError, match=r"to_thread\(queue.worker\(\).run, burst") as caught:
        queue.worker().run(burst=True)
    assert isinstance(caught.value, Refused)
    await asyncio.to_thread(queue.worker().run, burst=True)
    assert handle.result() == "noted"


def test_sync_worker_as_a_context_manager(client: Client) -> None:
    mail, ended = client.jobs("mail"), threading.Event()

    @mail.job()
    def note() -> None:
        ended.set()

    worker = mail.worker()
    with worker:
        handle = note.send()
        assert ended.wait(LONG)
    assert handle.status().state == "done"
    with pytest.raises(Refused, match="new worker"), worker:
        pass
    client.command("SET", mail.binding.context.keys.due, "no queue")
    with pytest.raises(ServerError, match="WRONGTYPE"), mail.worker() as broken:
        broken._thread.join(LONG)


async def test_waiters_are_notified_without_polling(
    aclient: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "RESULT_POLL_INTERVAL", 1000.0)
    mail = aclient.jobs("mail")
    go = asyncio.Event()

    @mail.job(retries=0)
    async def holds(fails: bool) -> int:
        await go.wait()
        if fails:
            raise ValueError("no")
        return 1

    async with mail.worker():
        succeeds, fails = await holds.send(False), await holds.send(True)
        waiting = [asyncio.create_task(item.result(wait=1000)) for item in (succeeds, fails)]
        key = mail.binding.context.keys.head
        while not await aclient.command("HEXISTS", key, "waits"):  # noqa: ASYNC110
            await asyncio.sleep(0)
        go.set()
        done, _ = await asyncio.wait(waiting, timeout=LONG)
        assert len(done) == 2
        assert waiting[0].result() == 1
        assert isinstance(waiting[1].exception(), JobFailed)


def test_sync_client_sends_moves_pauses_and_cancels_jobs(client: Client) -> None:
    mail = client.jobs("mail")
    ran: list[int] = []

    @mail.job()
    def note(number: int) -> int:
        ran.append(number)
        return -number

    handle = note.send(1)
    later = note.after(hours=24).send(2)
    handles = mail.add_many(note.message(n) for n in range(3, 6))
    assert later.status().state == "due"
    mail.worker(concurrency=2).run(burst=True)
    assert sorted(ran) == [1, 3, 4, 5]
    assert handle.result() == -1
    assert [item.result(wait=LONG) for item in handles] == [-3, -4, -5]
    assert later.move(seconds=0)
    mail.pause()
    mail.worker().run(burst=True)
    assert mail.count().ready == 1
    mail.resume()
    mail.worker().run(burst=True)
    assert later.result() == -2
    gone = note.after(hours=1).send(9)
    assert gone.cancel() == "cancelled"
    with pytest.raises(JobFailed, match="cancelled"):
        gone.result()


def test_sync_worker_can_be_stopped_from_another_thread(client: Client) -> None:
    mail = client.jobs("mail")
    ran = threading.Event()

    @mail.job()
    def note() -> None:
        ran.set()

    worker = mail.worker()
    thread = threading.Thread(target=worker.run)
    thread.start()
    note.send()
    assert ran.wait(LONG)
    worker.stop()
    thread.join(LONG)
    assert not thread.is_alive()
    assert worker.counts["done"] == 1


async def test_worker_stopped_before_it_starts_claims_nothing(
    aclient: AsyncClient, client: Client
) -> None:
    note = aclient.jobs("mail").job()(os.getpid)
    handle = await note.send()
    worker = note.queue.worker()
    worker.stop()
    sync_worker = client.jobs("mail").worker()
    sync_worker.stop()
    async with asyncio.timeout(LONG):
        await worker.run(signals=False)
        await asyncio.to_thread(sync_worker.run)
    assert (await handle.status()).state == "ready"


async def test_cancelled_worker_returns_its_jobs(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")
    begun = asyncio.Event()

    @mail.job(lease=3600)
    async def endless() -> None:
        begun.set()
        await asyncio.Event().wait()

    handle = await endless.send()
    task = asyncio.create_task(mail.worker().run(signals=False))
    await asyncio.wait_for(begun.wait(), LONG)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    status = await handle.status()
    assert (status.state, status.counts) == ("ready", Counts())


async def test_after_and_at(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")

    @mail.job()
    async def remind() -> None: ...

    tomorrow = datetime.now(UTC) + timedelta(days=1)
    at = await remind.at(tomorrow).send()
    assert abs((await at.status()).at - tomorrow.timestamp()) < 0.002
    earliest, _ = await aclient.command("TIME")
    after = await remind.after(minutes=5, seconds=1).send()
    latest, _ = await aclient.command("TIME")
    assert int(earliest) + 301 <= (await after.status()).at <= int(latest) + 302
    with pytest.raises(Refused, match="no time zone"):
        remind.at(datetime(2030, 1, 1))
    for bad in ({"hours": -1}, {"days": 1e6}, {"seconds": float("nan")}, {"seconds": "1"}):
        with pytest.raises(Refused):
            remind.after(**bad)  # type: ignore[arg-type]
    with pytest.raises(Refused, match="not both"):
        await at.move(at=tomorrow, hours=1)


@dataclass
class Parcel:
    """A structured job argument."""

    weight: float
    until: datetime


async def test_arguments_are_checked_and_typed(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")
    got: list[Any] = []

    @mail.job()
    async def carry(parcel: Parcel, *more: int, to: str = "x") -> Parcel:
        got.append((parcel, more, to))
        return parcel

    parcel = Parcel(1.5, datetime(2030, 1, 1, tzinfo=UTC))
    handle = await carry.send(parcel, 1, 2, to="y")
    await mail.worker().run(burst=True, signals=False)
    assert got == [(parcel, (1, 2), "y")]
    assert await handle.result() == parcel
    with pytest.raises(Refused, match="missing a required argument"):
        await carry.send()  # type: ignore[call-arg]
    with pytest.raises(Refused, match="cannot be stored"):
        await carry.send(object())  # type: ignore[arg-type]
    with pytest.raises(Refused, match="more than max_body"):
        await carry.send(parcel, to="x" * 70_000)
    assert (await mail.count()).ready == 0


class Guest(pydantic.BaseModel):
    name: str
    since: datetime


async def test_models_are_sent_and_returned(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")

    @mail.job()
    async def seat(guests: list[Guest], *, host: Guest) -> Guest:
        assert [type(item) for item in guests] == [Guest]
        return host

    ann = Guest(name="ann", since=datetime(2030, 1, 1, tzinfo=UTC))
    handle = await seat.send([ann], host=ann)
    await mail.worker().run(burst=True, signals=False)
    assert await handle.result() == ann


def test_worker_name_is_readable(client: Client) -> None:
    jobs = client.jobs("mail")
    assert jobs.worker().name.startswith(f"{socket.gethostname()}:{os.getpid()}:")
    assert jobs.worker(name="a b").name.startswith("a%20b:")


async def test_add_many_sends_batches_of_bounded_size(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")
    ran: list[int] = []

    @mail.job(result_ttl=0)
    async def note(number: int, text: str) -> None:
        ran.append(number)

    text = "x" * 60_000
    messages = [note.message(n, text if n < 40 else "") for n in range(1300)]
    sizes = [
        sum(len(item.record) for item in batch)
        for batch in job_batches([item.new for item in messages])
    ]
    assert sum(sizes) == sum(len(item.new.record) for item in messages)
    assert max(sizes) <= protocol.MAX_BATCH_BYTES
    assert len(await mail.add_many(messages)) == 1300
    assert await mail.add_many([]) == []
    await mail.worker(concurrency=100).run(burst=True, signals=False)
    assert sorted(ran) == list(range(1300))


async def test_failing_job_is_retried_and_then_dead(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")
    seen: list[int] = []

    @mail.job(retries=2, backoff=Backoff(0, jitter=0))
    async def fails() -> None:
        seen.append(this_job().tries)
        raise ValueError("no luck")

    handle = await fails.send()
    await mail.worker().run(burst=True, signals=False)
    assert seen == [0, 1, 2]
    with pytest.raises(JobFailed, match="ValueError: no luck") as caught:
        await handle.result()
    assert caught.value.state == "dead"
    [dead] = await mail.dead.list()
    assert (dead.id, dead.task, dead.tries, dead.crashes) == (handle.id, "fails", 3, 0)
    assert await mail.dead.replay(dead.id) == 1
    await mail.worker().run(burst=True, signals=False)
    assert seen == [0, 1, 2] * 2
    assert await mail.dead.discard(dead.id) == 1
    assert await mail.dead.list() == []


async def test_retry_snooze_and_cancel_exceptions(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")
    seen: list[str] = []

    @mail.job(retries=1)
    async def raises(action: str) -> str:
        job = this_job()
        seen.append(f"{action} {job.tries}")
        if action == "retry" and job.tries == 0:
            raise Retry("not yet", after=0)
        if action == "snooze" and seen.count("snooze 0") < 4:
            raise Snooze(0)
        if action == "cancel":
            raise Cancel("not wanted")
        if action == "within":
            async with asyncio.TaskGroup() as group:
                group.create_task(raises.function("cancel"))
        return action

    handles = {
        action: await raises.send(action) for action in ("retry", "snooze", "cancel", "within")
    }
    await mail.worker().run(burst=True, signals=False)
    assert await handles["retry"].result() == "retry"
    assert await handles["snooze"].result() == "snooze"
    with pytest.raises(JobFailed, match="not wanted"):
        await handles["cancel"].result()
    with pytest.raises(JobFailed, match="not wanted"):
        await handles["within"].result()
    assert sorted(seen) == [*["cancel 0"] * 2, "retry 0", "retry 1", *["snooze 0"] * 4, "within 0"]
    with pytest.raises(Refused, match="this_job"):
        await raises("x")


async def test_reaching_the_crash_limit_is_logged(
    aclient: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    mail, gone = aclient.jobs("mail"), protocol.WorkerIdentity("gone")

    @mail.job(crashes=1)
    async def kills() -> None: ...

    handle = await kills.named("a b").send()
    await protocol.turn(aclient.port, mail.binding.context, gone, 1, ())
    await aclient.port.run(protocol.confirm_call(mail.binding.context, gone))
    # Expire the lease.
    await aclient.command("ZADD", mail.binding.context.keys.claimed, 1, "a%20b")
    await mail.worker().run(burst=True, signals=False)
    assert "job a b is dead" in caplog.text
    with pytest.raises(JobFailed, match="lost by worker gone"):
        await handle.result()


@pytest.mark.parametrize("client_type", [AsyncClient, Client])
async def test_a_worker_stops_with_its_client(
    client_type: Any, aclient: AsyncClient, server_url: str
) -> None:
    """Otherwise every job that uses the client would fail until it is dead."""
    client = client_type.from_url(server_url, namespace=aclient.namespace)
    mail, closed = client.jobs("mail"), threading.Event()
    # The first job occupies the only slot, so no poll from before the close can claim the second.
    mail.job(name="wait")(lambda: closed.wait(LONG))
    first, second = [await aclient.jobs("mail").task("wait").send() for _ in range(2)]
    worker = mail.worker(concurrency=1)
    running = asyncio.create_task(
        worker.run(signals=False)
        if client_type is AsyncClient
        else asyncio.to_thread(worker.run, signals=False)
    )
    await until(lambda: worker.counts["begun"] == 1)
    await client.aclose() if client_type is AsyncClient else client.close()
    closed.set()
    await running
    assert [(await handle.status()).state for handle in (first, second)] == ["done", "ready"]


async def test_unreadable_jobs_are_dead_lettered_without_blocking_others(
    aclient: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    mail, older = aclient.jobs("mail"), aclient.jobs("mail")
    ran: list[int] = []

    @mail.job()
    async def note(number: int) -> None:
        ran.append(number)

    @older.job()
    async def removed() -> None: ...

    @older.job(name="note")
    async def before(number: str) -> None: ...

    unknown = await removed.send()
    mistyped = await before.send("seven")
    garbled = await note.send(1)
    await aclient.command(
        "HSET", mail.binding.context.keys.bodies, garbled.id, b"1 20000 5 3 - - 0\n\xc1"
    )
    await note.send(2)
    await mail.worker().run(burst=True, signals=False)
    assert ran == [2]
    dead = {item.id: item.reason for item in await mail.dead.list()}
    assert "no task 'removed'" in dead[unknown.id]
    assert "'number'" in dead[mistyped.id]
    assert "cannot be decoded" in dead[garbled.id]
    for id, why in dead.items():
        assert any(id in line and why in line for line in caplog.messages)
    await older.dead.replay(unknown.id)
    await older.worker().run(burst=True, signals=False)
    assert (await unknown.status()).state == "done"


async def test_a_job_of_the_next_release_is_left_to_its_workers(
    aclient: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """During a rolling deployment, old workers claim the jobs of new senders."""
    old, new = aclient.jobs("mail"), aclient.jobs("mail")

    @old.job(name="note")
    async def before(number: int) -> None: ...

    @new.job()
    async def note(number: int, text: str) -> str:
        return text

    @new.job()
    async def added() -> str:
        return "added"

    handles = [await note.send(1, "a"), await added.send()]

    async def all_are(state: str) -> bool:
        return all([(await item.status()).state == state for item in handles])

    async with asyncio.timeout(LONG), old.worker():
        while not await all_are("due"):
            pass
    for item in handles:
        assert await item.move(seconds=0)
    await new.worker().run(burst=True, signals=False)
    assert [await item.result() for item in handles] == ["a", "added"]

    # If no worker can run the job, it is eventually dead-lettered.
    monkeypatch.setattr(attempts, "UNKNOWN_TASK_WAIT", 0.0)
    handles = [await added.send()]
    async with old.worker():
        with pytest.raises(JobFailed, match="no task 'added'"):
            await handles[0].result(wait=LONG)


async def test_time_limit_cancels_a_coroutine(
    aclient: AsyncClient,
) -> None:
    mail = aclient.jobs("mail")

    @mail.job(time_limit=0.05, retries=0)
    async def hangs() -> None:
        await asyncio.Event().wait()

    handle = await hangs.send()
    await mail.worker().run(burst=True, signals=False)
    with pytest.raises(JobFailed, match="time_limit"):
        await handle.result()


async def test_a_thread_that_raises_stop_iteration_ends_its_job(aclient: AsyncClient) -> None:
    """A future cannot hold StopIteration, so the job could hang forever."""
    mail = aclient.jobs("mail")

    @mail.job(retries=0)
    def first() -> int:
        return next(number for number in (1, 2) if number > 2)

    handle = await first.send()
    await mail.worker().run(burst=True, signals=False)
    with pytest.raises(JobFailed, match="raised StopIteration"):
        await handle.result()


async def test_unique_key_enqueue_results(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")
    go = asyncio.Event()

    @mail.job(key=lambda user: f"welcome:{user}", unique="running")
    async def welcome(user: int) -> None:
        await go.wait()

    @mail.job(key=lambda user: f"digest:{user}", debounce=3600)
    async def digest(user: int, page: int = 0) -> None: ...

    first = await welcome.send(7)
    assert (await welcome.send(7)).verdict == "kept"
    assert (await welcome.send(8)).verdict == "created"
    async with mail.worker():
        while (await first.status()).state != "running":  # noqa: ASYNC110  # in a worker
            await asyncio.sleep(0)
        refused = await welcome.send(7)
        assert (refused.verdict, refused.id, refused.created) == ("running", first.id, False)
        go.set()
    assert (await welcome.send(7)).created
    item = await digest.send(7)
    again = await digest.send(7)
    assert (again.verdict, again.id) == ("moved", item.id)
    assert (await item.status()).state == "due"
    with pytest.raises(Refused, match="needs a key"):

        @mail.job(debounce=1)
        async def keyless() -> None: ...


async def test_debounce_keeps_a_job_sent_while_another_runs(
    aclient: AsyncClient,
) -> None:
    mail, go, ran = aclient.jobs("mail"), asyncio.Event(), list[int]()

    @mail.job(key=lambda page: "digest", debounce=0.001)
    async def digest(page: int) -> None:
        ran.append(page)
        await go.wait()

    await digest.send(1)
    async with mail.worker():
        await until(lambda: ran == [1])
        latest = await digest.send(2)
        go.set()
        await latest.result(wait=60)
    assert (latest.verdict, ran) == ("created", [1, 2])


async def test_named_job_is_deduplicated(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")
    ran: list[int] = []

    @mail.job()
    async def note(number: int) -> None:
        ran.append(number)

    occurrence = note.named("nightly 2026-03-08T02:30 {x}", remember=3600)
    assert (await occurrence.send(1)).created
    assert (await occurrence.after(hours=1).send(2)).verdict == "kept"
    await mail.worker().run(burst=True, signals=False)
    assert (await occurrence.send(3)).verdict == "kept"
    await mail.worker().run(burst=True, signals=False)
    assert ran == [1]
    with pytest.raises(Refused):
        note.named("")


async def test_id_with_special_characters_round_trips(aclient: AsyncClient) -> None:
    mail, job_id, seen = aclient.jobs("mail"), "order:7 {x} 50%3A", list[str]()

    @mail.job(retries=0)
    async def bill() -> None:
        seen.append(this_job().id)
        raise ValueError

    handle = await bill.named(job_id).send()
    assert (await mail.handle(handle.id).status()).state == "ready"
    await mail.worker().run(burst=True, signals=False)
    [dead] = await mail.dead.list()
    assert [handle.id, *seen, dead.id] == [job_id] * 3
    assert await mail.dead.replay(dead.id) == 1
    await mail.worker().run(burst=True, signals=False)
    assert await mail.dead.discard(job_id) == 1


async def test_a_running_job_that_is_cancelled_is_stopped(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")
    observed: list[str] = []
    begun = asyncio.Event()

    @mail.job(lease=30)
    async def long() -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            observed.append(f"lost: {this_job().lost}")
            raise

    handle = await long.send()
    async with mail.worker() as worker:
        await asyncio.wait_for(begun.wait(), LONG)
        assert await handle.cancel() == "running"
        assert not await handle.cancel()
        stopped = await handle.cancel(running=True)
        assert stopped
        assert stopped == "stopped"
        renew_now(worker)
        await until(lambda: bool(observed))
    assert observed == ["lost: True"]
    with pytest.raises(JobFailed, match="cancelled"):
        await handle.result()


async def test_lower_priority_numbers_run_first(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")
    ran: list[str] = []

    def noting(name: str, priority: int) -> Any:
        @mail.job(name=name, priority=priority)
        async def note() -> None:
            ran.append(name)

        return note

    for name, priority in (("last", 9), ("plain", 5), ("first", 0)):
        await noting(name, priority).send()
    await mail.worker(concurrency=1).run(burst=True, signals=False)
    assert ran == ["first", "plain", "last"]


async def test_queue_limit_applies_across_workers(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail", limit=3)
    running, maximum = 0, 0

    @mail.job()
    async def counts() -> None:
        nonlocal running, maximum
        running += 1
        maximum = max(maximum, running)
        await until(lambda: maximum >= 3)
        await asyncio.sleep(0)
        running -= 1

    await mail.add_many(counts.message() for _ in range(40))
    async with mail.worker(concurrency=8), mail.worker(concurrency=8):
        while (await mail.count()).ready:  # noqa: ASYNC110  # in the workers
            await asyncio.sleep(0)
    assert maximum == 3


async def test_job_can_read_its_fencing_token(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")
    seen: list[tuple[int, str]] = []

    @mail.job()
    async def writes() -> None:
        job = this_job()
        assert 0 < job.check() <= 0.9 * 20  # A tenth of the lease is reserved for clock drift.
        with pytest.raises(LeaseLost, match="at_least"):
            job.check(at_least=math.nan)
        await aclient.fenced_set(f"{aclient.namespace}:doc", "x", job)
        seen.append((job.fence, job.token))

    @mail.job()
    def in_a_thread() -> int:
        return this_job().fence

    first, second = await writes.send(), await in_a_thread.send()
    await mail.worker().run(burst=True, signals=False)
    assert seen[0][1] == first.id
    assert await second.result() > 10**15


async def test_unstorable_result_is_reported_by_result(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail", max_result=100)

    @mail.job()
    async def large(kind: str) -> Any:
        return "x" * 1000 if kind == "large" else object()

    @mail.job(result_ttl=0)
    async def unkept() -> object:
        return object()

    handles = [await large.send("large"), await large.send("odd"), await unkept.send()]
    await mail.worker().run(burst=True, signals=False)
    with pytest.raises(JobFailed, match="more than max_result"):
        await handles[0].result()
    with pytest.raises(JobFailed, match="cannot be stored"):
        await handles[1].result()
    with pytest.raises(JobFailed, match="result_ttl"):
        await handles[2].result()


class Mute(Exception):
    """An exception whose ``__str__`` fails."""

    def __str__(self) -> str:
        raise RuntimeError("no words")


@dataclass
class Seat:
    row: int

    def __post_init__(self) -> None:
        if self.row > 9:
            raise LookupError(f"no row {self.row}")


async def test_unusual_exceptions_fail_only_their_job(
    aclient: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("CRITICAL", "fencepost.jobs")  # xdist cannot transfer lone surrogates.
    mail = aclient.jobs("mail")
    register = mail.job(retries=0)
    handles = {}

    async def fails(kind: str) -> None:
        raise {"file": ValueError("no file \udcff"), "gone": Cancel("\udcff"), "mute": Mute()}[kind]

    def misbehaves(kind: str) -> Any:
        return next(iter(())) if kind == "next" else fails("mute")

    async def sits(seat: Seat) -> None: ...

    task, plain, _ = register(fails), register(misbehaves), register(sits)
    for kind in ("file", "gone", "mute"):
        handles[kind] = await task.send(kind)
    for kind in ("next", "hidden"):
        handles[kind] = await plain.send(kind)
    seat = Seat(1)
    seat.row = 10
    handles["seat"] = await aclient.jobs("mail").task("sits").send(seat)
    async with asyncio.timeout(LONG):
        await mail.worker(concurrency=2).run(burst=True, signals=False)
    reasons = {}
    for kind, handle in handles.items():
        with pytest.raises(JobFailed) as caught:
            await handle.result()
        reasons[kind] = str(caught.value).partition(": ")[2]
    assert reasons == {
        "file": "ValueError: no file \\udcff",
        "gone": "\\udcff",
        "mute": "Mute: <exception str() failed>",
        "next": "RuntimeError: handler raised StopIteration",
        "hidden": "TypeError: misbehaves returned a coroutine; declare it with async def, and also the "
        "wrapper of each decorator on it",
        "seat": "invalid argument 'seat' for 'sits': no row 10",
    }


async def test_ambiguous_annotations_are_not_checked(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")

    @mail.job()
    async def later(when: str | datetime, days: int) -> str | datetime:
        return when

    today = datetime(2026, 3, 8, tzinfo=UTC)
    handles = [await later.send(when, 1) for when in (today, "tomorrow")]
    with pytest.raises(Refused, match="days"):
        await later.send("x", "y")
    await mail.worker().run(burst=True, signals=False)
    assert [await item.result() for item in handles] == [today, "tomorrow"]


@pytest.mark.parametrize(
    "options",
    [
        {"retries": -1},
        {"retries": 1.5},
        {"backoff": "3"},
        {"lease": 0},
        {"lease": 1e6},
        {"time_limit": 0},
        {"priority": 10},
        {"crashes": 0},
        {"unique": "always"},
        {"unique": 0},
        {"debounce": -1},
        {"result_ttl": -1},
        {"name": ""},
    ],
    ids=str,
)
async def test_invalid_task_options_are_rejected(
    aclient: AsyncClient, options: dict[str, Any]
) -> None:
    with pytest.raises(Refused):
        aclient.jobs("mail").job(**options)


async def test_invalid_calls_are_rejected(aclient: AsyncClient) -> None:
    mail = aclient.jobs("mail")

    @mail.job()
    async def note() -> None: ...

    with pytest.raises(Refused, match="already"):

        @mail.job(name="note")
        async def other() -> None: ...

    with pytest.raises(Refused, match="generator"):

        @mail.job()
        def steps() -> Any:
            yield 1

    with pytest.raises(Refused):
        aclient.jobs("")
    with pytest.raises(Refused, match="limit"):
        aclient.jobs("mail", limit=-1)
    for bad in ({"concurrency": 0}, {"concurrency": 10_000}, {"grace": -1}):
        with pytest.raises(Refused):
            mail.worker(**bad)  # type: ignore[arg-type]
    for wait in (-1, float("nan"), None):
        with pytest.raises(Refused, match="wait"):
            await mail.handle("x").result(wait=wait)  # type: ignore[arg-type]
    with pytest.raises(Refused, match="another queue"):
        await aclient.jobs("other").add_many([note.message()])
    with pytest.raises(Refused, match=r"task\.message"):
        await mail.add_many([note])  # type: ignore[list-item]
    for options in ({"base": -1}, {"factor": 0.5}, {"jitter": 2}, {"cap": float("nan")}):
        with pytest.raises(Refused):
            Backoff(**options)
    worker = mail.worker()
    await worker.run(burst=True, signals=False)
    with pytest.raises(Refused, match="new worker"):
        await worker.run()


def test_backoff_grows_with_jitter() -> None:
    backoff = Backoff(2, factor=3, jitter=0.5, cap=100)
    assert [backoff.delay(n, 1.0) for n in (1, 2, 3, 4, 5, 5000)] == [2, 6, 18, 54, 100, 100]
    assert backoff.delay(1, 0.0) == 1
    assert Backoff(2, jitter=0).delay(1, 0.3) == 2


def test_ids_sort_in_creation_order() -> None:
    ids = [new_id() for _ in range(1000)]
    assert ids == sorted(set(ids))


def test_ids_do_not_look_like_command_line_options(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not any(IdGenerator().new_id().startswith("-") for _ in range(1000))
