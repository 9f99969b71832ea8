"""Background threads and tasks that repeat a step, retry failures and log outages.

A *step* is a function that does one round of work. Its result decides what happens next:

* A number: run again after that many seconds, or earlier on ``wake()``.
* ``math.inf``: run again on ``wake()`` only.
* ``None``: there is no more work. The thread or task exits until the next ``start()``.
* An ``Exception``: log it and run again after a backoff, which ``wake()`` does not shorten.

No wake-up is lost: if ``start()`` or ``wake()`` is called during a step, another step follows.
Nothing runs in a forked child until ``start()`` is called there.
"""

import asyncio
import contextlib
import logging
import math
import threading
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass
from typing import Final, Self

from fencepost._core import forks, uwsgi
from fencepost._core.aio import clock
from fencepost._core.backoff import Backoff, jitter
from fencepost._core.text import printable
from fencepost._libraries.asyncio import new_task
from fencepost.errors import FencepostError, Unavailable
from fencepost.observe import LogLimit, log

_BACKOFF: Final = Backoff()


@dataclass(eq=False, repr=False)
class FailureLog:
    """Logs the failures of a repeated activity, and its recovery, without flooding the log.

    Each exception type causes at most one warning per ``interval``. Recovery is logged at INFO
    level, and only after a warning, so an activity that flaps is rate-limited too. A new outage is
    always logged once it has lasted for a thirtieth of the interval.

    Args:
        activity: Subject of the messages, such as ``"lease renewal"``.
        logger: Logger to write to.
        interval: Minimum seconds between warnings about one exception type.
        expected: Exception types that are logged without a traceback.

    Attributes:
        failures: Number of failures since the last success.
    """

    activity: str
    logger: logging.Logger = log
    _: KW_ONLY
    interval: float = 60.0
    expected: tuple[type[BaseException], ...] = (FencepostError, OSError)

    def __post_init__(self) -> None:
        self._limit = LogLimit(interval=self.interval)
        self._warned = False
        self._failing_since = 0.0
        self.failures = 0

    def failed(self, error: BaseException) -> None:
        """Record a failure, and log it unless a similar one was logged recently."""
        now = clock()
        if not self.failures:
            self._failing_since = now
        self.failures += 1
        new_outage = not self._warned and now - self._failing_since >= self.interval / 30
        # A lost connection and the failure to open another are the same outage.
        kind = Unavailable if isinstance(error, ConnectionError) else type(error)
        if not self._limit.due(now, kind) and not new_outage:
            return
        self._warned = True
        self.logger.warning(
            "%s failed%s: %s: %s",
            self.activity,
            f" {self.failures} times in a row" if self.failures > 1 else "",
            type(error).__name__,
            printable(error),
            exc_info=None if isinstance(error, self.expected) else error,
        )

    def succeeded(self) -> None:
        """Record a success, and log the recovery if a failure was logged."""
        if self._warned:
            self._warned = False
            outage = clock() - self._failing_since
            self.logger.info("%s recovered after %.1f s", self.activity, outage)
        self.failures = 0


class _Background[R](forks.PerProcess):
    """Configuration and retry policy shared by threads and tasks."""

    def __init__(
        self,
        name: str,
        step: Callable[[], R],
        *,
        failure_log: FailureLog | None = None,
        backoff: Backoff = _BACKOFF,
        optional: bool = False,
    ) -> None:
        self.name = name
        self._optional = optional
        self.failure_log = failure_log or FailureLog(name)
        self._step = step
        self._backoff = backoff
        self.stopping = False
        """Whether a stop was requested. A long step should check this and return."""
        super().__init__()

    def _record_failure(self, error: Exception) -> float:
        """Log a failed step and return the seconds to wait before the next one."""
        if not self.stopping:
            self.failure_log.failed(error)
        return self._backoff.delay(self.failure_log.failures - 1, jitter())


