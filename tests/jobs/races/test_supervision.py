"""``fencepost jobs work`` as a real process, with jobs that hang, crash, leak and fork."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import urllib.request

import psutil
import pytest
from sqlalchemy import create_engine, make_url, text

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.jobs import JobFailed, inspect, outbox
from fencepost.jobs.protocol import WorkerIdentity
from support import preloaded
from support.process import TESTS, python_path
from support.servers.ports import free_port
from support.servers.valkey import ServerProcess
from support.until import until_sync
from support.worlds.jobs import QueueDriver

APP = "support.programs.jobs_app"
SLOW_APP = "support.programs.slow_jobs_app"
OTHER_QUEUES = (f"{SLOW_APP}:second", f"{SLOW_APP}:third")
WAIT = 120
both_modes = pytest.mark.parametrize(
    "mode", [(), ("--processes", "1")], ids=["threads", "processes"]
)


@pytest.fixture
def work(tmp_path, server_url, namespace, monkeypatch):
    monkeypatch.setattr("support.until.TIMEOUT", WAIT)  # Processes start slowly on a busy machine.
    processes = []

    def start(*options, url=server_url, app=APP):
        paths = python_path(TESTS)
        env = {**os.environ, "FENCEPOST_URL": url, "NAMESPACE": namespace, "PYTHONPATH": paths}
        command = [sys.executable, "-m", "fencepost.cli", "jobs", "work", f"{app}:queue", *options]
        processes.append(preloaded.WORKER.popen(command, cwd=tmp_path, env=env))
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


def test_mixed_run_with_a_server_restart_dead_letters_only_the_bad_jobs(
    work, namespace, marked, tmp_path
):
    with (
        ServerProcess(aof="always") as server,
        Client.from_url(server.url, namespace=namespace, timeout=30) as client,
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
    assert {first, third} <= marked("stopped") < marked("started")  # One child crashed.
    assert len(marked("started") - {supervisor.pid}) == 4
    assert [job.status().state for job in bad] == ["dead", "dead"]


def test_child_receives_renewals_and_cancelling_kills_its_process_group(work, queue, marked):
    queue.before_send(lambda task, headers: headers.update(trace="7"))
    renewed = queue.task("sees_a_renewal", lease=3).send()
    waiting = queue.task("waits", lease=6).send(True)
    work("--processes", "1")
    assert renewed.result(wait=WAIT) == [True, {"trace": "7"}]
    grandchildren = marked("waiting")
    assert waiting.cancel(running=True)
    until_sync(lambda: all(map(has_exited, grandchildren)))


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
@pytest.mark.parametrize("task", ["waits", "blocks_the_loop"])
def test_second_interrupt_returns_the_claims_and_exits(work, queue, marked, mode, task):
    handle = queue.task(task, lease=3600).send()
    worker = work("--grace", "1h", *mode)
    [pid] = marked("waiting")
    interrupt_until_exit(worker)
    assert (handle.status().state, handle.status().counts.crashes) == ("ready", 0)
    until_sync(lambda: has_exited(pid))


@pytest.mark.parametrize("burst", [True, False])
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


linux_only = pytest.mark.skipif(sys.platform != "linux", reason="it needs a subreaper or glibc")


@pytest.mark.parametrize("task", ["sync_hang", "blocking_hang"])
def test_timed_out_child_records_its_stack_and_cleans_up(work, queue, marked, tmp_path, task):
    (tmp_path / "with_dead_hook").touch()
    queue.task(task).send()
    assert work("--processes", "1", "--burst").wait(WAIT) == 0
    [dead] = queue.dead.list()
    assert dead.reason.startswith("TimeoutError")
    assert "in call_supplier" in dead.traceback
    assert marked("unwound") == marked("tracked") == marked("exported") < marked("stopped")
    assert marked(f"dead_{task}") < marked("started")


@linux_only
def test_handler_that_cannot_be_interrupted_still_shows_where_it_hung(work, queue):
    tasks = ["native_hang", "stubborn_hang"]
    for task in tasks:
        queue.task(task).send()
    assert work("--burst", "--processes", "2").wait(WAIT) == 0
    assert sorted(job.task for job in queue.dead.list() if job.task in job.traceback) == tasks


@linux_only
def test_daemon_ends_with_its_job_however_that_ends(work, queue, marked):
    supervisor, task = work("--processes", "1"), queue.task("starts_a_daemon", crashes=1)
    for ending in ("returns", "raises", "crashes"):
        with contextlib.suppress(JobFailed):
            task.send(ending).result(wait=WAIT)
        assert all(map(has_exited, marked(ending)))
    task.send("waits")
    [daemon] = marked("waits")
    supervisor.kill()
    until_sync(lambda: has_exited(daemon))


@linux_only
def test_helpers_and_kept_subprocesses_last_as_long_as_their_child(work, queue, marked, tmp_path):
    (tmp_path / "with_helper").touch()
    queue.task("healthy").send(-1)  # A failed job must not be blamed for the helper.
    supervisor = work("--processes", "1", "--keep-subprocesses")
    queue.task("starts_a_daemon").send("returns").result(wait=WAIT)
    pids = marked("helper") | marked("returns")
    assert list(map(has_exited, pids)) == [False, False]
    supervisor.terminate()
    assert supervisor.wait(WAIT) == 0
    assert all(map(has_exited, pids))


@pytest.mark.parametrize("victim", ["supervisor", "child"])
def test_kill_after_sigterm_is_no_crash(work, queue, client, marked, victim):
    handle, driver = (
        queue.task("waits", crashes=1, lease=3600).send(),
        QueueDriver(client, name="q"),
    )
    supervisor = work("--processes", "1", "--grace", "1h")
    [child] = marked("waiting")
    claims = client.command("HVALS", driver.keys.claims)
    supervisor.terminate()
    until_sync(lambda: client.command("HVALS", driver.keys.claims) != claims)
    os.kill(child if victim == "child" else supervisor.pid, signal.SIGKILL)
    supervisor.wait(WAIT)
    if victim == "supervisor":
        driver.expire_leases(handle.id)
        driver.turn(WorkerIdentity("next"), 0)
    assert (handle.status().state, handle.status().counts.crashes) == ("ready", 0)


@pytest.mark.parametrize("mode", [(), ("--processes", "1", "--max-jobs", "1")], ids=len)
def test_metrics_include_what_handlers_do(work, queue, mode):
    with socket.create_server(("127.0.0.1", free_port())) as taken:
        port = str(taken.getsockname()[1])
        assert work("--metrics-port", port).wait(WAIT) == 1
    handles = [queue.task("sends_a_job").send() for _ in range(2)]
    work("--metrics-port", port, *mode)
    handles[1].result(wait=WAIT)

    def total(name):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as reply:
            lines = reply.read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name))

    until_sync(lambda: total("fencepost_jobs_attempts_total") == 4, interval=0.1)
    assert total("fencepost_jobs_sent_total") == 2
    until_sync(lambda: total("fencepost_backlog_up") == 1, interval=0.1)


def test_restart_ends_a_hung_thread_after_the_other_jobs(work, queue, client, marked, tmp_path):
    other = client.jobs("second").task("waits").send()
    worker = work(*OTHER_QUEUES, "--restart-on-hang", "--grace", "1", app=SLOW_APP)
    marked("second")
    hung = queue.task("hangs_once", expires=3600).send()
    until_sync(lambda: run_sync(inspect.hung(client.port, queue.binding.context)))
    assert hung.status().state == other.status().state == "running"
    (tmp_path / "go").touch()
    assert hung.result(wait=WAIT) == [worker.pid, 1, 0, []]
    assert other.result() is True
    worker.terminate()
    assert worker.wait(WAIT) == 0


def test_queues_share_children_within_their_own_limit(work, client, marked, tmp_path):
    queues = [client.jobs(name) for name in ("q", "second", "third")]
    jobs = [queue.task("waits").send() for queue in queues for _ in range(3)]
    flags = ("--processes", "1", "--total-concurrency", "2", "--share-children", "--burst")
    supervisor = work(*OTHER_QUEUES, *flags, app=SLOW_APP)
    until_sync(lambda: sorted(queue.count().running for queue in queues) == [0, 1, 1])
    (tmp_path / "go").touch()
    assert supervisor.wait(WAIT) == 0
    assert all(job.result() for job in jobs)
    assert len(marked("imported") - {supervisor.pid}) == 2


@pytest.mark.parametrize("hooks", [True, False])
def test_start_up_hooks_keep_queues_in_separate_children(work, client, marked, tmp_path, hooks):
    (tmp_path / "go").touch()
    if not hooks:
        (tmp_path / "no_hooks").touch()
    for name in ("q", "second"):
        client.jobs(name).task("waits").send()
    flags = ("--processes", "1", "--total-concurrency", "1", "--burst")
    assert work(OTHER_QUEUES[0], *flags, app=SLOW_APP).wait(WAIT) == 0
    assert (marked("q") != marked("second")) == hooks


def test_broken_hook_in_a_shared_child_costs_no_attempt(work, queue, client, marked, tmp_path):
    flags = (*OTHER_QUEUES, "--processes", "1", "--total-concurrency", "1", "--max-jobs", "1")
    flags += ("--share-children",)
    (tmp_path / "go").touch()
    work(*flags, app=SLOW_APP)
    assert queue.task("waits").send().result(wait=WAIT)
    (tmp_path / "broken_third").touch()
    job = client.jobs("third").task("waits").send()
    marked("failed")
    assert queue.task("waits").send().result(wait=WAIT)
    assert job.status().counts.tries == job.status().counts.crashes == 0
    assert work(*flags, app=SLOW_APP).wait(WAIT) == 1


RUNNING_UPDATES = {
    "postgres": "SELECT count(*) FROM pg_stat_activity "
    "WHERE datname = current_database() AND state = 'active' AND query LIKE 'UPDATE%'",
    "mariadb": "SELECT count(*) FROM information_schema.processlist "
    "WHERE db = database() AND info LIKE 'UPDATE%'",
}


@pytest.mark.parametrize(
    ("driver", "task", "control"),
    [
        ("postgresql+psycopg", "update", False),
        pytest.param("postgresql+psycopg2", "update", False, marks=pytest.mark.robustness),
        pytest.param("mariadb+pymysql", "update", False, marks=pytest.mark.robustness),
        ("postgresql+psycopg", "unlimited", False),
        ("postgresql+psycopg", "unlimited", True),
        pytest.param("postgresql+psycopg", "update_in_thread", False, marks=pytest.mark.robustness),
        pytest.param("postgresql+psycopg2", "update_on_loop", False, marks=pytest.mark.robustness),
        pytest.param("postgresql+asyncpg", "update_async", False, marks=pytest.mark.robustness),
        pytest.param("postgresql+pg8000", "update", False, marks=pytest.mark.robustness),
        pytest.param("mariadb+aiomysql", "update_async", False, marks=pytest.mark.robustness),
    ],
)
def test_statement_ends_with_its_attempt(
    work, queue, request, tmp_path, monkeypatch, driver, task, control
):
    vendor = "mariadb" if "mariadb" in driver else "postgres"
    url = make_url(request.getfixturevalue(f"{vendor}_url"))
    job_url = url.set(drivername=driver)
    if driver.endswith("pg8000"):
        job_url = job_url.set(query={"unix_sock": f"{url.query['host']}/.s.PGSQL.5432"})
    monkeypatch.setenv("SLOW_DATABASE", job_url.render_as_string(False))
    if control:
        (tmp_path / "control").touch()
    engine = create_engine(url)
    request.addfinalizer(engine.dispose)

    def read(query):
        with engine.connect() as connection:
            return connection.scalar(text(query))

    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE accounts AS SELECT 0 AS payments"))
    with engine.begin() as connection:
        connection.execute(text("SELECT * FROM accounts FOR UPDATE"))
        job = queue.task(task).send()
        worker = work("--processes", "1", "--burst", "--grace", "0", app=SLOW_APP)
        if task == "unlimited":
            until_sync(lambda: read(RUNNING_UPDATES[vendor]))
            worker.terminate()
        assert worker.wait(WAIT) == 0
    until_sync(lambda: not read(RUNNING_UPDATES[vendor]))
    assert read("SELECT payments FROM accounts") == control
    assert task == "unlimited" or job.status().counts.reason.startswith("TimeoutError")
