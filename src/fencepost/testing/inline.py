"""Run a queue's jobs in a test's own thread, and hand their failures to the test.

A real worker claims and acknowledges the jobs, so retries, limits and ``on_dead`` work as usual.
A failure is therefore raised only after the worker has finished. An interruption, such as
Ctrl+C or a test's timeout, stops the worker first.

A native async job runs in another thread under ``DueJobs``, and on the test's event loop under
``AsyncDueJobs``. A sync job blocks that loop, except in Django.
"""

import asyncio
import contextlib
import contextvars
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from fencepost._core.aio import AsyncPort
from fencepost._core.port import run_sync
from fencepost._libraries.asyncio import detach, new_task
from fencepost._libraries.django import loaded, undocumented
from fencepost._libraries.django.connections import django_connections
from fencepost.jobs import AsyncJobs, AsyncWorker, Cancel, Job, JobFailed, Jobs, Retry, Snooze
from fencepost.jobs.base import QueueBase
from fencepost.jobs.binding import QueueBinding
from fencepost.jobs.job import runs_inline
from fencepost.jobs.worker.execution import CallResult, HandlerThreads, LocalExecutor
from fencepost.jobs.worker.loop import WorkerLoop
from fencepost.jobs.worker.outcome import Outcome
from fencepost.jobs.worker.signals import run_event_loop

_GRACE: Final = 86_400  # A burst must wait for a handler past its time limit, as in a debugger.


class Failures:
    """Collects the failed attempts of one ``run_due()`` or ``advance()``."""

    first: BaseException | None = None

    def record(self, job: Job, outcome: Outcome) -> None:
        """Keep the first failure. A retry that the handler has asked for is none."""
        if self.first is None and outcome.failed and not outcome.requested:
            self.first = outcome.error
            if self.first is None:  # For example, the worker does not know the task.
                state = "dead" if outcome.name == "dead" else "due"
                self.first = JobFailed(f"job {job.id} failed: {outcome.reason}", state=state)
            outcome.error = None  # The worker would clear the frames that a debugger needs.


@contextlib.contextmanager
def raising_first_failure() -> Iterator[Failures]:
    """Raise the first recorded failure at the end of the block."""
    failures = Failures()
    yield failures
    if failures.first is not None:
        raise failures.first


def run_inline(queue: Jobs, failures: Failures) -> int:
    """Run the due jobs of a sync queue, and return the number of attempts."""
    attempts = 0
    run_sync(deliver_outbox(queue.binding))
    while True:
        thread = _SyncTestThread()
        worker = _InlineWorker(queue, thread, failures)
        thread.serve(worker)
        worker.raise_interruption()
        attempts += worker.counts["begun"]
        if not run_sync(deliver_outbox(queue.binding)):
            return attempts


async def run_inline_async(queue: AsyncJobs, failures: Failures) -> int:
    """Run the due jobs of an async queue, and return the number of attempts."""
    attempts = 0
    await deliver_outbox(queue.binding)
    while True:
        worker = _InlineWorker(queue, _AsyncTestThread(), failures)
        await worker.run(burst=True, signals=False)
        worker.raise_interruption()
        attempts += worker.counts["begun"]
        if not await deliver_outbox(queue.binding):
            return attempts


class _InlineWorker(AsyncWorker):
    """Runs one job at a time, and records the failures."""

    def __init__(self, queue: QueueBase, thread: _TestThread, failures: Failures) -> None:
        super().__init__(queue, 1, _GRACE, None, _InlineExecutor(queue, thread))
        self._failures = failures
        self._interruption: BaseException | None = None
        thread.on_error = self._stop_if_interrupted  # A timed-out handler has no further outcome.

    async def _run(self, burst: bool, signals: bool) -> None:
        with runs_inline.set(True):
            await super()._run(burst, signals)

    def _create_loop(self, burst: bool) -> WorkerLoop:
        loop = super()._create_loop(burst)
        loop.reporter.on_finished = self._on_finished
        return loop

    def _on_finished(self, job: Job, outcome: Outcome) -> None:
        self._stop_if_interrupted(outcome.error)
        self._failures.record(job, outcome)

    def _stop_if_interrupted(self, error: BaseException | None) -> None:
        if _is_interruption(error):
            self._interruption = error
            self.stop(force=True)

    def raise_interruption(self) -> None:
        """Raise the exception that has stopped the worker, if any."""
        if self._interruption is not None:
            raise self._interruption


def _is_interruption(error: BaseException | None) -> bool:
    """Return whether an exception is meant to end the test, like that of ``pytest.fail()``."""
    return not isinstance(error, Exception | SystemExit | asyncio.CancelledError | None)


