"""One job cannot harm the other jobs of a worker that runs them in its own process."""

import asyncio
import contextlib
import sys
import threading

import pytest

from fencepost import Client
from fencepost.jobs import JobFailed, Retry, Snooze, protocol, this_job
from fencepost.jobs.protocol import WorkerIdentity
from fencepost.jobs.scripts import SCRIPTS
from fencepost.jobs.worker import attempts, loop
from support.explore import mutate
from support.servers.valkey import ServerProcess
from support.until import TIMEOUT, until, until_sync
from support.worlds.jobs import QueueDriver, make_job, renew_now


@pytest.fixture
def release():
    event = threading.Event()
    yield event
    event.set()


def crash_with(driver, name, slots):
    """Claim jobs as a worker that then dies, and reclaim them."""
    identity = WorkerIdentity(name)
    reply = driver.run(protocol.poll_call(driver.queue, identity, slots, [], held=0))
    driver.run(protocol.confirm_call(driver.queue, WorkerIdentity(name, 1)))
    driver.expire_leases(*[claim.id for claim in reply.claims])
    return driver.turn(WorkerIdentity(f"after-{name}"), 0).dead


def test_only_a_job_that_crashed_alone_is_dead_lettered(client, driver):
    mutant = QueueDriver(client, mutate(SCRIPTS, "turn", "if alone and (", "if ("), "mutant")
    for queue in (driver, mutant):
        queue.add(make_job("1", crashes=1), make_job("2", crashes=1))
    assert crash_with(mutant, "a", slots=2) == ("1", "2")
    assert crash_with(driver, "a", slots=2) == ()
    assert crash_with(driver, "b", slots=1) == ("1",)


@pytest.mark.parametrize("protected", [True, False])
def test_claim_is_confirmed_before_the_first_step_of_its_job(
    client, driver, monkeypatch, protected
):
    """The job blocks the event loop, so the server gets only what was written before it began."""
    confirm = loop.WorkerLoop._confirm

    async def confirm_late(self, call):
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        await confirm(self, call)

    if not protected:
        monkeypatch.setattr(loop.WorkerLoop, "_confirm", confirm_late)
    queue = client.jobs("x")

    def is_confirmed():
        return bool(client.command("EXISTS", driver.keys.known))

    @queue.job(lease=3600, retries=0)  # A renewal would confirm the claim too.
    async def first_step():
        with contextlib.suppress(AssertionError):
            until_sync(is_confirmed, timeout=TIMEOUT if protected else 0.1)
        return is_confirmed()

    handle = first_step.send()
    queue.worker().run(burst=True)
    assert handle.result() is protected


@pytest.mark.parametrize("error", [Retry(after=600), Snooze(600)], ids=type)
@pytest.mark.parametrize(("slots", "remaining"), [(2, 0), (1, 1)], ids=["shared", "alone"])
def test_surviving_an_attempt_clears_only_shared_crashes(client, driver, error, slots, remaining):
    driver.add(make_job("1"), make_job("2"))
    assert crash_with(driver, "a", slots) == crash_with(driver, "b", 2) == ()
    queue = client.jobs("x")

    @queue.job()
    def task(number):
        raise error

    queue.worker().run(burst=True)
    assert driver.status("1").counts.crashes == remaining


async def test_suspects_run_alone_across_all_queues_of_the_process(aclient, driver):
    running, overlaps = set(), []

    async def task(number):
        running.add(this_job().id)
        overlaps.append(set(running))
        await asyncio.sleep(0.01)
        running.remove(this_job().id)

    suspects = {"s1", "s2", "s3"}
    driver.add(*[make_job(id) for id in suspects])
    assert crash_with(driver, "a", 3) == crash_with(driver, "b", 3) == ()
    queues = aclient.jobs("x"), aclient.jobs("other")
    for queue in queues:
        message = queue.job()(task).message
        await queue.add_many(message(number) for number in range(20))
    await asyncio.gather(*[queue.worker(concurrency=5).run(burst=True) for queue in queues])
    assert len(overlaps) == 43
    assert [len(ids) for ids in overlaps if ids & suspects] == [1, 1, 1]
    assert max(map(len, overlaps)) > 1


def test_suspect_does_not_wait_forever_for_a_long_job(client, driver, release, monkeypatch):
    monkeypatch.setattr(loop, "DRAIN_TIMEOUT", 0.05)
    driver.add(make_job("suspect"))
    assert crash_with(driver, "a", 1) == crash_with(driver, "b", 1) == ()
    queue = client.jobs("x")
    queue.job(name="task")(lambda number: release.set())
    long = queue.job(priority=0)(lambda: release.wait(TIMEOUT)).send()
    queue.worker().run(burst=True)
    assert long.result() is True