class BackgroundThread(_Background[float | None]):
    """Repeats a step in a daemon thread. All methods are thread-safe.

    Args:
        name: Name of the thread.
        step: Does one round of work. Returns the seconds until the next round, or None to exit.
        failure_log: Reports the step's exceptions. The default uses ``name`` as the activity.
        backoff: Delays between failed steps.
        optional: Whether calls are correct without the thread. It then does not start while uWSGI
            loads the application. See ``_core/uwsgi.py``.
    """

    _closed = False

    def _init_process_state(self) -> None:
        # Enter the lock, not the condition: a signal can interrupt Condition.__enter__ midway.
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None
        self._woken = False

    @property
    def running(self) -> bool:
        """Whether the thread is running in this process."""
        forks.notice()
        return self._thread is not None

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in this thread."""
        return self._thread is threading.current_thread()

    def start(self, delay: float = 0.0, *, needed: bool = False, owned: bool = False) -> None:
        """Start the thread, or wake it if it is running. Does nothing after ``close()``.

        The thread starts even if the caller is interrupted, because other callers may depend on it.

        Args:
            delay: Seconds that a new thread waits before its first step.
            needed: Whether an optional thread has work that cannot be postponed.
            owned: Whether only the caller would stop the thread. An interruption then starts none.

        Raises:
            RuntimeError: The system cannot create a thread. It is safe to call again.
        """
        forks.notice()
        with self._lock:
            if self._closed:
                return
            self.stopping = False
            if self._thread is not None:
                self.wake()
                return
            if self._optional and not needed and uwsgi.is_loading():
                forks.postpone(self.start)
                return
            self._woken = False
            try:
                self._start_thread(delay)
            except BaseException as error:
                if not (owned or isinstance(error, RuntimeError)):
                    # The first thread may or may not exist. If it does, it exits without a step.
                    with contextlib.suppress(RuntimeError):
                        self._start_thread(delay)
                raise

    def _start_thread(self, delay: float) -> None:
        thread = threading.Thread(target=self._run, args=(delay,), name=self.name, daemon=True)
        thread.start()
        self._thread = thread

    def wake(self) -> None:
        """Run the next step now, if the thread is running."""
        with self._lock:
            self._woken = True
            self._changed.notify_all()

    def stop(self, timeout: float | None = None) -> None:
        """Stop after the current step, and wait up to ``timeout`` seconds for that."""
        forks.notice()
        with self._lock:
            self.stopping = True
            self.wake()
        self.join(timeout)

    def end_before_fork(self, timeout: float) -> None:
        """Postpone an optional thread again, after work that could not wait for uWSGI's workers."""
        if uwsgi.is_loading():
            self.stop(timeout)
            forks.postpone(self.start)

    def close(self, timeout: float | None = None) -> None:
        """Stop permanently, and wait up to ``timeout`` seconds for the current step."""
        self._closed = True
        self.stop(timeout)

    def join(self, timeout: float | None = None) -> None:
        """Wait up to ``timeout`` seconds for the thread to exit, unless called from it."""
        forks.notice()
        thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            thread.join(timeout)

    def _run(self, delay: float | None) -> None:
        failed = False
        try:
            while self._wait_for_step(delay, wakeable=not failed):
                try:
                    delay, failed = self._step(), False
                except Exception as error:
                    delay, failed = self._record_failure(error), True
                else:
                    if delay is not None:  # Running out of work is no evidence of recovery.
                        self.failure_log.succeeded()
        except BaseException:
            self._thread = None
            raise

    def _wait_for_step(self, delay: float | None, *, wakeable: bool) -> bool:
        """Wait until the next step is due. Return False if the thread must exit instead."""
        with self._lock:
            if self._thread is not threading.current_thread():
                return False  # start() was interrupted, or the step forked and this is the child.
            if delay is not None:
                self._changed.wait_for(
                    lambda: self.stopping or (wakeable and self._woken),
                    None if delay == math.inf else delay,
                )
            if self.stopping or (delay is None and not self._woken):
                # The lock is held, so a concurrent start() was seen above or starts a new thread.
                self._thread = None
                return False
            self._woken = False
            return True


class BackgroundTask(_Background[Awaitable[float | None]]):
    """Repeats an async step in an asyncio task.

    Args:
        name: Name of the task.
        step: Does one round of work. Returns the seconds until the next round, or None to exit.
        failure_log: Reports the step's exceptions. The default uses ``name`` as the activity.
        backoff: Delays between failed steps.

    Attributes:
        task: The task of the latest ``start()``, until ``stop()``.
        last_step: Runs as the task ends, also after a cancellation. ``asyncio.run()`` cancels the
            remaining tasks, and waits for them before it closes the loop.
    """

    last_step: Callable[[], Awaitable[None]] | None = None

    def _init_process_state(self) -> None:
        self.task: asyncio.Task[None] | None = None
        self._woken = asyncio.Event()

    @property
    def running(self) -> bool:
        """Whether the task is running on an open event loop of this process."""
        task = self.task
        return task is not None and not task.done() and not task.get_loop().is_closed()

    def start(self, delay: float = 0.0) -> None:
        """Start the task on the running loop after ``delay`` seconds, or wake a running task."""
        if self.running:
            self.wake()
            return
        self.stopping = False
        self._woken = asyncio.Event()
        self.task = new_task(self._run(delay, self._woken), self.name)

    def wake(self) -> None:
        """Run the next step now. Call this on the task's event loop."""
        self._woken.set()

    async def stop(self, grace: float = 0.0) -> None:
        """Give the current step ``grace`` seconds, then cancel the task and wait for it.

        A task on another event loop is cancelled without waiting.
        """
        task, self.task = self.task, None
        self.stopping = True
        if task is None or task is asyncio.current_task():
            return
        if task.get_loop() is not asyncio.get_running_loop():
            with contextlib.suppress(RuntimeError):  # Its loop is closed.
                task.get_loop().call_soon_threadsafe(task.cancel)
            return
        try:
            if grace:
                self.wake()
                await asyncio.wait([task], timeout=grace)
        finally:
            task.cancel()
        await asyncio.wait([task])  # Unlike `await task`, this raises only if we are cancelled.

    async def __aenter__(self) -> Self:
        self.start()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.stop()

    async def _run(self, delay: float | None, woken: asyncio.Event) -> None:
        if self.last_step is None:
            await self._repeat(delay, woken)
            return
        with contextlib.suppress(asyncio.CancelledError):
            await self._repeat(delay, woken)
        await self.last_step()

    async def _repeat(self, delay: float | None, woken: asyncio.Event) -> None:
        task = asyncio.current_task()
        # Comparing tasks also ends the loop when a step swallows its cancellation.
        while self.task is task and (delay is not None or woken.is_set()):
            if delay and not woken.is_set():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(None if delay == math.inf else delay):
                        await woken.wait()
            else:
                await asyncio.sleep(0)  # A step that never suspends must not starve the loop.
            if self.task is not task:
                return
            woken.clear()
            try:
                delay = await self._step()
            except Exception as error:
                delay = 0.0
                if self.task is task:
                    await asyncio.sleep(self._record_failure(error))
            else:
                if delay is not None:
                    self.failure_log.succeeded()