class _InlineExecutor(LocalExecutor):
    """Takes no job while a timed-out handler has the thread, because that job would time out too."""

    def __init__(self, queue: QueueBase, thread: _TestThread) -> None:
        super().__init__(queue.binding, 1, thread)
        thread.on_abandoned = self._pause_until

    async def start(self, on_capacity: Callable[[], None]) -> None:
        self._on_capacity = on_capacity
        await super().start(on_capacity)

    def _pause_until(self, call: asyncio.Future[CallResult]) -> None:
        self.capacity = 0
        call.add_done_callback(self._resume)

    def _resume(self, _call: object) -> None:
        self.capacity = 1
        self._on_capacity()


class _TestThread(HandlerThreads):
    """A thread whose database connections belong to the test, and therefore stay open."""

    on_error: Callable[[BaseException], None]
    on_abandoned: Callable[[asyncio.Future[CallResult]], None]

    async def interrupt(self, future: asyncio.Future[CallResult]) -> None:
        self.on_abandoned(future)

    def call(self, handler: Callable[[], Any]) -> Any:
        try:
            with keeping_transactions_usable():
                return handler()
        except BaseException as error:
            self.on_error(error)
            raise


class _SyncTestThread(_TestThread):
    def submit(
        self, function: Callable[[], Any], *, interruptible: bool = False
    ) -> asyncio.Future[CallResult]:
        future = asyncio.get_running_loop().create_future()
        self._calls.put((function, future))
        return future

    def serve(self, worker: _InlineWorker) -> None:
        """Run a burst in a second thread, and its sync handlers in this one."""

        def run_burst() -> None:
            try:
                run_event_loop(worker.run(burst=True, signals=False))
            finally:
                self._calls.put(None)

        with ThreadPoolExecutor(1, "fencepost-jobs-worker") as pool:
            burst = pool.submit(contextvars.copy_context().run, run_burst)
            try:
                while (call := self._calls.get()) is not None:
                    self._run(*call)
                    worker.raise_interruption()
            except BaseException:
                worker.stop(force=True)
                raise
        burst.result()


class _AsyncTestThread(_TestThread):
    def submit(
        self, function: Callable[[], Any], *, interruptible: bool = False
    ) -> asyncio.Future[CallResult]:
        async def run() -> None:
            await call_in_test_thread(lambda: self._run(function, future))

        future = asyncio.get_running_loop().create_future()
        detach(new_task(run()))
        return future


# -- What inline jobs need in the transaction of a Django test. Nothing here requires Django.


_ROLLED_BACK: Final = (
    "an inline job caught a database error that broke the test's transaction, so its writes were "
    "rolled back; wrap the statement that may fail in transaction.atomic(), inside the try block"
)


async def call_in_test_thread[T](function: Callable[[], T]) -> T:
    """Call sync code for an async test. Django keeps the test's connections outside its loop."""
    if loaded("django.db") is None:
        return function()
    result: T = await loaded("asgiref.sync").sync_to_async(function)()
    return result


@contextlib.contextmanager
def keeping_transactions_usable() -> Iterator[None]:
    """Roll a job back only if it has broken the test's transaction, which later jobs still need.

    ``atomic()`` would also undo the writes before any other exception, and a worker keeps those.
    A rollback always fails the test, because a worker would have kept the writes.
    ``assertNumQueries`` counts the savepoint of each attempt.
    """
    connections = filter(undocumented.in_atomic_block, django_connections())
    savepoints = [(each, each.savepoint()) for each in connections if not each.get_rollback()]

    def roll_back_broken() -> bool:
        was_broken = False
        for connection, savepoint in savepoints:
            if connection.get_rollback() or not connection.is_usable():
                connection.set_rollback(False)
                connection.savepoint_rollback(savepoint)
                was_broken = True
        return was_broken

    try:
        yield
    except BaseException as error:
        if roll_back_broken() and isinstance(error, Cancel | Retry | Snooze):
            raise AssertionError(_ROLLED_BACK) from error
        raise
    if roll_back_broken():
        raise AssertionError(_ROLLED_BACK)


async def deliver_outbox(queue: QueueBinding) -> int:
    """Enqueue a queue's outbox rows in the test's transaction, and return their number."""
    if loaded("fencepost.integrations.django.outbox") is None:  # Nothing has written a row.
        return 0
    from fencepost.testing.django import outbox  # Django and SQLAlchemy are optional.

    if isinstance(queue.client.port, AsyncPort):
        rows = await call_in_test_thread(lambda: outbox.take_rows(queue))
    else:
        rows = outbox.take_rows(queue)
    return await outbox.deliver(queue, rows)
