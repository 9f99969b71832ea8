"""Job benchmarks: throughput, lateness, wake-up time and memory, compared with other queues."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import hiredis

from benches import peers
from benches.runner import Case, Row, Scale, Spent, compare, duel, say, server
from fencepost import AsyncClient

ENQUEUE_TARGET = 6_000  # Single sends per second.
BATCH_TARGET = 100_000  # Batched sends per second.
RUN_TARGET = 8.0  # Ratio to the best peer at a concurrency of 50.
LATE_TARGET = (2.0, 5.0)  # Median and 99th percentile in milliseconds.
BYTES_TARGET = 150  # Overhead of a delayed job beyond its id and record.
CALL_TARGET = 5.0  # Longest script call in milliseconds, with a large backlog.


class _Queue(peers.Piped):
    """A queue library in another process; see ``jobs_worker.py``.

    Attributes:
        left: Bytes that the last round left on the server.
    """

    left = 0

    def __init__(self, group: str, path: str, op: str) -> None:
        python = sys.executable if group == "ours" else str(peers.python_of(group))
        self._words = [python, str(peers.HERE / "jobs_worker.py"), group, path]
        self._op, self._path, self._group = op, path, group

    def ask(self, number: int) -> list[str]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        args: list[str] = []
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.write(f"{self._op} {number}\n")
            args = self._process.stdout.readline().split()
        if not args or args[0] == "no":
            raise peers.NotHere(f"{self._group}: {' '.join(args[1:]) or 'it ended, see above'}")
        return args

    def round(self, calls: int) -> Spent:
        before = _used_memory(self._path)
        spent = super().round(calls)
        self.left = _used_memory(self._path) - before
        if not self._op.startswith("run:"):  # Unprocessed jobs must not affect the next round.
            _command(self._path, "EVAL", _EMPTY, "0")
        return spent

    def fills(self, scale: Scale) -> int:
        """Return the number of calls per round. Start small, because some peers are very slow."""
        calls = least = max(10, 4 * int(self._op.partition(":")[2] or 1))
        while (spent := self.round(calls)).wall < scale.seconds / 4:
            calls *= 4
        return max(int(spent.per_second * scale.seconds), least)


def _command(path: str, *args: str) -> bytes:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(path)
        sock.sendall(hiredis.pack_command(args))
        return sock.recv(65536)


def _used_memory(path: str) -> int:
    """Return the server's memory use in bytes."""
    return int(_command(path, "INFO", "memory").partition(b"used_memory:")[2].split()[0])


# Delete the jobs, but keep the consumer groups of streams.
_EMPTY = """
for _, key in ipairs(redis.call('KEYS', '*')) do
  if redis.call('TYPE', key).ok == 'stream' then redis.call('XTRIM', key, 'MAXLEN', 0)
  else redis.call('DEL', key) end
end
"""


def _compare_with_peers(
    op: str, compared: Callable[[str, _Queue, _Queue, Scale], list[Row]], scale: Scale
) -> list[Row]:
    """Compare fencepost with each peer that supports ``op``, on separate servers."""
    rows: list[Row] = []
    for group in peers.groups("jobs"):
        try:
            with (
                server() as mine,
                server() as theirs,
                _Queue("ours", mine, op) as ours,
                _Queue(group, theirs, op) as peer,
            ):
                rows += compared(group, ours, peer, scale)
        except peers.NotHere as error:
            say(f"  left out: {error}")
    return rows


def _throughput(op: str, label: str, target: float | None, scale: Scale) -> list[Row]:
    def compared(group: str, ours: _Queue, peer: _Queue, scale: Scale) -> list[Row]:
        result = duel(ours, peer, scale, _Queue.fills)
        return [result.rate(label, group, target), result.cpu(label, group)]

    return _compare_with_peers(op, compared, scale)


def _peer_lateness(scale: Scale) -> list[Row]:
    labels = ("a delayed job begins late, median", "a delayed job begins late, 99 %")

    def compared(group: str, ours: _Queue, peer: _Queue, scale: Scale) -> list[Row]:
        values = [map(float, item.ask(20 * scale.rounds)) for item in (ours, peer)]
        named = zip((*labels, "a job begins after it is sent"), *values, strict=True)
        return [compare(label, "ms", [mine], group, [theirs]) for label, mine, theirs in named]

    return _compare_with_peers("late", compared, scale)


