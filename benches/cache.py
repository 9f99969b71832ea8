"""The cache beside hand-written cache-aside: single operations and a mixed workload."""

import multiprocessing
import random
import statistics
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor, wait
from functools import partial

from benches.delay import delayed
from benches.rounds import Row, Settings, compare_clients, server_cpu
from fencepost import Client, FencepostError
from support.servers.cluster import ClusterProcess
from support.servers.valkey import ServerProcess

PEERS = ("redis-py", "valkey-glide")
WORKLOAD = {"mode": "async", "workload": "mix", "callers": 64, "keys": 5000}
LOAD_TIME = 0.3
READERS = 16
OPERATIONS = {
    "Hits, one hot key": {"workload": "hot"},
    "Hits": {"workload": "hit"},
    "Hits, 50,000 keys": {"workload": "hit", "keys": 50_000},
    "Hits, 8 threads": {"workload": "hit", "mode": "threads", "callers": 8},
    "Misses": {"workload": "miss"},
    "Misses, 1 caller": {"workload": "miss", "callers": 1},
    "Writes": {"workload": "set"},
}


def _compare(
    work: str, nodes: Sequence[ServerProcess], settings: Settings, **changes: object
) -> Row:
    arguments = WORKLOAD | {"port": nodes[0].port} | changes
    cpu = partial(server_cpu, *(node.url for node in nodes))
    return compare_clients(work, "cache", PEERS, settings, cpu, **arguments)


def operations(settings: Settings) -> Iterator[Row]:
    """Measure hits, misses and writes separately."""
    for work, arguments in OPERATIONS.items():
        with ServerProcess(port=0) as server:
            yield _compare(work, [server], settings, **arguments)


def mix(settings: Settings) -> Iterator[Row]:
    """Measure 85% hits, 10% misses and 5% writes, with Zipf-distributed keys."""
    with ServerProcess(port=0) as server:
        yield _compare("Mix", [server], settings)
    with ServerProcess(port=0) as server, delayed(server.port, 0.001) as port:
        yield _compare("Mix, 1 ms delay", [server], settings, port=port)
    with ClusterProcess(3, timeout=15_000) as cluster:
        yield _compare("Mix, 3 primaries", cluster.nodes, settings, mode="cluster")


def _busy_key_process(url: str, cached: bool, seconds: float) -> tuple[int, int, list[float]]:
    """Return the loads, the errors and the latencies of one process's readers."""
    loads, errors, latencies = [], [], []

    def report() -> int:
        loads.append(1)
        time.sleep(LOAD_TIME)
        return 42

    with Client.from_url(url) as client:
        read = partial(client.cache("reports").get, "sales", report) if cached else report
        end = time.monotonic() + seconds

        def reader(_: int) -> None:
            while (began := time.monotonic()) < end:
                try:
                    read()
                except FencepostError as error:
                    errors.append(error)
                latencies.append(time.monotonic() - began)
                time.sleep(random.uniform(0, LOAD_TIME))

        with ThreadPoolExecutor(READERS) as threads:
            list(threads.map(reader, range(READERS)))
    return len(loads), len(errors), latencies


def busy_key(settings: Settings) -> Iterator[Row]:
    """Read a slow report from two processes, while writes invalidate it faster than it loads."""
    seconds = max(settings.rounds * settings.seconds, 10 * LOAD_TIME)
    spawn = multiprocessing.get_context("spawn")
    for work, cached in (("Uncached function", False), ("fencepost", True)):
        with (
            ServerProcess(port=0) as server,
            Client.from_url(server.url) as writer,
            ProcessPoolExecutor(2, spawn) as pool,
        ):
            running = [
                pool.submit(_busy_key_process, server.url, cached, seconds) for _ in range(2)
            ]
            while wait(running, LOAD_TIME / 3).not_done:
                writer.cache("reports").invalidate("sales")
            loads, errors, times = zip(*(process.result() for process in running), strict=True)
        latencies = [each for process in times for each in process]
        yield {
            "work": work,
            "calls": len(latencies),
            "loads": sum(loads),
            "errors": sum(errors),
            "p99_ms": statistics.quantiles(latencies, n=100, method="inclusive")[-1] * 1000,
        }
