"""Drive a library over JSON lines: ``worker.py LIBRARY SOCKET LEASE``.

Each line names a method of ``Entry`` or ``Arq`` in ``op``, and gives its arguments.
"""

import asyncio
import json
import logging
import sys
import threading
from importlib import import_module
from typing import Any

from adapters import ADAPTERS  # type: ignore[import-not-found]  # A sibling of this script.

KEY, JOB = "42", "mail"
TIMEOUT = 30.0


class Entry:
    """The operations on one cache entry. A process makes at most one read that pauses."""

    def __init__(self, cache: Any) -> None:
        self._cache = cache
        self._loading, self._go = asyncio.Event(), asyncio.Event()
        self._value: Any = None

    async def open(self) -> None:
        await self._cache.open()

    async def _load(self) -> Any:
        self._loading.set()
        await self._go.wait()
        return self._value

    async def begin(self) -> str:
        """Start a read, and return when it has hit or its loader has paused."""
        self._reading = asyncio.ensure_future(self._cache.get(KEY, self._load))
        loading = asyncio.ensure_future(self._loading.wait())
        await asyncio.wait(
            [self._reading, loading], timeout=TIMEOUT, return_when=asyncio.FIRST_COMPLETED
        )
        loading.cancel()
        if self._loading.is_set():
            return "loading"
        return "done" if self._reading.done() else "waiting"

    async def end(self, value: Any) -> dict[str, Any]:
        """Let the loader return a value, and wait until the read has finished."""
        self._value = value
        self._go.set()
        await asyncio.wait([self._reading], timeout=TIMEOUT)
        if not self._reading.done():
            return {"error": "the read timed out"}
        error = self._reading.exception()
        return {"value": self._reading.result()} if error is None else {"error": repr(error)}

    async def callers(self, number: int, seconds: float) -> dict[str, Any]:
        """Make ``number`` concurrent reads with a loader that takes ``seconds``."""
        loads = 0

        async def load() -> Any:
            nonlocal loads
            loads += 1
            await asyncio.sleep(seconds)
            return "new"

        reads = (self._cache.get(KEY, load) for _ in range(number))
        answers = await asyncio.gather(*reads, return_exceptions=True)
        errors = [type(answer).__name__ for answer in answers if isinstance(answer, BaseException)]
        return {"loads": loads, "errors": errors}

    async def peek(self) -> Any:
        return await self._cache.peek(KEY)

    async def forget(self) -> None:
        await self._cache.forget(KEY)


class Arq:
    """The operations on one job, which arq's worker runs with its defaults."""

    def __init__(self, path: str) -> None:
        logging.disable(logging.CRITICAL)  # Jobs fail on purpose.
        self._settings = import_module("arq.connections").RedisSettings(unix_socket_path=path)
        self._running, self._go = asyncio.Event(), asyncio.Event()
        self._error = ""

    async def open(self) -> None:
        self._pool = await import_module("arq.connections").create_pool(self._settings)

    async def send(self) -> None:
        await self._pool.enqueue_job("job", _job_id=JOB)

    async def _job(self, ctx: Any) -> str:
        self._running.set()
        await self._go.wait()
        if self._error:
            raise RuntimeError(self._error)
        return "sent"

    async def take(self) -> None:
        """Start a worker, and return when the job has started and paused."""
        library: Any = import_module("arq.worker")
        worker = library.Worker(
            functions=[library.func(self._job, name="job")],
            redis_settings=self._settings,
            burst=True,
            max_burst_jobs=1,
            handle_signals=False,
        )
        self._work = asyncio.ensure_future(worker.async_run())
        await asyncio.wait_for(self._running.wait(), TIMEOUT)

    async def end(self, error: str) -> None:
        """Let the job return or fail, and wait until the worker has finished."""
        self._error = error
        self._go.set()
        await asyncio.wait_for(self._work, TIMEOUT)

    async def outcome(self) -> str | None:
        """Return the result that the library has recorded."""
        info = await import_module("arq.jobs").Job(JOB, self._pool).result_info()
        if info is None:
            return None
        return "done" if info.success else f"failed: {info.result}"


async def main(library: str, path: str, lease: float) -> None:
    target = Arq(path) if library == "arq" else Entry(ADAPTERS[library](path, 600.0, lease))
    await target.open()
    while line := await asyncio.to_thread(sys.stdin.readline):
        request = json.loads(line)
        print(json.dumps(await getattr(target, request.pop("op"))(**request)), flush=True)


if __name__ == "__main__":
    threading.stack_size(256 * 1024)
    asyncio.run(main(sys.argv[1], sys.argv[2], float(sys.argv[3])))