def _peer_memory(scale: Scale) -> list[Row]:
    def compared(group: str, ours: _Queue, peer: _Queue, scale: Scale) -> list[Row]:
        sizes = []
        for item in (ours, peer):
            item.round(100)
            item.round(2_000)
            sizes.append(item.left / 2_000)
        return [compare("a delayed job, all in all", "bytes", sizes[:1], group, sizes[1:])]

    return _compare_with_peers("later", compared, scale)


def _sent(op: str, label: str, target: float, scale: Scale) -> list[Row]:
    rates, pings = [], []
    with server() as path, _Queue("ours", path, op) as ours:
        ours.round(1000)
        for _ in range(scale.rounds):
            rates.append(ours.round(4000).per_second)
            if op == "one":  # Sequential PINGs are the upper bound for sequential sends.
                pings.append(asyncio.run(_ping_rate(path, 4000)))
    rate = statistics.median(rates)
    rows = [Row(label, "calls/s", rate, "the aim", target, rate / target, 1.0)]
    return [*rows, compare(label, "calls/s", rates, "PINGs", pings)] if pings else rows


async def _ping_rate(path: str, calls: int) -> float:
    async with AsyncClient.from_url(f"unix://{path}") as client:
        await client.command("PING")
        began = time.perf_counter()
        for _ in range(calls):
            await client.command("PING")
        return calls / (time.perf_counter() - began)


# -- lateness and waking up


def _late(scale: Scale) -> list[Row]:
    async def measure(path: str) -> tuple[list[float], list[float], list[float]]:
        late: list[float] = []
        least: list[float] = []
        woken: list[float] = []
        async with AsyncClient.from_url(f"unix://{path}") as client:
            mail = client.jobs("late")

            async def ask(at: float) -> None:
                """Measure the baseline: one event-loop timer and one round trip."""
                await asyncio.sleep(at - time.time())
                await client.command("PING")
                least.append((time.time() - at) * 1000)

            @mail.job(result_ttl=0)
            async def due(at: float) -> None:
                late.append((time.time() - at) * 1000)

            @mail.job(result_ttl=0)
            async def now(sent: float) -> None:
                woken.append((time.perf_counter() - sent) * 1000)

            worker = mail.worker(concurrency=50)
            task = asyncio.create_task(worker.run(signals=False))
            await asyncio.sleep(0.2)
            count = 100 * scale.rounds
            asked = []
            for number in range(count):
                after = 0.3 + number * 0.003
                await due.after(seconds=after).send(time.time() + after)
                asked.append(asyncio.create_task(ask(time.time() + after)))
            await asyncio.gather(*asked)
            while len(late) < count:
                await asyncio.sleep(0.01)
            for _ in range(10 * scale.rounds):
                await asyncio.sleep(0.02)  # Let the worker become idle.
                await now.send(time.perf_counter())
            while len(woken) < 10 * scale.rounds:
                await asyncio.sleep(0.01)
            worker.stop()
            await task
        return late, least, woken

    with server() as path:
        late, least, woken = asyncio.run(measure(path))
    late.sort()
    least.sort()
    rows = []
    for name, at, target in (("median", 0.5, LATE_TARGET[0]), ("99 %", 0.99, LATE_TARGET[1])):
        label, which = f"a delayed job begins late, {name}", int(len(late) * at)
        rows.append(compare(label, "ms", [late[which]], "the aim", [target], 1.0))
        rows.append(compare(label, "ms", [late[which]], "timer + PING", [least[which]]))
    wake = statistics.median(woken)
    rows.append(Row("an idle worker wakes up", "ms", wake, "the aim", 2.0, 2.0 / wake, 1.0))
    return rows