@pytest.mark.parametrize(
    "error", [SystemExit, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError, BaseException]
)
def test_no_exception_stops_the_worker(client, error):
    queue = client.jobs("q")

    def in_thread():
        raise error

    async def in_coroutine():
        raise error

    for function in (in_thread, in_coroutine):
        queue.job(retries=0)(function).send()
    healthy = queue.job()(lambda: 7).send()
    queue.worker(concurrency=1).run(burst=True)
    assert (len(queue.dead.list()), healthy.result()) == (2, 7)


def test_exit_in_a_subtask_does_not_stop_the_worker(client):
    queue = client.jobs("q")

    async def leave():
        sys.exit(3)

    @queue.job(retries=0)
    async def parent():
        await asyncio.create_task(leave())

    failed, healthy = parent.send(), queue.job()(lambda: 7).send()
    queue.worker(concurrency=1).run(burst=True)
    assert (failed.status().state, healthy.result()) == ("dead", 7)


async def test_exit_in_a_subtask_does_not_end_the_applications_loop(aclient):
    queue = aclient.jobs("q")

    async def leave():
        sys.exit(3)

    @queue.job(retries=0)
    async def parent():
        asyncio.create_task(leave()).cancel()
        await asyncio.gather(leave())

    async with queue.worker():
        await aclient.jobs("other").worker().run(burst=True)
        handle = await parent.send()
        with pytest.raises(JobFailed, match="SystemExit"):
            await handle.result(wait=TIMEOUT)
    assert asyncio.get_running_loop().get_task_factory() is None


def test_hung_threads_free_their_slots_up_to_a_bound(client, release, monkeypatch, caplog):
    monkeypatch.setattr(loop, "MAX_ABANDONED", 1)
    monkeypatch.setattr(loop, "POLL_INTERVAL", 0.02)
    monkeypatch.setattr(attempts, "MIN_HANG_TIME", 0)
    queue, lost = client.jobs("q"), []

    @queue.job(time_limit=0.02)
    def hangs():
        release.wait()
        lost.append(this_job().lost)

    hung = [hangs.send(), hangs.send()]
    healthy = queue.job()(lambda: 7).send()
    with queue.worker(concurrency=1) as worker:
        until_sync(lambda: caplog.text.count("is hung") == len(hung))
        until_sync(lambda: "abandoned" in caplog.text)
        assert (worker.abandoned, worker.healthy, healthy.status().state) == (2, False, "ready")
        release.set()
        assert healthy.result(wait=TIMEOUT) == 7
        until_sync(lambda: worker.abandoned == 0 and worker.healthy)
    assert lost == [True, True]
    assert "abandoned" in caplog.text


def test_busy_worker_stays_healthy_and_cancelling_frees_a_slot(client, release, monkeypatch):
    monkeypatch.setattr(loop, "POLL_INTERVAL", 0.02)
    queue = client.jobs("q")
    hung = queue.job(lease=600)(release.wait).send()
    waiting = queue.job()(lambda: 7).send()
    with queue.worker(concurrency=1) as worker:
        until_sync(lambda: worker.counts["turns"] > 5 and worker.healthy)
        assert hung.cancel(running=True) == "stopped"
        renew_now(worker)
        assert (waiting.result(wait=TIMEOUT), worker.abandoned) == (7, 1)
    assert not worker.healthy


async def test_coroutine_that_ignores_its_time_limit_keeps_its_claim(aclient, monkeypatch):
    monkeypatch.setattr(attempts, "CANCEL_TIMEOUT", 0.01)
    queue, release = aclient.jobs("q"), asyncio.Event()

    @queue.job(time_limit=0.01)
    async def stubborn():
        while not release.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await release.wait()

    handle, worker = await stubborn.send(), queue.worker()
    async with worker:
        await until(lambda: worker.abandoned == 1)
        state = (await handle.status()).state
        release.set()
        await handle.result(wait=TIMEOUT)
    assert (state, worker.abandoned, worker.counts["begun"]) == ("running", 0, 1)


@pytest.mark.parametrize("rule", ["off", "-@scripting"])
def test_worker_logs_a_rejection_and_resumes(rule, caplog):
    caplog.set_level("INFO", "fencepost.jobs")
    with ServerProcess() as server, Client.from_url(server.url) as admin:
        allow = ("ACL", "SETUSER", "app", "on", ">pw", "~*", "&*", "+@all")
        admin.command(*allow)
        with Client.from_url(server.url.replace("//", "//app:pw@")) as client:
            queue = client.jobs("q")
            queue.job(name="seven")(lambda: 7)
            with queue.worker() as worker:
                until_sync(lambda: worker.healthy)
                admin.command("ACL", "SETUSER", "app", rule)
                admin.command("CLIENT", "KILL", "USER", "app")
                worker._loop.wake_threadsafe()
                until_sync(lambda: worker._loop._failures.failures >= 3)
                admin.command(*allow)
                assert admin.jobs("q").task("seven").send().result(wait=TIMEOUT) == 7
    assert "polling queue 'q' failed" in caplog.text
    assert "polling queue 'q' recovered" in caplog.text
