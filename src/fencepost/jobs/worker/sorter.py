"""Declare a worker's limits, and compute the limits of unsorted jobs; see ``limits.py``.

Sorting a burst takes seconds, and a job of another key may be at its end. Two cursors therefore read
the unsorted list. The *scout* reads ahead quickly, and sorts only the first jobs of each key. The
other cursor sorts the rest from the front. Either way, the jobs of one key are sorted in order.

The scout cannot skip ahead, because any job that it has not read may share a later job's key. Its time
therefore grows with the burst, and it reads with plain commands, which cost far less than a script.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.aio import clock
from fencepost._core.iterables import batches
from fencepost._core.port import Port
from fencepost.jobs.encoding.record import record_digest, unpack_for_display
from fencepost.jobs.limits import ordering_key
from fencepost.jobs.protocol import MAX_BATCH, QueueContext, ms
from fencepost.jobs.task import Tasks

DECLARE_INTERVAL: Final = 3.0
LIVE_TIME: Final = 10.0
"""Seconds without a declaration after which an older worker's limits apply again."""
FORGET_TIME: Final = 600.0
"""Seconds after which the server forgets the limits of a task that no worker declares."""
UNLIMITED_INTERVAL: Final = 120.0
"""Seconds between declarations of a queue's only worker, if it has no limit."""
SCOUT_JOBS: Final = 20
"""Number of jobs per key that the scout sorts."""
_PAGE: Final = 1000
_PAGE_BYTES: Final = 1 << 20
_MAX_PAGE_BYTES: Final = 64 << 20  # This bounds a page whose later jobs are larger than its first.
_WRITE_BATCH: Final = 200  # This many jobs occupy the server for about 10 ms.

_Page = list[tuple[bytes, bytes]]
"""The list entries and the records of unsorted jobs."""