def _idle(scale: Scale) -> list[Row]:
    async def calls(client: AsyncClient) -> int:
        stats = (await client.command("INFO", "stats")).decode()
        line = next(item for item in stats.splitlines() if item.startswith("total_commands"))
        return int(line.partition(":")[2])

    async def measure(path: str) -> float:
        async with AsyncClient.from_url(f"unix://{path}") as client:
            mail = client.jobs("idle")
            worker = mail.worker()
            task = asyncio.create_task(worker.run(signals=False))
            await asyncio.sleep(0.3)
            seconds = 4.0 + scale.seconds * 10
            before = await calls(client)
            await asyncio.sleep(seconds)
            asked = await calls(client) - before - 1
            worker.stop()
            await task
        return asked / seconds

    with server() as path:
        rate = asyncio.run(measure(path))
    # A script counts as one command, and so does each that it runs.
    return [Row("an idle worker asks, scripts' own commands included", "commands/s idle", rate)]


# -- Memory and large backlogs


def _size(scale: Scale) -> list[Row]:
    async def measure(path: str) -> float:
        async with AsyncClient.from_url(f"unix://{path}") as client:
            mail = client.jobs("size")

            @mail.job()
            async def later(number: int) -> None: ...

            async def used() -> int:
                info = (await client.command("INFO", "memory")).decode()
                line = next(item for item in info.splitlines() if item.startswith("used_memory:"))
                return int(line.partition(":")[2])

            await mail.add_many([later.after(days=1).message(1)])
            before, count = await used(), 50_000
            for _ in range(count // 500):
                await mail.add_many([later.after(days=1).message(1) for _ in range(500)])
            new = later.new((1,), {})
            return (await used() - before) / count - len(new.id) - len(new.record)

    with server() as path:
        size = asyncio.run(measure(path))
    return [
        Row(
            "a delayed job, over its id and body",
            "bytes",
            size,
            "the aim",
            BYTES_TARGET,
            BYTES_TARGET / size,
            1.0,
        )
    ]


def _overdue(count: int, scale: Scale) -> list[Row]:
    async def measure(path: str) -> tuple[float, float]:
        # The setup script needs a long timeout.
        async with AsyncClient.from_url(f"unix://{path}", budget=60.0) as client:
            mail = client.jobs("overdue")
            ran = 0

            @mail.job(result_ttl=0)
            async def later(number: int) -> None:
                nonlocal ran
                ran += 1

            keys = mail.binding.context.keys
            for _ in range(count // 500):
                await mail.add_many([later.after(days=1).message(1) for _ in range(500)])
            # Make every job overdue, as after a long outage.
            await client.command(
                "EVAL",
                "local all = redis.call('ZRANGE', KEYS[1], 0, -1) redis.call('DEL', KEYS[1])"
                " for _, id in ipairs(all) do redis.call('ZADD', KEYS[1], 1.3125, id) end",
                1,
                keys.due,
            )
            await client.command("CONFIG", "SET", "slowlog-log-slower-than", 500)
            await client.command("SLOWLOG", "RESET")
            began = time.perf_counter()
            await mail.worker(concurrency=50).run(burst=True, signals=False)
            took = time.perf_counter() - began
            assert ran == count // 500 * 500
            slow: list[Any] = await client.command("SLOWLOG", "GET", 1000)
            longest = max((entry[2] for entry in slow if b"EVALSHA" in entry[3][0]), default=500)
        return longest / 1000, ran / took

    with server() as path:
        longest, rate = asyncio.run(measure(path))
    label = f"{count:,} overdue at start"
    return [
        Row(
            f"{label}: the longest call",
            "ms",
            longest,
            "the aim",
            CALL_TARGET,
            CALL_TARGET / longest,
            1.0,
        ),
        Row(f"{label}: run", "calls/s", rate),
    ]


_HOLDS = """
import asyncio, sys
from fencepost import AsyncClient
async def main():
    async with AsyncClient.from_url(sys.argv[1]) as client:
        mail, begun = client.jobs("killed"), 0
        @mail.job(lease=2, result_ttl=0)
        async def job(number: int):
            nonlocal begun
            begun += 1
            if begun == 100:
                print("all", flush=True)
            await asyncio.Event().wait()
        await mail.worker(concurrency=100).run()
asyncio.run(main())
"""


def _killed(scale: Scale) -> list[Row]:
    """Measure the time from killing a worker until another has started its 100 jobs."""

    async def measure(url: str) -> float:
        async with AsyncClient.from_url(url) as client:
            mail, begun = client.jobs("killed"), 0

            @mail.job(lease=2, result_ttl=0)
            async def job(number: int) -> None:
                nonlocal begun
                begun += 1

            await mail.add_many([job.message(1) for _ in range(100)])
            args = (sys.executable, "-c", _HOLDS, url)
            holder = await asyncio.create_subprocess_exec(*args, stdout=asyncio.subprocess.PIPE)
            assert holder.stdout is not None
            assert await holder.stdout.readline() == b"all\n"
            async with mail.worker(concurrency=100):
                holder.kill()
                killed = time.perf_counter()
                await holder.wait()
                while begun < 100:
                    await asyncio.sleep(0.001)
                return time.perf_counter() - killed

    with server() as path:
        took = [asyncio.run(measure(f"unix://{path}")) for _ in range(scale.rounds)]
    label = "a worker is killed, until its hundred jobs run again"
    # The 1% margin allows the second worker to wake up after the lease expires.
    return [compare(label, "s", took, "the lease", [2.0] * len(took), 0.99)]


def _far(count: int, scale: Scale) -> list[Row]:
    """Measure whether a separate sorted set for far-future jobs would save server CPU."""

    async def cpu(client: AsyncClient) -> float:
        lines = (await client.command("INFO", "cpu")).decode().splitlines()
        args = ("used_cpu_user:", "used_cpu_sys:")
        return sum(float(line.partition(":")[2]) for line in lines if line.startswith(args))

    async def measure(path: str) -> tuple[list[float], list[float]]:
        async with AsyncClient.from_url(f"unix://{path}", budget=60.0) as client:
            mail = client.jobs("far")

            @mail.job(result_ttl=0)
            async def job(number: int) -> None: ...

            due = mail.binding.context.keys.due
            for _ in range(count // 500):
                await mail.add_many([job.after(days=1).message(1) for _ in range(500)])
            spent: tuple[list[float], list[float]] = ([], [])
            for number in range(2 * scale.rounds + 2):
                apart = number % 4 in (1, 2)
                if apart:
                    await client.command("RENAME", due, due + ":far")
                before = await cpu(client)
                for _ in range(2000):
                    await job.after(seconds=0.001).send(1)
                await asyncio.sleep(0.01)
                await mail.worker(concurrency=50).run(burst=True, signals=False)
                if number > 1:
                    spent[apart].append((await cpu(client) - before) / 2000 * 1e6)
                if apart:
                    await client.command("RENAME", due + ":far", due)
        return spent

    with server() as path:
        together, apart = asyncio.run(measure(path))
    label = f"a job beside {count:,} for later: the server's part"
    return [compare(label, "µs CPU", together, "a set apart", apart)]


def cases() -> list[Case]:
    sent, many = "a job is sent, one by one", "jobs are sent in hundreds"
    return [
        Case("jobs sent", partial(_sent, "one", sent, ENQUEUE_TARGET)),
        Case("jobs sent in hundreds", partial(_sent, "many", many, BATCH_TARGET)),
        Case("jobs sent, peers", partial(_throughput, "one", sent, None), full=True),
        Case("jobs sent in hundreds, peers", partial(_throughput, "many", many, None), full=True),
        *(
            Case(
                f"jobs run, {width} at once",
                partial(
                    _throughput,
                    f"run:{width}",
                    f"jobs run, {width} at once",
                    RUN_TARGET if width == 50 else None,
                ),
                full=True,
            )
            for width in (1, 10, 50, 500)
        ),
        Case("jobs late, peers", _peer_lateness, full=True),
        Case("jobs size, peers", _peer_memory, full=True),
        Case("jobs of a killed worker", _killed),
        Case("jobs late", _late),
        Case("jobs idle", _idle),
        Case("jobs size", _size),
        Case("jobs beside far ones, 100,000", partial(_far, 100_000)),
        Case("jobs beside far ones, a million", partial(_far, 1_000_000), full=True),
        Case("jobs overdue, 20,000", partial(_overdue, 20_000)),
        Case("jobs overdue, a million", partial(_overdue, 1_000_000), full=True),
    ]
