"""Inline jobs run in the test's thread, and their failures reach the test."""

import asyncio
import contextvars
import threading

import pytest

from fencepost import AsyncClient, Refused
from fencepost.jobs import Backoff, Cancel, JobFailed, Retry, Snooze, this_job
from fencepost.testing import AsyncDueJobs, DueJobs
from support.until import until_sync

with_control = pytest.mark.parametrize("inline", [True, False], ids=["inline", "control"])


@pytest.fixture
def queue(client):
    return client.jobs("mail")


@pytest.fixture
async def async_queue(server_url, namespace):
    async with AsyncClient.from_url(server_url, namespace=namespace) as client:
        yield client.jobs("mail")


def thread_id() -> int:
    return threading.get_ident()


def fail(name: str) -> None:
    raise KeyError(name)


async def fail_async(name: str) -> None:
    raise KeyError(name)


@with_control
def test_jobs_their_middleware_and_their_successors_run_in_the_tests_thread(queue, inline):
    threads = []

    @queue.middleware
    def note(job):
        threads.append(thread_id())
        yield

    @queue.job()
    def step(left: int) -> None:
        threads.append(thread_id())
        if left:
            step.after(hours=1).send(left - 1)

    step.send(2)
    jobs = DueJobs(queue, inline=inline)
    assert (jobs.run_due(), jobs.advance(hours=3)) == (1, 2)
    assert threads.count(thread_id()) == 6 * inline


def test_job_gets_a_copy_of_the_tests_context(queue):
    tenant = contextvars.ContextVar("tenant")
    tenant.set("test")
    job = queue.job(name="switch")(lambda: tenant.set("job").old_value).send()
    DueJobs(queue, inline=True).run_due()
    assert job.result() == tenant.get() == "test"


@pytest.mark.parametrize("handler", [fail, fail_async])
def test_first_exception_is_raised_with_its_variables_after_on_dead(queue, handler):
    dead = []
    queue.on_dead(lambda job: dead.append((*job.args, thread_id())))
    task = queue.job(retries=0)(handler)
    task.send("first")
    task.send("second")
    jobs = DueJobs(queue, inline=True)
    with pytest.raises(KeyError, match="first") as raised:
        jobs.run_due()
    assert raised.traceback[-1].locals == {"name": "first"}
    assert dead == [("first", thread_id()), ("second", thread_id())]
    assert jobs.run_due() == 0
    task.send("control")
    assert DueJobs(queue).run_due() == 2


def test_advance_runs_the_retries_and_on_dead_before_it_raises(queue):
    dead = []
    queue.on_dead(lambda job: dead.append(job.tries))
    queue.job(retries=2, backoff=Backoff(600))(fail).send("a")
    with pytest.raises(KeyError):
        DueJobs(queue, inline=True).advance(days=1)
    assert dead == [3]


@pytest.mark.parametrize("error", [Snooze(600), Retry(after=600), Cancel("unwanted")])
def test_outcome_that_the_handler_chooses_is_no_failure(queue, error):
    @queue.job()
    def choose() -> None:
        raise error

    choose.send()
    assert DueJobs(queue, inline=True).run_due() == 1


@pytest.mark.parametrize("kind", [Retry, SystemExit, pytest.fail.Exception])
def test_last_retry_and_base_exceptions_fail_the_test(queue, kind):
    @queue.job(retries=0)
    def stop() -> None:
        raise kind

    stop.send()
    with pytest.raises(kind):
        DueJobs(queue, inline=True).run_due()


def test_unknown_task_fails_the_test(queue):
    queue.task("welcom").send()
    with pytest.raises(JobFailed, match="no task 'welcom'"):
        DueJobs(queue, inline=True).run_due()


def test_job_past_its_time_limit_ends_as_in_a_worker(queue):
    @queue.job(retries=0, time_limit=600)
    def overrun() -> None:
        until_sync(lambda: this_job().lost)
        raise KeyError

    job = overrun.time_limit(0.01).send()
    with pytest.raises(KeyError):
        DueJobs(queue, inline=True).run_due()
    assert job.status().state == "dead"


def test_ctrl_c_runs_no_further_job_and_ends_the_worker(queue):
    calls = []

    @queue.job()
    def interrupted() -> None:
        calls.append(1)
        raise KeyboardInterrupt

    queue.add_many([interrupted.message(), interrupted.message()])
    with pytest.raises(KeyboardInterrupt):
        DueJobs(queue, inline=True).run_due()
    assert calls == [1]
    assert not [each for each in threading.enumerate() if "jobs-worker" in each.name]


def test_broken_startup_hook_fails_the_test(queue):
    queue.on_startup(lambda: fail("hook"))
    with pytest.raises(KeyError, match="hook"):
        DueJobs(queue, inline=True).run_due()


@pytest.mark.parametrize("kind", [DueJobs, AsyncDueJobs])
def test_inline_must_be_a_bool(queue, kind):
    with pytest.raises(Refused, match="inline must be True or False"):
        kind(queue, inline="no")


@pytest.mark.anyio
@with_control
async def test_async_api_uses_the_tests_thread_and_loop(async_queue, inline):
    loop = asyncio.get_running_loop()

    @async_queue.job()
    async def is_on_loop() -> bool:
        return asyncio.get_running_loop() is loop

    coroutine = await is_on_loop.send()
    function = await async_queue.job()(thread_id).send()
    assert await AsyncDueJobs(async_queue, inline=inline).run_due() == 2
    assert await coroutine.result()
    assert (await function.result() == thread_id()) is inline


@pytest.mark.anyio
@pytest.mark.parametrize("handler", [fail, fail_async])
async def test_async_api_raises_after_the_retries_and_on_dead(async_queue, handler):
    dead = []
    async_queue.on_dead(lambda job: dead.append(job.tries))
    await async_queue.job(retries=2, backoff=Backoff(600))(handler).send("a")
    jobs = AsyncDueJobs(async_queue, inline=True)
    with pytest.raises(KeyError):
        await jobs.run_due()
    with pytest.raises(KeyError):
        await jobs.advance(days=1)
    assert dead == [3]


def time_out() -> None:
    pytest.fail("Timeout")  # The signal handler of pytest-timeout does this.


async def time_out_async() -> None:
    time_out()


@pytest.mark.parametrize("handler", [time_out, time_out_async])
def test_timeout_of_the_test_ends_the_run_at_once(queue, handler):
    queue.job(retries=0)(fail).send("earlier")
    job = queue.job(retries=2)(handler).send()
    following = queue.job()(thread_id).send()
    with pytest.raises(pytest.fail.Exception, match="Timeout"):
        DueJobs(queue, inline=True).advance(days=1)
    assert job.status().counts.tries <= 1
    assert following.status().state == "ready"


@pytest.mark.anyio
@pytest.mark.parametrize("handler", [time_out, time_out_async])
async def test_timeout_of_an_async_test_ends_the_run_at_once(async_queue, handler):
    job = await async_queue.job(retries=2)(handler).send()
    following = await async_queue.job()(thread_id).send()
    with pytest.raises(pytest.fail.Exception, match="Timeout"):
        await AsyncDueJobs(async_queue, inline=True).advance(days=1)
    assert (await job.status()).counts.tries <= 1
    assert (await following.status()).state == "ready"
