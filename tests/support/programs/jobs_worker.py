"""A worker process for tests.

    python -m support.programs.jobs_worker URL NAMESPACE LEASE CONCURRENCY GRACE

It prints ``ready``, works until SIGTERM, and prints its counters. Its tasks record their progress
in lists on the server.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from typing import Any

from fencepost import AsyncClient, FencepostError
from fencepost.jobs import AsyncJobs, this_job


async def is_released(client: AsyncClient) -> bool:
    """Return whether the test has released the jobs. The request may time out after a pause."""
    try:
        return bool(await client.command("EXISTS", f"{client.namespace}:go"))
    except FencepostError:
        return False


def tasks(client: AsyncClient, lease: float) -> dict[str, Any]:
    """Create the queue ``x`` and its tasks, for both the worker and the test."""
    mail: AsyncJobs = client.jobs("x")
    ns = client.namespace

    async def note(name: str, *fields: Any) -> None:
        await client.command("RPUSH", f"{ns}:{name}", " ".join(map(str, fields)))

    @mail.job(lease=lease)
    async def plain(number: int) -> int:
        await note("ended", number, os.getpid())
        return os.getpid()

    @mail.job(lease=lease, crashes=2)
    async def kills(number: int) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    @mail.job(lease=lease)
    async def holds(number: int) -> int:
        """Run until the test sets the ``go`` key."""
        job = this_job()
        try:
            # This is inside the try block, because the test may stop us before the reply arrives.
            await note("begun", number, os.getpid(), job.tries, job.crashes)
            # Another process sets the key.
            while not await is_released(client):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        except asyncio.CancelledError:
            await note("cancelled", number, os.getpid(), int(job.lost))
            raise
        await note("ended", number, os.getpid())
        return os.getpid()

    return {"mail": mail, "plain": plain, "holds": holds, "kills": kills}


async def main(url: str, namespace: str, lease: str, concurrency: str, grace: str) -> None:
    async with AsyncClient.from_url(url, namespace=namespace) as client:
        mail = tasks(client, float(lease))["mail"]
        worker = mail.worker(concurrency=int(concurrency), grace=float(grace))
        print("ready", flush=True)
        await worker.run()
        print(json.dumps(worker.counts), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
