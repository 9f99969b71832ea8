"""Sync jobs and Django tasks beside Celery, dramatiq, RQ and huey."""

import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace

from benches.job_apps import CUSTOMERS
from benches.job_workers import Setup, Worker, running
from benches.peers import NotInstalled
from benches.rounds import Row, Settings, compare, server_memory
from support.servers.postgres import PostgresProcess, has_postgres
from support.servers.valkey import ServerProcess

PEERS = ("Celery", "dramatiq", "RQ", "huey")
DELAYED_JOBS = 100_000
DELAYED_SAMPLE = 4000
"""The delayed jobs that each other library receives. Sending all of them would take minutes."""
HELD_JOBS = {"Celery": DELAYED_JOBS, "dramatiq": 10_000}
"""How many of the delayed jobs a worker keeps in its memory. The other workers keep none."""

_FENCEPOST = "fencepost jobs work {app}:queue"
# With a limited prefetch, Celery's threads stall for seconds.
_CELERY = (
    "celery -q -A {app} worker --without-mingle --without-gossip --without-heartbeat"
    " --prefetch-multiplier 0"
)
_HUEY = "huey.bin.huey_consumer {app}.app -q"
# By default, dramatiq sleeps for up to a second whenever its small prefetch is full.
_DRAMATIQ_ENV = {"dramatiq_queue_prefetch": "100", "dramatiq_worker_timeout": "20"}


def _by_library(*setups: Setup) -> dict[str, Setup]:
    return {setup.library: setup for setup in setups}


def _in_django(setup: Setup, **env: str) -> Setup:
    settings = f"benches.job_apps.{setup.library.lower()}_settings"
    return replace(setup, env={"DJANGO_SETTINGS_MODULE": settings, **env})


THREADS = _by_library(
    Setup("fencepost", "fencepost", f"{_FENCEPOST} --concurrency 10"),
    Setup("Celery", "celery", f"{_CELERY} -P threads -c 10"),
    Setup("dramatiq", "dramatiq", "dramatiq {app} -p 1 -t 10", _DRAMATIQ_ENV),
    Setup("huey", "huey", f"{_HUEY} -w 10"),
)
TWO_WORKERS = _by_library(
    replace(THREADS["fencepost"], copies=2),
    Setup("dramatiq", "dramatiq", "dramatiq {app} -p 2 -t 10", _DRAMATIQ_ENV),
)
PROCESSES = _by_library(
    Setup("fencepost", "fencepost", f"{_FENCEPOST} --processes 2"),
    Setup("Celery", "celery", f"{_CELERY} -c 2"),
    Setup("dramatiq", "dramatiq", "dramatiq {app} -p 2 -t 1", _DRAMATIQ_ENV),
    # RQ's default worker forks for each job.
    Setup("RQ", "rq", "rq.cli worker-pool -n 2 -u {url} -w rq.worker.SimpleWorker --quiet"),
    Setup("huey", "huey", f"{_HUEY} -w 2 -k process"),
)
DJANGO = {
    "fencepost": _in_django(Setup("fencepost", "django", "django fencepost_worker")),
    "Celery threads": _in_django(THREADS["Celery"]),
    "Celery processes": _in_django(PROCESSES["Celery"]),
    "Celery threads with results": _in_django(THREADS["Celery"], BENCH_RESULTS="1"),
    "Celery processes with results": _in_django(PROCESSES["Celery"], BENCH_RESULTS="1"),
}
DJANGO_SENDERS = {
    "fencepost": DJANGO["fencepost"],
    "Celery": DJANGO["Celery processes"],
    "Celery with results": DJANGO["Celery processes with results"],
}


def throughput(settings: Settings) -> Iterator[Row]:
    """Measure sending jobs, and running a backlog of them."""
    settings = settings.with_half_the_rounds()
    yield _sends("Send a job", PROCESSES, settings)
    yield from _backlogs(
        THREADS, settings, noop="No-op jobs, 10 threads", sleep="10 ms jobs, 10 threads"
    )
    yield from _backlogs(
        TWO_WORKERS,
        settings,
        noop="No-op jobs, 2 workers of 10 threads",
        sleep="10 ms jobs, 2 workers of 10 threads",
    )
    yield from _backlogs(PROCESSES, settings, noop="No-op jobs, 2 processes")
    if settings.wants("Send a Django task"):
        yield _sends("Send a Django task", DJANGO_SENDERS, settings)
    yield from _backlogs(
        DJANGO, settings, noop="Django tasks, no-op", cache="Django tasks, cache read"
    )


def queries(settings: Settings) -> Iterator[Row]:
    """Measure Django tasks that read one row from PostgreSQL."""
    if not has_postgres():
        raise NotInstalled("PostgreSQL is not installed")
    with PostgresProcess() as database:
        database.execute(
            f"""
            CREATE TABLE customer (id int PRIMARY KEY, name text NOT NULL);
            INSERT INTO customer SELECT n, md5(n::text) FROM generate_series(1, {CUSTOMERS}) n;
            ANALYZE customer
            """
        )
        env = {"BENCH_DATABASE": database.url().replace("+psycopg", "")}
        setups = {name: replace(setup, env=setup.env | env) for name, setup in DJANGO.items()}
        yield from _backlogs(setups, settings.with_half_the_rounds(), query="Django tasks, query")


def _sends(work: str, setups: Mapping[str, Setup], settings: Settings) -> Row:
    with ExitStack() as stack:
        senders = {}
        for name, setup in setups.items():
            server = stack.enter_context(ServerProcess(port=0, aof="everysec"))
            senders[name] = stack.enter_context(setup.sender(server.url, "noop"))
        return compare(work, senders, settings)


def _backlogs(setups: Mapping[str, Setup], settings: Settings, **works: str) -> Iterator[Row]:
    with ExitStack() as stack:
        workers = {name: stack.enter_context(running(setup)) for name, setup in setups.items()}
        for kind, work in works.items():
            with ExitStack() as senders:
                contestants = {
                    name: senders.enter_context(worker.backlogs(kind))
                    for name, worker in workers.items()
                }
                yield compare(work, contestants, settings)


def memory(settings: Settings) -> Iterator[Row]:
    """Measure each worker after a short backlog, and one per library with delayed jobs."""
    for library in PROCESSES:
        print(f"  {library}", file=sys.stderr)
        row: Row = {"work": library}
        for pool, setups in (("threads", THREADS), ("processes", PROCESSES)):
            if library not in setups:
                continue
            with running(setups[library]) as worker:
                with worker.backlogs("sleep") as run:
                    run(settings.seconds)
                row[pool] = _settled_memory(worker)
                if "delayed" not in row:
                    row |= _with_delayed_jobs(worker)
        yield row


def _with_delayed_jobs(worker: Worker) -> Row:
    library = worker.setup.library
    target = DELAYED_JOBS if library == "fencepost" else DELAYED_SAMPLE
    before = worker.memory()
    server_before = server_memory(worker.url)
    sent = 0
    with worker.setup.sender(worker.url, "delayed") as send:
        while sent < target:
            sent += send(0.05).calls
    growth = _settled_memory(worker) - before
    return {
        "delayed": before + growth * HELD_JOBS.get(library, sent) / sent,
        "server": (server_memory(worker.url) - server_before) * DELAYED_JOBS / sent,
        "extrapolated": ["delayed", "server"] if sent < DELAYED_JOBS else [],
    }


def _settled_memory(worker: Worker) -> int:
    """Wait until the worker has stopped growing, because it may still be fetching jobs."""
    previous = 0
    while (current := worker.memory()) > previous + 50_000:
        previous = current
        time.sleep(0.5)
    return current
