"""Drive a queue library over JSON lines: ``queue_worker.py LIBRARY SOCKET LEASE``.

- ``send`` enqueues one job.
- ``take`` starts a worker and replies when the job has started. The job then pauses.
- ``end`` lets the job return or fail, and replies when the worker has finished.
- ``outcome`` returns the result that the library has recorded.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from importlib import import_module
from typing import Any

JOB = "mail"
TIMEOUT = 30.0


class Arq:
    """arq's worker with its defaults, for one job."""

    def __init__(self, path: str) -> None:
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

    async def take(self) -> str:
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
        return "running"

    async def end(self, error: str) -> None:
        self._error = error
        self._go.set()
        await asyncio.wait_for(self._work, TIMEOUT)

    async def outcome(self) -> str | None:
        info = await import_module("arq.jobs").Job(JOB, self._pool).result_info()
        if info is None:
            return None
        return "done" if info.success else f"failed: {info.result}"


QUEUES: dict[str, Any] = {"arq": Arq}


async def main(library: str, path: str) -> None:
    logging.disable(logging.CRITICAL)  # jobs fail on purpose
    queue = QUEUES[library](path)
    await queue.open()
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        request = json.loads(line)
        print(json.dumps(await getattr(queue, request.pop("op"))(**request)), flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2]))
