"""Known failure modes of job queues, each reproduced with real workers and a real server."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from fencepost import AsyncClient, Client, Denied, LeaseLost, OutcomeUnknown, ServerError
from fencepost.jobs import AsyncJobs, JobFailed, this_job
from fencepost.jobs.protocol import POLL_INTERVAL
from fencepost.jobs.worker.sorter import DECLARE_INTERVAL, Sorter
from fencepost.wire.base import BaseServer
from support.keys import keys_like
from support.loops import eager_too, on_both_loops
from support.require import require
from support.servers.proxy import Proxy
from support.servers.valkey import ServerProcess, find_binary
from support.until import TIMEOUT, until, until_sync
from support.worlds.jobs import renew_now

LONG = TIMEOUT * 2


@asynccontextmanager
async def working(mail: AsyncJobs, **options: Any) -> AsyncIterator[Any]:
    """Run a worker in the background, from its first poll until the block ends."""
    worker = mail.worker(**options)
    task = asyncio.create_task(worker.run(signals=False))
    await until(lambda: (worker._loop is not None and worker._loop.last_reply > 0) or task.done())
    try:
        yield worker
    finally:
        worker.stop()
        await task


@pytest.fixture
def proxy(server: ServerProcess) -> Iterator[Proxy]:
    with Proxy(server) as proxy:
        yield proxy


@pytest.fixture
def own_server() -> Iterator[ServerProcess]:
    """A dedicated server that persists every write."""
    require("valkey", find_binary("valkey") is not None)
    with ServerProcess("valkey", aof="always") as server:
        yield server


# -- delays


async def test_delayed_job_is_not_claimed_before_it_is_due(aclient: AsyncClient) -> None:
    mail = aclient.jobs("x")

    @mail.job()
    async def later() -> None: ...

    handle = await later.after(hours=2).send()
    async with working(mail) as first, working(mail) as second:
        turns = first.counts["turns"] + second.counts["turns"]
        await until(lambda: first.counts["turns"] + second.counts["turns"] >= turns + 2)
        assert (await handle.status()).state == "due"
        stats = await mail.count()
        assert (stats.due, stats.ready, stats.running) == (1, 0, 0)
        assert first.counts.get("begun", 0) + second.counts.get("begun", 0) == 0


async def test_a_short_delay_does_not_wait_for_a_long_one(aclient: AsyncClient) -> None:
    mail = aclient.jobs("x")
    order: list[str] = []

    @mail.job()
    async def note(name: str) -> None:
        order.append(name)

    async with working(mail, concurrency=1):
        await note.after(hours=1).send("long")
        # One call adds both jobs, so their delays count from the same moment.
        await mail.add_many([note.after(0.4).message("short"), note.after(0.1).message("shorter")])
        await until(lambda: len(order) == 2)
    assert order == ["shorter", "short"]


async def test_worker_polls_when_the_wakeup_token_is_lost(aclient: AsyncClient) -> None:
    mail = aclient.jobs("x")

    @mail.job()
    async def later() -> int:
        return 1

    async with working(mail):
        handle = await later.after(seconds=0.2).send()
        await aclient.command("DEL", mail.binding.context.keys.wake)
        now = await later.send()
        await aclient.command("DEL", mail.binding.context.keys.wake)
        assert [await handle.result(wait=LONG), await now.result(wait=LONG)] == [1, 1]


@pytest.mark.parametrize("skew", [3600.0, -3600.0], ids=["ahead", "behind"])
async def test_clocks_of_clients_do_not_matter(
    aclient: AsyncClient, monkeypatch: pytest.MonkeyPatch, skew: float
) -> None:
    mail = aclient.jobs("x")
    began: list[float] = []

    @mail.job()
    async def note() -> None:
        seconds, micros = await aclient.command("TIME")
        began.append(int(seconds) + int(micros) / 1e6)

    real_time = time.time
    monkeypatch.setattr(time, "time", lambda: real_time() + skew)
    seconds, micros = await aclient.command("TIME")
    sent = int(seconds) + int(micros) / 1e6
    far = await note.after(minutes=30).send()
    async with working(mail):
        near = await note.after(seconds=0.3).send()
        await near.result(wait=LONG)
    assert began[0] >= sent + 0.3
    assert (await far.status()).state == "due"
    assert abs((await far.status()).at - sent - 1800) < 60


async def test_only_results_have_a_ttl(aclient: AsyncClient) -> None:
    """A TTL on any other key would drop old jobs."""
    mail = aclient.jobs("x")

    @mail.job(retries=0, key=lambda succeeds: "k", unique=600.0)
    async def note(succeeds: bool) -> None:
        if not succeeds:
            raise ValueError

    await note.send(True)
    await mail.worker().run(burst=True, signals=False)
    await aclient.command("DEL", mail.binding.context.keys.remembered)
    await note.send(False)
    await mail.worker().run(burst=True, signals=False)
    await note.after(days=4000).send(True)
    ttls = {}
    for key in await keys_like(aclient.command, f"*{aclient.namespace}:jobs:*"):
        ttls[key.decode().rpartition("}:")[2][:2]] = await aclient.command("PTTL", key)
    assert {name for name, ttl in ttls.items() if ttl >= 0} == {"R:"}
    assert len(ttls) > 5


# -- claims


async def test_blocked_event_loop_keeps_its_claims(aclient: AsyncClient) -> None:
    mail = aclient.jobs("x")
    workers: list[Any] = []

    @mail.job(lease=600)
    async def computes() -> int:
        renewer = workers[0]._loop._renewer
        before = renewer.counts["renewed"]

        def renewed_three_times() -> bool:
            renew_now(workers[0])
            return bool(renewer.counts["renewed"] >= before + 3)

        until_sync(renewed_three_times)  # This blocks the event loop.
        this_job().check()
        return int(renewer.counts["lost"])

    async with working(mail) as worker:
        workers.append(worker)
        assert await (await computes.send()).result(wait=LONG) == 0


async def test_job_longer_than_its_lease_runs_once(
    aclient: AsyncClient,
) -> None:
    mail = aclient.jobs("x")
    began: list[int] = []
    go = asyncio.Event()

    @mail.job(lease=600)
    async def long() -> None:
        began.append(1)
        await go.wait()

    handle = await long.send()
    async with working(mail) as first, working(mail) as second:
        await until(lambda: bool(began))
        holder = first if first._loop.attempts.running else second
        for _ in range(3):
            # Shorten the lease, and check that the renewal extends it.
            key = mail.binding.context.keys.claimed
            seconds, _ = await aclient.command("TIME")
            await aclient.command("ZADD", key, "XX", (int(seconds) + 60) * 1000, handle.id)
            renewed = holder._loop._renewer.counts["renewed"]
            renew_now(holder)
            await until(lambda n=renewed: holder._loop._renewer.counts["renewed"] > n)  # type: ignore[misc]
            left = float(await aclient.command("ZSCORE", key, handle.id)) / 1000 - int(seconds)
            assert left > 500
        turns = first.counts["turns"] + second.counts["turns"]
        await until(lambda: first.counts["turns"] + second.counts["turns"] > turns + 1)
        go.set()
        await handle.result(wait=LONG)
    assert began == [1]


async def test_thread_sees_that_its_claim_is_lost(aclient: AsyncClient) -> None:
    mail = aclient.jobs("x")
    seen: list[Any] = []
    begun = threading.Event()

    @mail.job(lease=600)
    def long() -> None:
        job = this_job()
        begun.set()
        until_sync(lambda: job.lost)
        with pytest.raises(LeaseLost, match="cancelled"):
            job.check()
        seen.append(job.fence)

    handle = await long.send()
    async with working(mail) as worker:
        await until(begun.is_set)
        assert await handle.cancel(running=True) == "stopped"
        renew_now(worker)
        await until(lambda: bool(seen))
        await until(lambda: worker.counts.get("refused", 0) == 1)
    with pytest.raises(JobFailed, match="cancelled"):
        await handle.result()


@eager_too
async def test_thread_sees_that_its_worker_stops(aclient: AsyncClient) -> None:
    """A thread that returns in time still holds the claim, so its result counts."""
    mail = aclient.jobs("x")
    begun = threading.Event()

    @mail.job(lease=600)
    def long() -> str:
        begun.set()
        until_sync(lambda: this_job().lost)
        return "partial result"

    handle = await long.send()
    async with working(mail, grace=0):
        await until(begun.is_set)
    assert await handle.result() == "partial result"


async def test_late_failure_does_not_replace_a_success(aclient: AsyncClient) -> None:
    mail = aclient.jobs("x")
    go = asyncio.Event()
    ran: list[int] = []

    @mail.job(lease=600)
    async def fails_late() -> str:
        ran.append(1)
        if len(ran) == 1:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                raise ValueError("too late") from None
        return "second"

    handle = await fails_late.send()
    async with working(mail, concurrency=1) as first:
        await until(lambda: bool(ran))
        await aclient.command("ZADD", mail.binding.context.keys.claimed, "XX", 1, handle.id)
        async with working(mail, concurrency=1):
            assert await handle.result(wait=LONG) == "second"
        renew_now(first)
        await until(lambda: first.counts.get("refused", 0) == 1)
        go.set()
    assert await handle.result() == "second"
    assert await mail.dead.list() == []


# -- Load on the server


@pytest.mark.parametrize("hurried", [False, True], ids=["default", "control"])
async def test_idle_worker_sends_two_commands_per_poll(aclient, monkeypatch, hurried) -> None:
    if hurried:
        monkeypatch.setattr("fencepost.jobs.worker.loop.POLL_INTERVAL", 0.01)
    mail, sent, encode = aclient.jobs("x"), Counter(), BaseServer._encode

    @mail.job()
    async def note() -> None: ...

    def counting(self, call, connection, source=False):
        sent[call.verb] += not source  # A script that the server lacks is sent again as source.
        return encode(self, call, connection, source)

    await note.after(hours=1).send()
    monkeypatch.setattr(BaseServer, "_encode", counting)
    started = time.monotonic()
    async with working(mail) as worker:
        await until(lambda: worker.counts["turns"] >= (30 if hurried else 5))
        monkeypatch.undo()
    # The limits grow with the time, so a slow machine cannot exceed them.
    seconds = time.monotonic() - started
    waits, turns = sent.pop("wake"), sent.pop("turn")
    few_waits = waits <= 1 + seconds / (POLL_INTERVAL / 2)
    few_turns = 5 <= turns <= 2 + waits + seconds / POLL_INTERVAL  # Two start the worker.
    assert (few_waits and few_turns) != hurried, (waits, turns, seconds)
    assert max(sent.values()) <= 1 + seconds / DECLARE_INTERVAL, sent


async def test_finished_jobs_leave_no_keys(aclient: AsyncClient) -> None:
    mail = aclient.jobs("x")

    @mail.job(result_ttl=0, key=lambda n: str(n))
    async def note(n: int) -> None: ...

    await mail.add_many(note.message(n) for n in range(200))
    await mail.worker(concurrency=20).run(burst=True, signals=False)
    keys = await keys_like(aclient.command, f"*{aclient.namespace}:jobs:*")
    # Only the epoch and the worker's entries remain.
    assert {key.decode().rpartition("}:")[2] for key in keys} <= {"q", "w", "k", "l", "t", "p"}


# -- Failures of connections and servers


@on_both_loops
async def test_lost_replies_neither_lose_nor_repeat_jobs(
    server_url: str, namespace: str, proxy: Proxy
) -> None:
    async with (
        AsyncClient.from_url(proxy.url, namespace=namespace) as client,
        AsyncClient.from_url(server_url, namespace=namespace) as plain,
    ):
        mail = client.jobs("x")

        @mail.job(lease=600)
        async def counts(number: int) -> int:
            return int(await plain.command("HINCRBY", f"{namespace}:ran", number, 1))

        handles: list[Any] = []
        async with working(mail, concurrency=5):
            for number in range(60):
                proxy.fault("reply" if number % 2 else "request", "EVALSHA", "cut")
                handles.append(await counts.send(number))
            assert [await handle.result(wait=LONG) for handle in handles] == [1] * 60
        ran = await plain.command("HGETALL", f"{namespace}:ran")
        assert len(ran) == 60
        stats = await mail.count()
        assert (stats.ready, stats.due, stats.running, stats.dead) == (0, 0, 0, 0)


async def test_waiting_for_a_result_survives_a_lost_reply(
    aclient: AsyncClient, proxy: Proxy
) -> None:
    ended = asyncio.Event()

    async def returns_late() -> int:
        await ended.wait()
        return 7

    async with AsyncClient.from_url(proxy.url, namespace=aclient.namespace) as client:
        handle = await client.jobs("x").job(lease=600)(returns_late).send()
        mail = aclient.jobs("x")
        mail.job(lease=600)(returns_late)
        async with working(mail):
            proxy.fault("reply", "HSET", "cut")
            waiting = asyncio.create_task(handle.result(wait=LONG))
            await until(lambda: proxy.count("HSET") > 0)
            ended.set()
            assert await waiting == 7


async def test_cancel_with_a_lost_reply_is_outcome_unknown(
    aclient: AsyncClient, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """``Unavailable`` would wrongly imply that the job is still waiting."""
    mail = aclient.jobs("x")
    note = mail.job(result_ttl=0)(lambda: None)
    handles = [await note.after(hours=1).send() for _ in range(3)]
    async with AsyncClient.from_url(proxy.url, namespace=aclient.namespace) as client:
        first, second, third = (client.jobs("x").handle(handle.id) for handle in handles)
        assert await first.cancel()
        proxy.fault("reply", "EVALSHA", "cut")
        with pytest.raises(OutcomeUnknown):  # No stored result shows what happened.
            await second.cancel()
        proxy.fault("reply", "EVALSHA", "cut")
        monkeypatch.setattr("fencepost.jobs.protocol.RESENDS", 1)  # Each takes a call timeout.
        for _ in range(1000):
            proxy.fault("request", "HELLO", "cut")
        with pytest.raises(OutcomeUnknown):
            await third.cancel()
    assert {(await handle.status()).state for handle in handles} == {"gone"}


async def test_old_result_of_a_reused_id_does_not_confirm_a_send(
    aclient: AsyncClient, proxy: Proxy
) -> None:
    async with AsyncClient.from_url(proxy.url, namespace=aclient.namespace) as client:
        mail = client.jobs("x")
        again = mail.job()(lambda: None).named("nightly")
        assert (await again.send()).created
        await mail.worker().run(burst=True, signals=False)
        proxy.fault("request", "EVALSHA", "cut")
        with pytest.raises(OutcomeUnknown):
            await again.send()
        assert (await again.send()).created


async def test_worker_survives_a_server_restart(own_server: ServerProcess) -> None:
    async with AsyncClient.from_url(own_server.url) as client:
        mail = client.jobs("x")
        go = asyncio.Event()
        ran: list[int] = []

        @mail.job(lease=600)
        async def holds(number: int) -> int:
            ran.append(number)
            await go.wait()
            return number

        first = await holds.send(1)
        async with working(mail):
            await until(lambda: ran == [1])
            own_server.kill()
            go.set()
            own_server.start()
            assert await first.result(wait=LONG) == 1
            assert await (await holds.send(2)).result(wait=LONG) == 2
        assert ran == [1, 2]
        assert await mail.dead.list() == []


async def test_emptied_server_rejects_old_claims(
    own_server: ServerProcess,
) -> None:
    async with AsyncClient.from_url(own_server.url) as client:
        mail = client.jobs("x")
        go = asyncio.Event()
        fences: list[int] = []

        @mail.job(lease=600)
        async def holds() -> None:
            fences.append(this_job().fence)
            if len(fences) == 1:
                await go.wait()

        await holds.named("same").send()
        async with working(mail) as worker:
            await until(lambda: len(fences) == 1)
            await client.command("FLUSHALL")
            again = await holds.named("same").send()
            await again.result(wait=LONG)
            go.set()
            await until(lambda: worker.counts.get("refused", 0) == 1)
        assert fences == sorted(set(fences))
        assert len(fences) == 2


async def test_worker_resumes_after_its_connections_are_cut(
    server_url: str, namespace: str, proxy: Proxy
) -> None:
    async with AsyncClient.from_url(proxy.url, namespace=namespace) as client:
        mail = client.jobs("x")

        @mail.job()
        async def note(n: int) -> int:
            return n

        assert mail.worker().silent == math.inf
        async with working(mail) as worker:
            for n in range(3):
                last_reply = worker._loop.last_reply
                proxy.cut()
                assert await (await note.send(n)).result(wait=LONG) == n
                await until(lambda at=last_reply: worker._loop.last_reply > at)  # type: ignore[misc]
            assert 0 <= worker.silent < math.inf
            proxy.hold("request")
            proxy.cut()
            await until(lambda: worker.silent > 3)
            proxy.release("request")
            await until(lambda: worker.silent < 1)


@asynccontextmanager
async def claim_in_transit(
    aclient: AsyncClient, proxy: Proxy, lease: float, fences: list[int]
) -> AsyncIterator[tuple[Any, Any]]:
    """Yield a worker and the handle of a job that it has claimed, while the proxy holds the reply.

    Each run of the job appends its fencing token to ``fences``.
    """
    await aclient.jobs("x").worker().run(burst=True, signals=False)  # This loads the scripts.
    # Send before the first poll. A worker whose empty poll is held would never claim the job.
    handle = await aclient.jobs("x").task("note", lease=lease).send()
    declare = Sorter.declare

    async def declare_and_hold(sorter: Sorter) -> None:
        patch.undo()
        await declare(sorter)
        proxy.hold("reply", "EVALSHA")  # The first poll follows.

    patch = pytest.MonkeyPatch()
    patch.setattr(Sorter, "declare", declare_and_hold)
    async with AsyncClient.from_url(proxy.url, namespace=aclient.namespace, timeout=LONG) as client:
        mail = client.jobs("x")
        mail.job(name="note")(lambda: fences.append(this_job().fence))
        async with mail.worker(grace=0) as worker, asyncio.timeout(LONG):
            while (await handle.status()).state != "running":
                pass
            yield worker, handle


async def test_claim_that_arrives_after_its_lease_is_not_run(
    aclient: AsyncClient, proxy: Proxy
) -> None:
    fences: list[int] = []
    async with claim_in_transit(aclient, proxy, 0.2, fences) as (_, handle):
        late_fence = (await handle.status()).epoch
        await asyncio.sleep(0.2)  # The lease expires.
        proxy.release("reply")
        await until(lambda: bool(fences))
    assert fences[0] > late_fence > 0


async def test_job_claimed_during_shutdown_is_returned(aclient: AsyncClient, proxy: Proxy) -> None:
    """The reply to the last poll arrives after the grace period, and contains a job."""
    fences: list[int] = []
    async with claim_in_transit(aclient, proxy, 3600, fences) as (worker, handle):
        worker.stop()
        await until(lambda: worker._loop.attempts.interrupted)
        proxy.release("reply")
    assert ((await handle.status()).state, fences) == ("ready", [])


async def test_worker_stops_while_its_server_is_down(
    own_server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fencepost.jobs.worker.loop.FINAL_POLL_TIMEOUT", 0.2)
    async with AsyncClient.from_url(own_server.url) as client:
        mail = client.jobs("x")
        result: list[bool] = []
        begun = asyncio.Event()

        @mail.job(lease=600)
        async def holds() -> None:
            begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                result.append(this_job().lost)

        await holds.send()
        async with working(mail, grace=0.0):
            await until(begun.is_set)
            own_server.kill()
        assert result == [True]


async def test_idle_worker_skips_the_grace_period_while_its_server_is_down(
    own_server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fencepost.jobs.worker.loop.FINAL_POLL_TIMEOUT", 0.2)
    async with (
        AsyncClient.from_url(own_server.url) as client,
        working(client.jobs("x"), grace=3600),
    ):
        own_server.kill()


async def test_worker_fails_at_startup_on_a_wrong_key_type(
    aclient: AsyncClient,
) -> None:
    mail = aclient.jobs("x")
    await aclient.command("SET", mail.binding.context.keys.ready, "no sorted set")
    worker = mail.worker()
    with pytest.raises(ServerError, match="WRONGTYPE"):
        await worker.run(signals=False)


async def test_worker_fails_at_startup_on_wrong_credentials(own_server: ServerProcess) -> None:
    async with AsyncClient.from_url(own_server.unix_url) as good:
        await good.command("CONFIG", "SET", "requirepass", "right")
        url = own_server.url.replace("redis://", "redis://:wrong@", 1)
        async with AsyncClient.from_url(url) as client:
            worker = client.jobs("x").worker()
            with pytest.raises(Denied):
                await worker.run(signals=False)


async def test_pause_blocks_new_jobs_but_not_running_ones(aclient: AsyncClient) -> None:
    mail = aclient.jobs("x")
    go = asyncio.Event()
    ran: list[int] = []

    @mail.job()
    async def note(n: int) -> None:
        ran.append(n)
        await go.wait()

    first = await note.send(1)
    async with working(mail) as worker:
        await until(lambda: ran == [1])
        await mail.pause()
        second = await note.send(2)
        go.set()
        await first.result(wait=LONG)
        turns = worker.counts["turns"]
        worker._loop.wake()
        await until(lambda: worker.counts["turns"] > turns)
        assert ((await second.status()).state, ran) == ("ready", [1])
        await mail.resume()
        await second.result(wait=LONG)


def test_sync_sender_wakes_a_worker(client: Client, server_url: str) -> None:
    mail = client.jobs("x")
    ran = threading.Event()

    @mail.job()
    def note() -> None:
        ran.set()

    worker = mail.worker()
    thread = threading.Thread(target=worker.run)
    thread.start()
    until_sync(lambda: worker._loop is not None and worker._loop.last_reply > 0)
    note.send()
    until_sync(ran.is_set)
    worker.stop()
    thread.join()


async def test_job_claimed_at_the_moment_of_cancellation_is_returned(
    aclient: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task that is cancelled before its first step would never acknowledge its job."""
    mail, ran = aclient.jobs("x"), []

    @mail.job()
    async def note() -> None:
        ran.append(1)

    worker = mail.worker()
    task = asyncio.create_task(worker.run(signals=False))
    await until(lambda: worker._loop is not None and worker._loop.last_reply > 0)
    loop = worker._loop
    assert loop is not None
    begin = loop.attempts.start

    def begin_and_stop(*claim: Any) -> Any:
        job = begin(*claim)
        loop.stop()
        loop.attempts.interrupt()  # This imitates a cancellation in the same loop iteration.
        return job

    monkeypatch.setattr(loop.attempts, "start", begin_and_stop)
    handle = await note.send()
    await task
    status = await handle.status()
    assert (status.state, status.counts.crashes, ran) == ("ready", 0, [])
