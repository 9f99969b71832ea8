"""The code that is measured. Each client runs in its own process; see ``__main__``.

A client is an async generator that connects, yields a ``RunRound`` and disconnects. It imports its
library inside the function, because each environment has only some of the libraries.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass


@dataclass
class Round:
    """The result of one round. Times are in seconds."""

    calls: int
    seconds: float
    client_cpu: float
    p99: float | None = None
    server_cpu: float | None = 0.0
    """None if the work uses no server."""
    latencies: Sequence[float] = ()


RunRound = Callable[[float], Awaitable[Round]]
"""Runs a workload for about the given number of seconds."""


class Stopwatch:
    """Measures the elapsed time, CPU time and latencies of a round."""

    def __init__(self) -> None:
        self.latencies: list[float] = []
        self.started, self._cpu = time.perf_counter(), time.process_time()

    def stop(self, calls: int = 0) -> Round:
        """Return the round. ``calls`` defaults to the number of recorded latencies."""
        seconds, cpu = time.perf_counter() - self.started, time.process_time() - self._cpu
        latencies = sorted(self.latencies)
        p99 = latencies[int(len(latencies) * 0.99)] if latencies else None
        return Round(calls or len(latencies), seconds, cpu, p99)


def in_coroutines(operation: Callable[[], Awaitable[object]], callers: int) -> RunRound:
    """Repeat an operation in concurrent tasks."""

    async def repeat(latencies: list[float], deadline: float) -> None:
        while (started := time.perf_counter()) < deadline:
            await operation()
            latencies.append(time.perf_counter() - started)

    async def run(seconds: float) -> Round:
        watch = Stopwatch()
        deadline = watch.started + seconds
        await asyncio.gather(*(repeat(watch.latencies, deadline) for _ in range(callers)))
        return watch.stop()

    return run


def in_threads(operation: Callable[[], object], callers: int) -> RunRound:
    """Repeat an operation in concurrent threads."""
    pool = ThreadPoolExecutor(callers)

    def repeat(latencies: list[float], deadline: float) -> None:
        while (started := time.perf_counter()) < deadline:
            operation()
            latencies.append(time.perf_counter() - started)

    async def run(seconds: float) -> Round:
        watch = Stopwatch()
        deadline = watch.started + seconds
        for future in [pool.submit(repeat, watch.latencies, deadline) for _ in range(callers)]:
            future.result()
        return watch.stop()

    return run


async def for_each(numbers: range, operation: Callable[[int], Awaitable[object]]) -> None:
    """Run an operation once per number, 64 at a time."""
    remaining = iter(numbers)

    async def work() -> None:
        for number in remaining:
            await operation(number)

    await asyncio.gather(*(work() for _ in range(64)))
