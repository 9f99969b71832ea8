"""Load campus over HTTP with wrk: 64 connections, 200 activities, a new user per request.

The activities start with about 490,000 likes of Zipf popularity. The workload ``new`` instead likes
as many activities that are posted just before each round.

By default, campus and the baseline (``benches.http_baseline``) take turns in paired rounds. With
``--sustain``, campus alone takes likes from an empty cache while its flush lag and memory are
sampled. Both modes end by checking that SQL rows, stored counts and the cache agree, and exit 1 if
they do not.
"""

import argparse
import asyncio
import contextlib
import json
import os
import re
import secrets
import shutil
import signal
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path

import httpx
import psutil
import redis
from prometheus_client.parser import text_string_to_metric_families

from fencepost.campus.connections import likes_of
from fencepost.campus.settings import Settings
from fencepost.server import start
from support.servers.ports import free_port
from support.servers.valkey import ServerProcess
from support.until import until_sync

CONNECTIONS = 64
ACTIVITIES = 200
TOP_LIKES = 83_000
_SCRIPT = Path(__file__).with_suffix(".lua")
_ACTIVITY = {"title": "Chess", "place": "Hall", "starts_at": "2150-03-01T18:30:00Z", "capacity": 30}
_ENV = {name: value for name, value in os.environ.items() if not name.startswith("FENCEPOST_")}
_ENV |= {name: os.environ[name] for name in ("FENCEPOST_SERVER",) if name in os.environ}


@dataclass(frozen=True)
class Round:
    """The result of one wrk run, with the CPU seconds of the web processes and of Redis."""

    requests: int
    seconds: float
    errors: int
    p99_ms: float
    web_cpu: float
    redis_cpu: float

    @property
    def rate(self) -> float:
        return self.requests / self.seconds

    @property
    def cpu_us(self) -> float:
        return (self.web_cpu + self.redis_cpu) / self.requests * 1e6


def _cpu(*processes: psutil.Process) -> float:
    return sum(sum(process.cpu_times()[:2]) for process in processes)


class Service:
    """A running HTTP service with ``ACTIVITIES`` new activities."""

    def __init__(self, http: httpx.Client, pid: int, redis_pid: int) -> None:
        self.http = http
        self.posted: set[int] = set()
        self.ids = self._post()
        main = psutil.Process(pid)
        self.web = [main, *(child for child in main.children() if child.pid != redis_pid)]
        self.redis = psutil.Process(redis_pid)
        self.acknowledged = self.errors = 0
        self.initial_likes = {item: TOP_LIKES // rank for rank, item in enumerate(self.ids, 1)}

    def _post(self) -> list[int]:
        ids = [
            self.http.post("/api/activities", json=_ACTIVITY).raise_for_status().json()["id"]
            for _ in range(ACTIVITIES)
        ]
        self.posted.update(ids)
        return ids

    def settle(self) -> None:
        """Wait for background work, so that it does not slow the other service's round."""

    def load(self, workload: str, seconds: int) -> Round:
        """Run wrk with the ``likes``, ``new``, ``details`` or ``board`` workload."""
        ids = self.ids
        if workload == "new":
            workload = "likes"
            ids = self._post()
            for item in ids:  # An author sees the new activity before others like it.
                self.http.get(f"/api/activities/{item}?user=ann").raise_for_status()
            self.settle()
        web_cpu, redis_cpu = _cpu(*self.web), _cpu(self.redis)
        command = ["wrk", "-t1", f"-c{CONNECTIONS}", f"-d{seconds}s", "--timeout=30s"]
        if workload == "board":
            cookies = "; ".join(f"{name}={value}" for name, value in self.http.cookies.items())
            command += ["-H", f"Cookie: {cookies}"]
        command += ["-s", str(_SCRIPT), str(self.http.base_url), "--"]
        command += [workload, secrets.token_hex(4), *map(str, ids)]
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        self.settle()
        result = Round(
            **json.loads(output.splitlines()[-1]),
            web_cpu=_cpu(*self.web) - web_cpu,
            redis_cpu=_cpu(self.redis) - redis_cpu,
        )
        self.errors += result.errors
        if workload == "likes":
            self.acknowledged += result.requests - result.errors
        return result


class Campus(Service):
    """``fencepost serve`` on SQLite and the embedded server."""

    def backlog(self) -> dict[str, float]:
        """Return the unflushed ``items`` and ``changes``, and the oldest one's age in ``seconds``."""
        values: dict[str, float] = {}

        def scrape() -> bool:
            for family in text_string_to_metric_families(self.http.get("/metrics").text):
                values.update((sample.name, sample.value) for sample in family.samples)
            # If its probe times out, campus repeats the previous backlog.
            return values["campus_like_server_up"] == 1

        until_sync(scrape, "campus reaches its server", timeout=120, interval=0.1)
        return {
            key: values[f"fencepost_likes_backlog_{key}"] for key in ("items", "changes", "seconds")
        }

    def settle(self) -> None:
        def flushed() -> bool:
            time.sleep(0.3)  # Scraping costs CPU time, which is charged to campus.
            return not self.backlog()["items"]

        until_sync(flushed, "the journal is empty", timeout=300)


@contextlib.contextmanager
def _listening(*arguments: str, **env: str) -> Iterator[tuple[httpx.Client, int]]:
    port = free_port()
    command = [sys.executable, "-m", *arguments, "--port", str(port)]
    with (
        subprocess.Popen(command, env=_ENV | env, stdout=subprocess.DEVNULL) as process,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=120, trust_env=False) as http,
    ):

        def responds() -> bool:
            if process.poll() is not None:
                raise RuntimeError(f"{arguments[0]} exited with status {process.returncode}")
            with contextlib.suppress(httpx.TransportError):
                return bool(http.get("/healthz"))
            return False

        try:
            until_sync(responds, f"{arguments[0]} responds", timeout=120, interval=0.05)
            yield http, process.pid
        finally:
            process.terminate()


