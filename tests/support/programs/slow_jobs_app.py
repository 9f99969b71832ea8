"""Three queues whose jobs hang or run slow statements. Marks are files in the working directory."""

import asyncio
import os
import time
from pathlib import Path

from fencepost import Client
from fencepost.jobs import Backoff, this_job
from fencepost.jobs.pool import child
from fencepost.jobs.worker import attempts

attempts.MIN_HANG_TIME = 3600 if Path("go").exists() else 0  # A slow retry must not count as hung.
if Path("control").exists():
    child.cancel_queries = lambda: None
client = Client.from_url(os.environ["FENCEPOST_URL"], namespace=os.environ["NAMESPACE"])
queue, second, third = queues = [client.jobs(name) for name in ("q", "second", "third")]
started = set()
hanging = []


def mark(name):
    Path(f"{name}-{os.getpid()}").touch()


def start(name):
    if Path(f"broken_{name}").exists():
        mark("failed")
        raise RuntimeError("cannot start")
    started.add(name)


def waits():
    mark(this_job().queue)
    while not Path("go").exists():
        time.sleep(0.01)
    return this_job().queue in started


mark("imported")
for each in queues:
    if not Path("no_hooks").exists():
        each.on_startup(lambda name=each.name: start(name))
    each.job()(waits)


@queue.job(time_limit=0.2, backoff=Backoff(0), expires=3600)
def hangs_once():
    if not this_job().tries:
        hanging.append(True)
        time.sleep(3600)
    return os.getpid(), this_job().tries, this_job().crashes, hanging


if url := os.environ.get("SLOW_DATABASE"):
    from sqlalchemy import create_engine
    from sqlalchemy.ext.asyncio import create_async_engine

    if "asyncpg" in url or "aiomysql" in url:
        engine = create_async_engine(url, isolation_level="AUTOCOMMIT")
    else:
        engine = create_engine(url, isolation_level="AUTOCOMMIT")
        engine.connect().close()

    @queue.job(name="unlimited")
    @queue.job(time_limit=3, retries=0)
    def update():
        with engine.connect() as connection:
            connection.exec_driver_sql("UPDATE accounts SET payments = payments + 1")

    @queue.job(time_limit=3, retries=0)
    async def update_in_thread():
        await asyncio.to_thread(update)

    @queue.job(time_limit=3, retries=0)
    async def update_on_loop():
        update()

    @queue.job(time_limit=3, retries=0)
    async def update_async():
        async with engine.connect() as connection:
            await connection.exec_driver_sql("UPDATE accounts SET payments = payments + 1")
