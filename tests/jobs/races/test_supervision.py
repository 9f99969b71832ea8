"""``fencepost jobs work`` as a real process, with jobs that hang, crash, leak and fork."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from sqlalchemy import create_engine

from fencepost import Client
from fencepost.jobs import JobFailed, outbox
from support.servers.valkey import ServerProcess
from support.until import until_sync

APP = "support.programs.jobs_app"
WAIT = 120
both_modes = pytest.mark.parametrize(
    "mode", [(), ("--processes", "1")], ids=["threads", "processes"]
)


@pytest.fixture
def work(tmp_path, server_url, namespace, monkeypatch):
    monkeypatch.setattr("support.until.TIMEOUT", WAIT)  # Processes start slowly on a busy machine.
    processes = []

    def start(*options, url=server_url):
        paths = os.pathsep.join([str(Path(__file__).parents[2]), *sys.path])
        env = {**os.environ, "FENCEPOST_URL": url, "NAMESPACE": namespace, "PYTHONPATH": paths}
        command = [sys.executable, "-m", "fencepost.cli", "jobs", "work", f"{APP}:queue", *options]
        processes.append(subprocess.Popen(command, cwd=tmp_path, env=env))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait()


@pytest.fixture
def queue(client):
    return client.jobs("q")


@pytest.fixture
def marked(tmp_path):
    """Return a function that waits for a mark, and returns the pids that have left it."""

    def pids(name):
        until_sync(lambda: any(tmp_path.glob(f"{name}-*")))
        return {int(path.name.partition("-")[2]) for path in tmp_path.glob(f"{name}-*")}

    return pids


def has_exited(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.extended
def test_mixed_run_with_a_server_restart_dead_letters_only_the_bad_jobs(
    work, namespace, marked, tmp_path
):
    with (
        ServerProcess(aof="always") as server,
        Client.from_url(server.url, namespace=namespace, budget=30) as client,
    ):
        queue, good, bad, leaks = client.jobs("q"), [], [], []
        across_restart = queue.task("waits", lease=600).send()
        for name, *args in (("crashes", -1), ("hangs",), ("crashes", 0), ("holds_the_gil",)):
            good += [queue.task("healthy").send(0.02) for _ in range(10)]
            bad.append(queue.task(name, crashes=2).send(*args))
            leaks.append(queue.task("leaks").send())
        supervisor = work("--processes", "3", "--max-memory", "150M", url=server.url)
        good[5].result(wait=WAIT)
        server.restart()
        (tmp_path / "go").touch()
        for handle in (across_restart, *good, *leaks):
            handle.result(wait=WAIT)
        for handle in bad:
            with pytest.raises(JobFailed):
                handle.result(wait=WAIT)
        failures = {job.id: (job.tries, job.crashes) for job in queue.dead.list()}
        assert failures == dict(zip([job.id for job in bad], [(0, 2), (1, 0)] * 2, strict=True))
        assert len({handle.result() for handle in leaks}) == 4  # Each leak retired its process.
        supervisor.terminate()
        assert supervisor.wait(WAIT) == 0
        until_sync(lambda: all(map(has_exited, marked("started"))))


@pytest.mark.extended
def test_crashing_job_spares_its_neighbours_without_a_pool(work, queue, client):
    good = [queue.task("healthy", lease=600).send(0.2) for _ in range(4)]
    bad = queue.task("crashes", lease=600).send(9)
    claimed = queue.binding.context.keys.claimed
    for _ in range(12):
        if work("--burst").wait(WAIT) == 0:
            break
        for id in client.command("ZRANGE", claimed, 0, -1):
            client.command("ZADD", claimed, 1, id)
    assert [job.status().state for job in (*good, bad)] == ["done"] * 4 + ["dead"]


def test_children_are_recycled_or_killed_and_run_the_hooks(work, queue, marked):
    bad = [queue.task("hangs").send(), queue.task("crashes", crashes=1).send(3)]
    handles = [queue.task("healthy").send() for _ in range(3)]
    supervisor = work("--processes", "1", "--max-jobs", "2", "--burst")
    assert supervisor.wait(WAIT) == 0
    first, second, third = (handle.result() for handle in handles)
    assert first == second != third
    assert marked("stopped") == {first, third}
    assert len(marked("started") - {supervisor.pid}) == 4
    assert [job.status().state for job in bad] == ["dead", "dead"]


@pytest.mark.extended
def test_child_receives_renewals_and_cancelling_kills_its_process_group(work, queue, marked):
    queue.before_send(lambda task, headers: headers.update(trace="7"))
    renewed = queue.task("sees_a_renewal", lease=3).send()
    waiting = queue.task("waits", lease=6).send(True)
    work("--processes", "1")
    assert renewed.result(wait=WAIT) == [True, {"trace": "7"}]
    grandchildren = marked("waiting")
    assert waiting.cancel(running=True)
    until_sync(lambda: all(map(has_exited, grandchildren)))


@pytest.mark.extended
def test_failed_child_start_is_fatal_only_at_first(work, queue, marked, tmp_path):
    supervisor = work("--processes", "1")
    first = queue.task("healthy").send().result(wait=WAIT)
    (tmp_path / "broken").touch()
    os.kill(first, signal.SIGKILL)
    marked("failed")
    handle = queue.task("healthy").send()
    assert work("--processes", "1").wait(WAIT) == 1
    assert handle.status().state == "ready"
    (tmp_path / "broken").unlink()
    replacement = handle.result(wait=WAIT)
    supervisor.kill()
    until_sync(lambda: has_exited(replacement))


@both_modes
def test_forked_children_of_a_job_do_not_affect_the_worker(work, queue, mode):
    forks, healthy = queue.task("forks").send(), queue.task("healthy").send()
    assert work("--burst", "--concurrency", "1", *mode).wait(WAIT) == 0
    assert (forks.result(), healthy.status().state) == ([-signal.SIGTERM, 5], "done")


def interrupt_until_exit(process):
    """Repeat SIGINT, because signals that are sent in quick succession can merge."""
    for _ in range(WAIT):
        process.send_signal(signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            return process.wait(0.5)
    raise AssertionError("the worker is still running")


@both_modes
@pytest.mark.parametrize(
    "task", ["waits", pytest.param("blocks_the_loop", marks=pytest.mark.extended)]
)
def test_second_interrupt_returns_the_claims_and_exits(work, queue, marked, mode, task):
    handle = queue.task(task, lease=3600).send()
    worker = work("--grace", "1h", *mode)
    [pid] = marked("waiting")
    interrupt_until_exit(worker)
    assert (handle.status().state, handle.status().counts.crashes) == ("ready", 0)
    until_sync(lambda: has_exited(pid))


@pytest.mark.parametrize("burst", [True, pytest.param(False, marks=pytest.mark.extended)])
def test_work_runs_the_relay(work, queue, tmp_path, burst):
    engine = create_engine(f"sqlite:///{tmp_path}/outbox.db")
    outbox.create_tables(engine)
    with engine.begin() as connection:
        handle = queue.handle(outbox.add(connection, queue.task("healthy")))
    engine.dispose()
    worker = work("--relay", f"{APP}:relay", *["--burst"] * burst)
    until_sync(lambda: handle.status().state == "done")
    if not burst:
        worker.terminate()
    assert worker.wait(WAIT) == 0
