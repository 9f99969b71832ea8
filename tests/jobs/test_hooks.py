"""Middleware, lifecycle hooks, headers and events."""

import contextlib
import contextvars
import threading

import pytest

from fencepost import Refused
from fencepost.jobs import Backoff, Cancel, Snooze
from fencepost.observe import JobFinished, JobSent, JobStarted

tenant = contextvars.ContextVar("tenant", default="none")


def sync_handler():
    return tenant.get(), threading.get_ident()


async def async_handler():
    return sync_handler()


@pytest.mark.parametrize("handler", [sync_handler, async_handler])
def test_headers_carry_context_to_middleware_in_the_handlers_thread(client, handler):
    queue, steps = client.jobs("q"), []
    queue.before_send(lambda task, headers: headers.update(tenant=f"{tenant.get()} {task}"))

    @queue.middleware
    def restore(job):
        tenant.set(job.headers["tenant"])
        yield
        steps.append(threading.get_ident())

    @queue.middleware
    @contextlib.asynccontextmanager
    async def outer(job):
        steps.append(job.name)
        yield
        steps.append("end")

    sender = contextvars.copy_context()
    sender.run(tenant.set, "acme")
    handle = sender.run(queue.job(name="work")(handler).send)
    queue.worker().run(burst=True)
    value, thread = handle.result()
    assert (value, steps) == ("acme work", ["work", thread, "end"])


async def test_middleware_can_replace_or_suppress_an_exception(aclient):
    queue = aclient.jobs("q")

    @queue.middleware
    async def translate(job):
        if job.args == ("later",):
            raise Snooze(3600)
        try:
            yield
        except KeyError:
            if job.args == ("cancel",):
                raise Cancel from None

    task = queue.job()(lambda action: {}[action])
    handles = [await task.send(action) for action in ("later", "cancel", "ignore")]
    await queue.worker().run(burst=True)
    assert [(await handle.status()).state for handle in handles] == ["due", "cancelled", "done"]


def test_lifecycle_hooks_surround_the_jobs(client, caplog):
    queue, steps = client.jobs("q"), []

    @queue.on_startup
    async def connect():
        steps.append("start")

    queue.on_shutdown(lambda: steps.append("stop"))
    queue.on_shutdown(lambda: 1 / 0)
    queue.job()(lambda: steps.append("job")).send()
    queue.worker().run(burst=True)
    assert steps == ["start", "job", "stop"]
    assert "ZeroDivisionError" in caplog.text


def test_failed_startup_claims_nothing_and_is_logged(client, caplog):
    queue = client.jobs("q")
    queue.on_startup(lambda: 1 / 0)
    handle = queue.job()(sync_handler).send()
    with pytest.raises(ZeroDivisionError), queue.worker() as worker:
        pass
    assert (handle.status().state, worker.healthy) == ("ready", False)
    assert "ZeroDivisionError" in caplog.text


def test_invalid_hooks_and_headers_are_rejected(client):
    queue = client.jobs("q")
    for register in (queue.middleware, queue.before_send):
        with pytest.raises(Refused):
            register(async_handler)
    values = [7, "x" * 20_000]
    queue.before_send(lambda task, headers: headers.update(value=values.pop()))
    while values:
        with pytest.raises(Refused, match="headers"):
            queue.task("remote").send()


def test_events_report_lateness_duration_and_outcome(client):
    queue, events, divisors = client.jobs("q"), [], [1, 0]
    client.observe(lambda event: events.append(event) if hasattr(event, "queue") else None)
    queue.job(name="divide", backoff=Backoff(0))(lambda: 1 / divisors.pop()).named("a b").send()
    client.command("ZINCRBY", queue.binding.context.keys.ready, -3_600_000, "a%20b")
    queue.worker().run(burst=True)
    assert [type(event) for event in events] == [JobSent, *[JobStarted, JobFinished] * 2]
    assert {(event.queue, event.task, event.id) for event in events} == {("q", "divide", "a b")}
    _, first, failed, second, done = events
    assert (first.tries, failed.outcome, second.tries, done.outcome) == (0, "retry", 1, "done")
    assert first.late == failed.late >= 3600 > second.late
    assert failed.error.startswith("ZeroDivisionError")
    assert done.seconds > 0


def test_callable_objects_work_as_middleware(client):
    queue, steps = client.jobs("q"), []

    class Inner:
        def __call__(self, job):
            steps.append("inner")
            yield

    class Outer:
        async def __call__(self, job):
            steps.append("outer")
            yield

    queue.middleware(Inner())
    queue.middleware(Outer())
    handle = queue.job()(lambda: 7).send()
    queue.worker().run(burst=True)
    assert (handle.result(), steps) == (7, ["outer", "inner"])
