"""How long another key's job waits behind a burst of limited jobs.

Run ``python -m benches.job_bursts [JOBS]``. Each time runs from the later of the job's ``send()`` and
the worker's start. The floor is the CPU time that it takes merely to read and decode the burst. A
first worker must do that before it may start a later job, because any job may have that job's key.
"""

import sys
import threading
import time

from benches.rounds import server_cpu
from fencepost import Client
from fencepost.jobs import ConcurrencyLimit, RateLimit
from fencepost.jobs.encoding.record import unpack
from support.servers.valkey import ServerProcess


def delay(count: int, *, by_name: bool, worker_first: bool) -> tuple[float, float]:
    """Return the seconds and the CPU time until a job starts that follows a busy key's burst."""
    started, finish = threading.Event(), threading.Event()
    with (
        ServerProcess(port=0, aof="everysec") as server,
        Client.from_url(server.url, timeout=60) as client,
    ):
        queue = client.jobs("bursts")

        @queue.job(
            concurrency=ConcurrencyLimit(1, key=lambda tenant, user: tenant),
            rate_limit=None if by_name else RateLimit(1, 60, key=lambda tenant, user: user),
        )
        def call(tenant: str, user: int) -> None:
            if tenant == "other":
                started.set()
            finish.wait()

        sender = client.jobs("bursts").task("call") if by_name else call

        def send() -> None:
            sender.queue.add_many([sender.message("busy", user) for user in range(count)])
            sender.send("other", -1)

        if not worker_first:
            send()
        with queue.worker():
            if worker_first:
                send()
            start, cpu = time.perf_counter(), time.process_time() + server_cpu(server.url)
            started.wait()
            seconds = time.perf_counter() - start
            cpu = time.process_time() + server_cpu(server.url) - cpu
            finish.set()
            return seconds, cpu


def floor(count: int) -> float:
    """Return the CPU time of reading the arguments of a burst with plain commands."""
    with (
        ServerProcess(port=0, aof="everysec") as server,
        Client.from_url(server.url, timeout=60) as client,
    ):
        sender = client.jobs("bursts").task("call")
        sender.queue.add_many([sender.message("busy", user) for user in range(count)])
        keys, cpu = sender.binding.context.keys, time.process_time() + server_cpu(server.url)
        for rank in range(0, count, 1000):
            ids = client.command("ZRANGE", keys.ready, rank, rank + 999)
            for record in client.command("HMGET", keys.bodies, *ids):
                unpack(record)
        return time.process_time() + server_cpu(server.url) - cpu


if __name__ == "__main__":
    jobs = int(sys.argv[1]) if sys.argv[1:] else 100_000
    sys.stdout.write(f"{jobs} jobs, floor for a first worker: {floor(jobs):.2f} s of CPU\n")
    for by_name, burst in ((True, "sent by name"), (False, "distinct rate keys")):
        for worker_first, worker in ((True, "running worker"), (False, "first worker")):
            seconds, cpu = delay(jobs, by_name=by_name, worker_first=worker_first)
            sys.stdout.write(
                f"{jobs} jobs, {burst}, {worker}: {seconds:.2f} s ({cpu:.2f} s of CPU)\n"
            )
