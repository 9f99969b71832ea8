"""A send's own time limit replaces the task's, wherever the job runs."""

import asyncio
import math
import runpy
import sys
from datetime import timedelta
from decimal import Decimal
from types import SimpleNamespace

import pytest
import sqlalchemy as sa

from fencepost import Refused
from fencepost.jobs import Backoff, outbox
from fencepost.jobs.encoding.record import unpack
from support import preloaded

APP = """
import asyncio, threading, time
from fencepost import Client
from fencepost.jobs import Backoff, this_job

client = Client.from_url({url!r}, namespace={namespace!r})
queue = client.jobs("queue")
unlimited = client.jobs("unlimited")

def work(steps: int) -> int:
    for _ in range(steps):
        time.sleep(0.01)
        this_job().check()
    return threading.get_native_id()

brief = queue.job(name="brief", time_limit=0.02, retries=0)(work)
patient = queue.job(name="patient", time_limit=600, retries=1, backoff=Backoff(0))(work)
undeclared = unlimited.job(name="undeclared", retries=0)(work)

@queue.job(time_limit=0.02, retries=1, backoff=Backoff(3600), expires=86_400, concurrency=1)
async def fetch() -> None:
    await asyncio.Event().wait()
"""
FOREVER = 10**6
in_threads_and_children = pytest.mark.parametrize(
    "flags", [(), ("--processes", "1")], ids=["threads", "children"]
)


@pytest.fixture
def app(tmp_path, server_url, namespace):
    def burst(queue, *flags):
        command = [sys.executable, "-m", "fencepost", "jobs", "work", f"app:{queue}", "--burst"]
        preloaded.WORKER.run([*command, *flags], cwd=tmp_path, check=True, timeout=120)

    path = tmp_path / "app.py"
    path.write_text(APP.format(url=server_url, namespace=namespace))
    app = SimpleNamespace(**runpy.run_path(str(path)), burst=burst)
    with app.client:
        yield app


async def hang() -> None:
    await asyncio.Event().wait()


def ending(status):
    """Return the time limit that a job has last exceeded, or else its state."""
    return status.counts.reason.rpartition("time_limit of ")[2] or status.state


@in_threads_and_children
def test_send_lengthens_or_shortens_the_limit_of_its_job_only(app, flags):
    longer = app.brief.time_limit(600).send(20)
    control = app.brief.send(FOREVER)
    shorter = app.patient.named("a").time_limit(0.03).expires(600).send(FOREVER)
    app.burst("queue", *flags)
    endings = [ending(job.status()) for job in (longer, control, shorter)]
    assert endings == ["done", "0.02 s", "0.03 s"]
    assert shorter.status().counts.tries == 2


@in_threads_and_children
def test_worker_ignores_a_limit_that_replaces_none_and_warns(app, client, flags, capfd):
    by_name = client.jobs("unlimited").task("undeclared")
    jobs = [by_name.send(0), by_name.time_limit(0.001).send(20), by_name.send(0)]
    app.burst("unlimited", *(flags or ("--concurrency", "1")))
    assert [ending(job.status()) for job in jobs] == ["done"] * 3
    assert len({job.result() for job in jobs}) == 1  # All ran in the same thread.
    assert capfd.readouterr().err.count("declare a time_limit on task undeclared") == 1


def test_limit_is_refused_unless_the_task_declares_one(app):
    with pytest.raises(Refused, match="'undeclared' has no time_limit"):
        app.undeclared.time_limit(60)


@pytest.mark.anyio
async def test_async_api_and_batches_carry_the_limit(aclient):
    queue = aclient.jobs("queue")
    by_name = queue.task("hang")
    task = queue.job(time_limit=0.01, retries=0)(hang)
    jobs = [
        await task.send(),
        await task.time_limit(timedelta(milliseconds=20)).send(),
        await by_name.time_limit(0.03).send(),
        *await queue.add_many([task.after(0).time_limit(0.04).message()]),
    ]
    await queue.worker().run(burst=True)
    assert [ending(await job.status()) for job in jobs] == ["0.01 s", "0.02 s", "0.03 s", "0.04 s"]


def test_limit_accompanies_an_argument_that_needs_an_exact_copy(client):
    @client.jobs("queue").job(time_limit=600)
    def charge(amount: Decimal | str) -> None: ...

    metadata = unpack(charge.time_limit(2).message(Decimal(1)).new.record).metadata
    assert metadata.exact
    assert metadata.time_limit_ms == 2000


def test_limit_survives_the_outbox_and_a_replay(client, tmp_path):
    queue = client.jobs("queue")
    task = queue.job(time_limit=0.01, retries=0)(hang)
    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db")
    outbox.create_tables(engine)
    with engine.begin() as connection:
        id = outbox.add(connection, task.time_limit(0.02))
    outbox.Relay(client, engine).once()
    engine.dispose()
    for _ in range(2):
        queue.worker().run(burst=True)
        assert ending(queue.handle(id).status()) == "0.02 s"
        assert queue.dead.replay(id) == 1


@pytest.mark.parametrize(("debounce", "limit"), [(None, "0.02 s"), (600, "0.03 s")])
def test_duplicate_changes_the_limit_only_if_it_is_debounced(client, debounce, limit):
    queue = client.jobs("queue")
    task = queue.job(key=lambda: "key", time_limit=600, debounce=debounce, retries=0)(hang)
    job = task.time_limit(0.02).send()
    task.time_limit(0.03).send()
    job.move(seconds=0)
    queue.worker().run(burst=True)
    assert ending(job.status()) == limit


def test_duplicate_of_a_retrying_job_changes_no_limit(client):
    queue = client.jobs("queue")
    task = queue.job(key=lambda: "key", time_limit=600, retries=1, backoff=Backoff(3600))(hang)
    job = task.time_limit(0.02).expires(7200).send()
    queue.worker().run(burst=True)
    assert task.time_limit(0.03).expires(86_400).send().id == job.id
    job.move(seconds=0)
    queue.worker().run(burst=True)
    assert (job.status().state, ending(job.status())) == ("dead", "0.02 s")


@pytest.mark.parametrize("limit", [0, -1, None, True, "60", math.nan, math.inf])
def test_invalid_limit_is_refused(client, limit):
    with pytest.raises(Refused, match="time_limit"):
        client.jobs("queue").task("query").time_limit(limit)
