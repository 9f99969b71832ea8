"""What the web workers and job workers of a site cost while nobody visits."""

import contextlib
import multiprocessing
import sys
import threading
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from typing import cast

import redis
import sqlalchemy as sa

from benches.database import like_store, postgres
from benches.rounds import Row, Settings
from fencepost import Client
from fencepost.jobs import outbox
from fencepost.likes import SqlLikes
from support.servers.valkey import ServerProcess

SETTLE = 35.0  # Seconds until the leases of a quiet site have ended.
WINDOW = 60.0
POSTS = 2000  # The first sweep of the table must end before the count starts.
Role = Callable[[Client, SqlLikes], contextlib.AbstractContextManager[None]]


@contextlib.contextmanager
def _web_worker(client: Client, store: SqlLikes) -> Iterator[None]:
    likes = client.likes("posts", store=store, keep_warm=True)
    likes.status_many(range(1, 21), 7)
    likes.like(1, 7)
    yield


@contextlib.contextmanager
def _job_worker(client: Client, _store: SqlLikes) -> Iterator[None]:
    queue = client.jobs("mail")
    task = queue.job(name="send")(lambda: None)
    with queue.worker():
        task.send().result(wait=30)
        yield


@contextlib.contextmanager
def _job_worker_with_relay(client: Client, store: SqlLikes) -> Iterator[None]:
    outbox.create_tables(store.engine)
    with _job_worker(client, store), outbox.Relay(client, store.engine).running():
        yield


@contextlib.contextmanager
def _background_site(client: Client, store: SqlLikes) -> Iterator[None]:
    outbox.create_tables(store.engine)
    queues = [client.jobs(name) for name in ("default", "mail", "reports")]
    for number in range(5):
        queues[number % 3].cron(f"{number} 3 1 1 *", name=f"report{number}")(lambda: None)
    with contextlib.ExitStack() as stack:
        for queue in queues:
            stack.enter_context(queue.worker())
        stack.enter_context(outbox.Relay(client, store.engine).running())
        election = client.election("feed")
        threading.Thread(target=election.run, args=[lambda term: term.sleep(3600)]).start()
        stack.callback(election.stop)
        yield


SITES: dict[str, tuple[int, Role]] = {
    "1 web process": (1, _web_worker),
    "8 web processes": (8, _web_worker),
    "1 job worker": (1, _job_worker),
    "1 job worker with an outbox relay": (1, _job_worker_with_relay),
    "3 queues, 5 schedules, a relay and an election": (1, _background_site),
}


def run(_settings: Settings) -> Iterator[Row]:
    """Count the Redis commands, including those inside scripts, and the SQL statements."""
    with postgres() as database:
        database.execute(f"DELETE FROM posts WHERE id > {POSTS}")
        for number, (work, (processes, role)) in enumerate(SITES.items()):
            print(f"  {work}", file=sys.stderr)
            with ServerProcess(port=0, aof="everysec") as server, contextlib.ExitStack() as stack:
                arguments = (server.url, f"site{number}", database.url(), role)
                workers = [_start(stack, arguments) for _ in range(processes)]
                yield {"work": work, **_measure(server.url, workers)}


def _start(stack: contextlib.ExitStack, arguments: tuple[object, ...]) -> Connection:
    spawn = multiprocessing.get_context("spawn")
    parent, child = spawn.Pipe()
    process = spawn.Process(target=_worker, args=(child, *arguments))
    process.start()
    child.close()
    stack.callback(process.join)
    stack.callback(process.kill)
    _totals([parent])
    return parent


def _measure(url: str, workers: list[Connection]) -> Row:
    time.sleep(SETTLE)
    with redis.Redis.from_url(url, socket_timeout=None) as admin:
        connections = len(admin.client_list()) - 1
        before, _ = _totals(workers)
        first = _commands(admin)
        time.sleep(WINDOW)
        commands = _commands(admin) - first - 1  # The first reading was a command too.
    statements, threads = _totals(workers)
    return {
        "commands": commands / WINDOW,
        "statements": (statements - before) / WINDOW,
        "connections": connections / len(workers),
        "threads": threads / len(workers),
    }


def _commands(admin: redis.Redis) -> int:
    stats = cast("dict[str, dict[str, int]]", admin.info("commandstats"))
    return sum(row["calls"] for row in stats.values())


def _totals(workers: list[Connection]) -> list[int]:
    """Return the statements that the workers have sent so far, and their background threads."""
    for worker in workers:
        worker.send(None)
    return [sum(column) for column in zip(*(worker.recv() for worker in workers), strict=True)]


def _worker(pipe: Connection, url: str, namespace: str, database: str, role: Role) -> None:
    store = like_store(database)
    statements: list[None] = []
    sa.event.listen(store.engine, "before_cursor_execute", lambda *_: statements.append(None))
    client = Client.from_url(url, namespace=namespace)
    with role(client, store):
        while True:
            pipe.recv()
            pipe.send((len(statements), threading.active_count() - 1))