def _server_pid(url: str) -> int:
    with redis.Redis.from_url(url) as client:
        return int(client.info("server")["process_id"])


@contextlib.contextmanager
def start_campus(data: Path, workers: int, *, preload: bool = True) -> Iterator[Campus]:
    """Run campus on a data folder. With ``preload``, it has all likers cached, as the baseline has."""
    command = ("fencepost.cli", "serve", "--data", str(data), "--workers", str(workers))
    with _listening(*command) as (http, pid), contextlib.closing(start(data / "server")) as shared:
        campus = Campus(http, pid, _server_pid(shared.url))
        _populate(data, campus.initial_likes)
        asyncio.run(_reload(data, campus.ids, preload))
        for item in campus.ids:
            http.get(f"/api/activities/{item}").raise_for_status()
        csrf = re.findall(r'name="csrf" value="([^"]+)"', http.get("/").text)[0]
        if not http.post("/sign-in", data={"name": "ann", "csrf": csrf}).is_redirect:
            raise RuntimeError("could not sign in to campus")
        yield campus


async def _reload(data: Path, items: list[int], preload: bool) -> None:
    async with likes_of(Settings(data=data)) as likes:
        await likes.invalidate_all()  # Creating the activities has cached them without likes.
        if preload and await likes.preload(items) != len(items):
            raise RuntimeError("some activities could not be cached")


def _populate(data: Path, likes: dict[int, int]) -> None:
    insert = "INSERT INTO activities_likes (activity_id, user_id) VALUES (?, ?)"
    with contextlib.closing(sqlite3.connect(data / "campus.sqlite3", timeout=60)) as database:
        for item, count in likes.items():
            with database:
                database.executemany(insert, ((item, f"fan-{item}-{n}") for n in range(count)))
                database.execute("UPDATE activities SET like_count = ? WHERE id = ?", (count, item))


@contextlib.contextmanager
def start_baseline(workers: int) -> Iterator[Service]:
    """Run the baseline service and its server."""
    command = ["uvicorn", "benches.http_baseline:app", "--loop=uvloop", "--http=httptools"]
    command += ["--no-access-log", "--log-level=warning", f"--workers={workers}"]
    with (
        ServerProcess(aof="everysec") as server,
        _listening(*command, BASELINE_SOCKET=str(server.socket)) as (http, pid),
    ):
        service = Service(http, pid, server.pid)
        with redis.Redis(unix_socket_path=str(server.socket)) as client:
            for item, count in service.initial_likes.items():
                client.sadd(f"likers:{item}", *(f"fan-{item}-{n}" for n in range(count)))
                client.set(f"count:{item}", count)
        yield service


