"""Workers that run a backlog of no-op jobs, 50 at a time, and store their results."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any

from benches.clients import Round, RunRound, Stopwatch
from benches.rounds import server_cpu

CONCURRENCY = 50
_MIN_JOBS = 500


class Backlog:
    """Times a worker from its first job to its last, which excludes sending and start-up."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._rate = 0.0

    def job(self) -> None:
        """Count one job."""
        self._done += 1
        if self._done == 1:
            self._server_cpu = server_cpu(self._url)
            self._watch = Stopwatch()
        elif self._done == self._size:
            result = self._watch.stop(self._size - 1)
            result.server_cpu = server_cpu(self._url) - self._server_cpu
            self._finished.set_result(result)

    async def run(
        self,
        send: Callable[[], Awaitable[Any]],
        worker: Callable[[], AbstractAsyncContextManager[Any]],
        seconds: float,
    ) -> Round:
        """Send enough jobs to last about ``seconds``, and run them."""
        batches = max(int(self._rate * seconds), _MIN_JOBS) // CONCURRENCY
        self._done, self._size = 0, batches * CONCURRENCY
        self._finished: asyncio.Future[Round] = asyncio.Future()
        for _ in range(batches):
            await asyncio.gather(*(send() for _ in range(CONCURRENCY)))
        async with worker():
            result = await asyncio.wait_for(self._finished, 120 + seconds)
            await asyncio.sleep(0.1)  # Let the worker store the last results.
        self._rate = result.calls / result.seconds
        return result


async def fencepost(url: str) -> AsyncIterator[RunRound]:
    from fencepost import AsyncClient

    async with AsyncClient.from_url(url) as client:
        backlog, queue = Backlog(url), client.jobs("bench")

        @queue.job()
        async def job(user_id: int) -> None:
            backlog.job()

        yield partial(
            backlog.run, lambda: job.send(7), lambda: queue.worker(concurrency=CONCURRENCY)
        )


async def taskiq(url: str) -> AsyncIterator[RunRound]:
    from taskiq.receiver import Receiver
    from taskiq_redis import ListQueueBroker, RedisAsyncResultBackend

    # The list broker does the least work, because it does not acknowledge jobs.
    backlog, results = Backlog(url), RedisAsyncResultBackend(url, result_ex_time=600)
    broker = ListQueueBroker(url, socket_timeout=None).with_result_backend(results)

    @broker.task(task_name="job")
    async def job(user_id: int) -> None:
        backlog.job()

    @asynccontextmanager
    async def worker() -> AsyncIterator[None]:
        stop = asyncio.Event()
        receiver = Receiver(broker, max_async_tasks=CONCURRENCY, run_startup=False)
        task = asyncio.create_task(receiver.listen(stop))
        yield
        stop.set()
        await task

    await broker.startup()
    yield partial(backlog.run, lambda: job.kiq(7), worker)
    await broker.shutdown()


async def saq(url: str) -> AsyncIterator[RunRound]:
    from saq import Queue, Worker

    logging.getLogger("saq").setLevel(logging.ERROR)  # It warns whenever an idle worker stops.
    backlog, queue = Backlog(url), Queue.from_url(url)

    async def job(context: Any, *, user_id: int) -> None:
        backlog.job()

    @asynccontextmanager
    async def worker() -> AsyncIterator[None]:
        instance = Worker(queue, functions=[("job", job)], concurrency=CONCURRENCY)
        task = asyncio.create_task(instance.start())
        yield
        await instance.stop()
        await task

    await queue.connect()
    yield partial(backlog.run, lambda: queue.enqueue("job", user_id=7), worker)
    await queue.disconnect()


async def arq(url: str) -> AsyncIterator[RunRound]:
    from arq.connections import RedisSettings, create_pool
    from arq.worker import Worker, func

    backlog, settings = Backlog(url), RedisSettings.from_dsn(url)

    async def job(context: Any, user_id: int) -> None:
        backlog.job()

    @asynccontextmanager
    async def worker() -> AsyncIterator[None]:
        instance = Worker(
            functions=[func(job, name="job")],
            redis_settings=settings,
            max_jobs=CONCURRENCY,
            poll_delay=0.01,  # The default of 0.5 s would limit its throughput.
            handle_signals=False,
        )
        task = asyncio.create_task(instance.async_run())
        yield
        await instance.close()
        with suppress(asyncio.CancelledError):
            await task

    pool = await create_pool(settings)
    yield partial(backlog.run, lambda: pool.enqueue_job("job", 7), worker)
    await pool.aclose()