class Sorter:
    """Keeps the limits of a queue's jobs in line with the tasks of one worker."""

    def __init__(
        self, port: Port, queue: QueueContext, tasks: Tasks, worker: str, max_body: int = 1
    ) -> None:
        self._page_length = min(_PAGE, _MAX_PAGE_BYTES // max_body)
        self._port = port
        self._scripts = queue.scripts
        self._tasks = tasks
        self._worker = worker
        self._keys = queue.keys
        self._started_us = 0
        self._version = ""
        self._unlimited: list[str] = []
        """The declared tasks, if all of them rule and none has a limit."""
        self._declared_at = 0.0
        self._alone = False
        self._adopts = tasks.imports_on_demand
        self._changed = self._page_was_full = False
        self._overruled: set[str] = set()
        self.wanted = asyncio.Event()
        """Set this when a poll reports unsorted jobs."""

    async def declare(self) -> None:
        """Publish the limits of the worker's tasks, and find out which of them rule."""
        if self._adopts:  # A task whose limit was removed must be declared too.
            rules = await self._port.run(commands.hgetall(self._keys.rules))
            await self._tasks.adopt([field[1:] for field in rules if field.startswith("t")])
            self._adopts = False
        rows = []
        for task in list(self._tasks.by_name.values()):
            rates = [limit for limit in task._task_limits if limit.prefix[0] == "r"]
            rate = "".join(each.prefix + "*" * bool(each.key) + each.suffix for each in rates)
            rows.append((task.name, task._stamp, rate))
        overruled: set[str] = set()
        for batch in batches(rows, MAX_BATCH):
            args = [part for row in batch for part in row]
            times = (self._started_us, ms(LIVE_TIME), ms(FORGET_TIME))
            call = self._scripts.declare(self._keys.all, (*times, *args))
            started_us, *tasks = await self._port.run(call)
            self._started_us = int(started_us)
            overruled.update(name.decode() for name in tasks)
        self._overruled, self._version = overruled, record_digest(repr(rows).encode())
        has_limits = any(stamp != "-" for _, stamp, _ in rows)
        self._unlimited = [] if has_limits or overruled else [name for name, _, _ in rows]
        self._declared_at = clock()
        self._alone = False

    async def keep_declared(self) -> float:
        """Repeat the declaration after a pause. The worker itself makes the first one."""
        await self._port.sleep(DECLARE_INTERVAL)
        if not await self._is_uncontested():
            await self.declare()
        return 0.0

    async def _is_uncontested(self) -> bool:
        """Return whether the declaration is still stored, and no other one can differ from it."""
        tasks = self._unlimited
        if self._adopts or not tasks or len(tasks) != len(self._tasks.by_name):
            return False
        if clock() >= self._declared_at + UNLIMITED_INTERVAL:
            return False
        # A newer worker stores its limits. An overruled one stores nothing, and waits for a pause.
        self._alone = self._alone or await self._is_only_worker()
        if not self._alone:
            return False
        call = commands.read("HMGET", self._keys.rules, "limited", f"t{tasks[0]}")
        limited, declaration = await self._port.run(call)
        return limited is None and declaration is not None

    async def _is_only_worker(self) -> bool:
        since_ms = int(self._port.server_ms()) - ms(UNLIMITED_INTERVAL)
        call = commands.read("ZRANGEBYSCORE", self._keys.alive, since_ms, "+inf", "LIMIT", 0, 2)
        return all(name.decode() == self._worker for name in await self._port.run(call))

    async def step(self) -> float:
        """Wait until a poll reports unsorted jobs, and sort them."""
        await self.wanted.wait()
        self.wanted.clear()
        # The remaining jobs may be for other workers, and each poll reports them again.
        return 0.0 if await self.sort() else 0.1

    async def sort(self) -> bool:
        """Sort all jobs that this worker can sort, and return whether anything changed."""
        scout = front = b""
        seen, self._changed = Counter[str](), False
        while (page := await self._read(scout, only_due=True)) is not None:
            if page:
                scout = page[-1][0]
                await self._write(list(self._sorted(page, seen)))
                if self._page_was_full:
                    continue
            if not (page := await self._read(front, only_due=False)):
                break
            count = await self._write(list(self._sorted(page, None)))
            if count < len(page):  # Skip the jobs that this worker cannot sort.
                front = page[-1][0]
            if page[-1][0] >= scout:
                scout = front
                seen.clear()
        return self._changed

    async def _read(self, after: bytes, *, only_due: bool) -> _Page | None:
        """Return the next page of unsorted jobs, or None if another worker is sorting."""
        io, keys = self._port, self._keys
        args = (self._worker, self._version, after, int(only_due), self._page_length, _PAGE_BYTES)
        call = self._scripts.unsorted(keys.all, args)
        while (reply := await io.run(call)) == [b"SCANNING"]:
            self._changed = True
        if reply == [b"BUSY"]:
            return None
        _, length, end = reply
        bounds = (b"(u\t" + after, b"(" + end, "LIMIT", 0, length)
        members = length and await io.run(commands.read("ZRANGEBYLEX", keys.waiting, *bounds))
        if not members:
            return []
        self._page_was_full = len(members) == length
        records = await io.run(commands.read("HMGET", keys.bodies, *[row[19:] for row in members]))
        return [(row[2:], record or b"") for row, record in zip(members, records, strict=True)]

    def _sorted(self, page: _Page, seen: Counter[str] | None) -> Iterator[Any]:
        """Yield the arguments of the sort script. With ``seen``, skip the later jobs of each key."""
        for entry, record in page:
            body = unpack_for_display(record)
            task = self._tasks.by_name.get(body.task)
            if task is None:
                self._adopts = self._tasks.imports_on_demand
            if body.task in self._overruled:
                continue
            if task is not None and body.limits and task._has_stamped(body):
                task = None
            if seen is not None and not entry.startswith(b"0"):  # 0 is a running job.
                key = task._ordering_key(record, body) if task else ordering_key(body.limit_list)
                seen[key] = count = seen[key] + 1
                if key and count > SCOUT_JOBS:
                    continue
            new = task._with_limits(record, task._current_limits(record, body)) if task else b""
            yield from (entry, record_digest(record), new)

    async def _write(self, args: list[Any]) -> int:
        count = 0
        for batch in batches(args, 3 * _WRITE_BATCH):
            count += await self._port.run(self._scripts.sort(self._keys.all, batch))
        self._changed |= count > 0
        return count