def compare(campus: Campus, baseline: Service, rounds: int, seconds: int) -> None:
    """Print medians of paired rounds. The service that goes first alternates."""
    median = statistics.median
    for workload in ("likes", "details", "board", "new"):
        results: dict[Service, list[Round]] = {campus: [], baseline: []}
        for service in results:
            service.load(workload, 2)  # Warm connections, scripts and caches.
        for number in range(rounds):
            for service in (baseline, campus) if number % 2 else (campus, baseline):
                results[service].append(service.load(workload, seconds))
        for name, runs in zip(("campus", "baseline"), results.values(), strict=True):
            print(
                f"{workload:8} {name:9} {median(run.rate for run in runs):7,.0f} requests/s"
                f"  p99 {median(run.p99_ms for run in runs):5.1f} ms"
                f"  {median(run.cpu_us for run in runs):4.0f} µs CPU per request"
            )
        ratios = [ours.rate / theirs.rate for ours, theirs in zip(*results.values(), strict=True)]
        print(f"{workload:8} ratio {median(ratios):.2f}x ({min(ratios):.2f} to {max(ratios):.2f})")


def sustain(campus: Campus, seconds: int) -> None:
    """Send likes at full speed, and sample the flush lag and memory once per second."""
    print("time s  unflushed likes  oldest s  campus MB  server MB")
    started, samples = time.monotonic(), []
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(campus.load, "likes", seconds)
        while wait([running], timeout=1).not_done:
            samples.append(backlog := campus.backlog())
            if len(samples) % max(seconds // 20, 1) == 0:
                memory = sum(process.memory_info().rss for process in campus.web)
                print(
                    f"{time.monotonic() - started:6.0f}  {backlog['changes']:15,.0f}"
                    f"  {backlog['seconds']:8.2f}  {memory / 1e6:9.0f}"
                    f"  {campus.redis.memory_info().rss / 1e6:9.0f}"
                )
    result = running.result()
    behind = max((sample["changes"] for sample in samples), default=0) / result.rate
    oldest = max((sample["seconds"] for sample in samples), default=0)
    print(f"{result.rate:,.0f} likes/s, p99 {result.p99_ms:.1f} ms")
    print(f"worst flush lag: {behind:.2f} s of traffic; oldest unflushed item: {oldest:.2f} s")


def verify(campus: Campus, data: Path) -> bool:
    """Check every activity's rows, stored count and served count, then audit each cached liker."""
    query = """SELECT id, like_count,
        (SELECT count(*) FROM activities_likes WHERE activity_id = id) FROM activities"""
    with contextlib.closing(sqlite3.connect(data / "campus.sqlite3")) as database:
        activities = database.execute(query).fetchall()
    different = [
        item
        for item, count, rows in activities
        if not rows == count == campus.http.get(f"/api/activities/{item}").json()["like_count"]
    ]
    # wrk does not count the requests in flight when it stops, so SQL can have a few more.
    stored = sum(rows for item, _, rows in activities if item in campus.posted)
    stored -= sum(campus.initial_likes.values())
    print(f"{campus.acknowledged:,} likes acknowledged, {stored:,} in SQL, {campus.errors} errors")
    print(f"activities whose rows, count and cache differ: {different or 'none'}", flush=True)
    audit = [sys.executable, "-m", "fencepost.cli", "likes", "audit", "--data", str(data)]
    audited = subprocess.run(audit, env=_ENV, check=False).returncode == 0
    return audited and not different and not campus.errors and stored >= campus.acknowledged


def main() -> int:
    parser = argparse.ArgumentParser("python -m benches.http_load", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="paired rounds per workload")
    parser.add_argument("--seconds", type=int, default=5, help="length of a round")
    parser.add_argument("--workers", type=int, default=1, help="processes of each service")
    parser.add_argument("--sustain", type=int, metavar="SECONDS", help="run one long load of likes")
    parser.add_argument("--data", type=Path, help="data folder to use; the run adds data to it")
    options = parser.parse_args()
    if shutil.which("wrk") is None:
        parser.error("wrk is not on PATH; install it with your package manager")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the servers, as on Ctrl-C.
    with tempfile.TemporaryDirectory(prefix="fpb-") as scratch:
        data = options.data or Path(scratch, "data")
        with start_campus(data, options.workers, preload=not options.sustain) as campus:
            if options.sustain:
                sustain(campus, options.sustain)
            else:
                with start_baseline(options.workers) as baseline:
                    compare(campus, baseline, options.rounds, options.seconds)
                    if baseline.errors:
                        raise RuntimeError(f"{baseline.errors} requests to the baseline failed")
            return 0 if verify(campus, data) else 1


if __name__ == "__main__":
    sys.exit(main())
