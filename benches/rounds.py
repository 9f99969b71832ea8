"""Paired rounds: clients take turns, and each ratio compares two turns of the same round."""

import json
import os
import re
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import redis

from benches import ROOT, peers
from benches.clients import Round

Row = dict[str, Any]
"""One row of a section's results, as JSON data."""
Contestant = Callable[[float], Round]
"""Runs one round of about the given number of seconds."""


@dataclass(frozen=True)
class Settings:
    """The options of a run.

    ``traces`` is a folder of cache traces. With ``only_rows``, a section may skip its other rows.
    """

    rounds: int
    seconds: float
    traces: Path | None = None
    only_rows: frozenset[str] | None = None

    def wants(self, work: str) -> bool:
        """Return whether a row must be measured."""
        return self.only_rows is None or work in self.only_rows

    def wanted[T](self, workloads: Mapping[str, T]) -> dict[str, T]:
        """Return the workloads of the rows that must be measured."""
        return {work: each for work, each in workloads.items() if self.wants(work)}

    def with_half_the_rounds(self) -> Settings:
        """Return the settings for a section that has many contestants."""
        return replace(self, rounds=max(self.rounds // 2, 2))


def server_cpu(*urls: str) -> float:
    """Return the CPU seconds that some Redis servers have used so far."""
    return _info_total(urls, "cpu", "used_cpu_sys", "used_cpu_user")


def server_memory(*urls: str) -> float:
    """Return the bytes that some Redis servers have allocated."""
    return _info_total(urls, "memory", "used_memory")


def _info_total(urls: Sequence[str], section: str, *fields: str) -> float:
    total = 0.0
    for url in urls:
        with redis.Redis.from_url(url) as server:
            info = server.info(section)
        total += sum(info[field] for field in fields)
    return total


def python_for(library: str) -> Path:
    """Return the interpreter of a library's environment, or this one if it has none."""
    library = library.split()[0]  # A second word names another way to use the library.
    has_environment = (peers.REQUIREMENTS / f"{library}.txt").exists()
    return peers.python_of(library) if has_environment else Path(sys.executable)


@contextmanager
def client_process(
    module: str, library: str, cpu: Callable[[], float] | None, arguments: Mapping[str, Any]
) -> Iterator[Contestant]:
    """Start a library's client from ``benches.clients``, in its own environment if it has one.

    It is a baseline unless "fencepost" is in the library's name, or is the argument ``side``.
    """
    name = f"{module}:{re.sub('[-. ]', '_', library.lower())}"
    command = [python_for(library), "-m", "benches.clients", name, json.dumps(arguments)]
    pipe = subprocess.PIPE
    env = os.environ | {"PGAPPNAME": library}  # The check of plans tells the sides apart by it.
    if "fencepost" not in arguments.get("side", library).lower():
        env["BENCH_BASELINE"] = "1"
    with subprocess.Popen(
        command, stdin=pipe, stdout=pipe, text=True, cwd=ROOT, env=env
    ) as process:

        def run(seconds: float) -> Round:
            before = cpu() if cpu else 0.0
            print(seconds, file=process.stdin, flush=True)
            if not (line := process.stdout.readline()):
                raise RuntimeError(f"{name} exited; see its error above")
            result = Round(**json.loads(line))
            if cpu:
                result.server_cpu = cpu() - before
            return result

        try:
            yield run
        except BaseException:
            process.kill()
            raise


def at_once(processes: Sequence[Contestant], seconds: float) -> Round:
    """Run a round in several client processes at the same time, and return their total."""
    with ThreadPoolExecutor(len(processes)) as pool:
        rounds = list(pool.map(lambda run: run(seconds), processes))
    return Round(
        sum(each.calls for each in rounds),
        max(each.seconds for each in rounds),
        sum(each.client_cpu for each in rounds),
        max(each.p99 or 0.0 for each in rounds),
        max(each.server_cpu for each in rounds),  # Each has measured the same servers.
    )


def compare_clients(
    work: str,
    module: str,
    libraries: Sequence[str],
    settings: Settings,
    cpu: Callable[[], float] | None,
    **arguments: Any,
) -> Row:
    """Compare fencepost's client in ``module`` with those of ``libraries``.

    ``cpu`` returns the servers' CPU time. It is None if the clients report that themselves.
    """
    with ExitStack() as stack:
        contestants = {
            library: stack.enter_context(client_process(module, library, cpu, arguments))
            for library in ("fencepost", *libraries)
        }
        return compare(work, contestants, settings)


def compare(work: str, contestants: Mapping[str, Contestant], settings: Settings) -> Row:
    """Run paired rounds, and compare the contestant named ``fencepost`` with the others."""
    print(f"  {work}", file=sys.stderr)
    for run in contestants.values():
        run(2 * settings.seconds)  # Warm up connections, scripts and caches.
    rounds: dict[str, list[Row]] = {name: [] for name in contestants}
    for number in range(settings.rounds):
        for name in reversed(rounds) if number % 2 else rounds:
            rounds[name].append(_metrics(contestants[name](settings.seconds)))
    ours = rounds.pop("fencepost")
    return {
        "work": work,
        "fencepost": {key: statistics.median(run[key] for run in ours) for key in ours[0]},
        "ratios": {
            name: {key: _ratio(key, ours, theirs) for key in ours[0]}
            for name, theirs in rounds.items()
        },
    }


def _metrics(result: Round) -> Row:
    metrics = {
        "rate": result.calls / result.seconds,
        **({} if result.p99 is None else {"p99_ms": result.p99 * 1e3}),
        "client_us": result.client_cpu / result.calls * 1e6,
    }
    if result.server_cpu is not None:
        metrics["server_us"] = result.server_cpu / result.calls * 1e6
    return metrics


def _ratio(metric: str, ours: list[Row], theirs: list[Row]) -> list[float]:
    """Return the quartiles of the paired ratios. Above 1, fencepost is better."""
    pairs = zip(ours, theirs, strict=True) if metric == "rate" else zip(theirs, ours, strict=True)
    return statistics.quantiles([a[metric] / b[metric] for a, b in pairs], method="inclusive")
