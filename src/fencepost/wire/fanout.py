"""Send calls to several independent servers at once, for quorum locks.

Each answer is a value, an exception, or None while it is pending. The caller decides when it has
enough answers. The remaining calls finish in the background, within their timeout. Only a few calls
at a time go to a server that is known to be down; the others fail immediately.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final

from fencepost._core import forks, uwsgi
from fencepost._core.aio import AsyncPort
from fencepost._core.background import BackgroundThread, FailureLog
from fencepost._core.script import Call
from fencepost._core.sync import SyncPort
from fencepost._libraries.asyncio import new_task
from fencepost.errors import ClientClosed, FencepostError, Unavailable
from fencepost.wire.sync.server import SyncServer
from fencepost.wire.transport import AsyncTransport

_MAX_PROBES: Final = 4
"""Maximum concurrent calls to a server whose last call failed."""
_THREADS_PER_SERVER: Final = 16
_IDLE_TIMEOUT: Final = 30.0


NOT_SENT: Final = object()
"""The answer of a server for which there was no call."""

Answers = Sequence[Any]
_Enough = Callable[[Answers], bool]
_Late = Callable[[Answers], None] | None


def wall_ms() -> float:
    """This machine's clock, in milliseconds."""
    return time.time() * 1000


class _Round:
    """The answers to one fan-out."""

    __slots__ = ("answers", "decided", "done", "enough", "late", "pending")

    def __init__(self, calls: Sequence[object], enough: _Enough, late: _Late) -> None:
        self.answers: list[Any] = [NOT_SENT if call is None else None for call in calls]
        self.pending = sum(call is not None for call in calls)
        self.enough = enough
        self.late = late
        self.decided = not self.pending
        self.done: asyncio.Future[None] | None = None  # An async caller waits for this.

    def put(self, index: int, answer: Any) -> bool:
        """Record an answer and return whether it lets the caller continue."""
        self.answers[index] = answer
        self.pending -= 1
        if self.decided:
            return False
        self.decided = not self.pending or self.enough(self.answers)
        return self.decided

    def notify_if_complete(self) -> None:
        """Call ``late`` once, when all answers have arrived."""
        if not self.pending and self.late is not None:
            late, self.late = self.late, None
            late(self.answers)


class _Health:
    """Whether a server's last call failed, and how many slow-path calls are waiting for it."""

    __slots__ = ("_log", "failed", "waiting")

    def __init__(self, index: int) -> None:
        self._log = FailureLog(f"server {index + 1} of the quorum")
        self.failed = False
        self.waiting = 0

    def record(self, failure: BaseException | None) -> None:
        """Record an outcome. Failures are logged because the majority hides them from callers."""
        self.failed = failure is not None
        if failure is None:
            self._log.succeeded()
        elif isinstance(failure, Unavailable) and not isinstance(failure, ClientClosed):
            self._log.failed(failure)

    def rejection(self) -> Unavailable | None:
        """Return an error if a new call must fail immediately."""
        if self.failed and self.waiting >= _MAX_PROBES:
            return Unavailable("the server has not answered for a while. Nothing was sent")
        return None


class AsyncFanout(AsyncPort):
    """Fan-out port for an event loop.

    Args:
        servers: For each server, a function that returns its transport on the running loop.
    """

    def __init__(self, servers: Sequence[Callable[[], AsyncTransport]]) -> None:
        first = servers[0]
        super().__init__(
            lambda call: first().run(call), lambda calls, each: first().all(calls, each), wall_ms
        )
        self.last: Answers = ()
        self._servers = servers
        self._health = [_Health(index) for index in range(len(servers))]
        self._tasks: set[asyncio.Task[Any]] = set()

    async def each(
        self, calls: Sequence[Call[Any] | None], enough: _Enough, late: _Late = None
    ) -> list[Any]:
        """Send ``calls[i]`` to server ``i`` and return the answers once ``enough`` accepts them.

        A call of None skips its server. ``late`` is called when all answers have arrived.
        """
        round_ = _Round(calls, enough, late)
        for index, call in enumerate(calls):
            if call is not None:
                request = _Request(self._health[index], self._tasks, round_, index, call)
                request.send(self._servers[index])
        if not round_.decided:
            round_.done = asyncio.get_running_loop().create_future()
            await round_.done
        round_.notify_if_complete()
        return round_.answers


@dataclass(slots=True, eq=False)
class _Request:
    """One server's call in an async fan-out.

    Args:
        health: The state of that server.
        tasks: Keeps retry tasks alive, because the loop references them weakly.
        round: Receives the answer.
        index: Position of the server.
        call: The call to send.
    """

    health: _Health
    tasks: set[asyncio.Task[Any]]
    round: _Round
    index: int
    call: Call[Any]
    _server: AsyncTransport = field(init=False)

    def send(self, transport: Callable[[], AsyncTransport]) -> None:
        """Send the call. Its answer is recorded in the round when it arrives."""
        try:
            self._server = transport()
            future = self._server.try_send(self.call)
        except FencepostError as error:
            self._put(error)
            return
        if future is None:
            self._retry(None)
        else:
            future.add_done_callback(self._on_reply)

    def _put(self, answer: Any) -> None:
        round_ = self.round
        if round_.put(self.index, answer) and round_.done is not None and not round_.done.done():
            round_.done.set_result(None)
        round_.notify_if_complete()

    def _on_reply(self, future: asyncio.Future[Any]) -> None:
        if future.cancelled():
            self._put(Unavailable("the request was cancelled"))
            return
        error = future.exception()
        if error is None:
            self.health.failed = False
            self._put(_outcome(self.call.parse, future.result()))
        elif isinstance(error, FencepostError):
            self._retry(error)
        else:
            self._put(error)

    def _retry(self, error: FencepostError | None) -> None:
        if error is None and (refusal := self.health.rejection()) is not None:
            self._put(refusal)
            return
        task = new_task(self._server.retry(self.call, error))
        self.tasks.add(task)
        self.health.waiting += 1
        task.add_done_callback(self._on_retry_done)

    def _on_retry_done(self, task: asyncio.Task[Any]) -> None:
        self.tasks.discard(task)
        self.health.waiting -= 1
        if task.cancelled():
            self.health.failed = True
            self._put(Unavailable("the request was cancelled"))
        else:
            self.health.record(task.exception())
            self._put(task.exception() or task.result())


class _SyncRound(_Round):
    """A round that threads fill. It avoids ``Condition``, whose lock a signal handler can leak."""

    __slots__ = ("_lock", "_wakeup")

    def __init__(self, calls: Sequence[object], enough: _Enough, late: _Late) -> None:
        super().__init__(calls, enough, late)
        self._lock = threading.Lock()
        self._wakeup: SimpleQueue[None] = forks.simple_queue()

    def deliver(self, index: int, answer: Any) -> None:
        """Record an answer from any thread."""
        with self._lock:
            if self.put(index, answer):
                self._wakeup.put(None)
            self.notify_if_complete()

    def wait(self, timeout: float | None = None) -> None:
        """Block until there are enough answers, or for ``timeout`` seconds."""
        if not self.decided:
            with contextlib.suppress(Empty):
                self._wakeup.get(timeout=timeout)
        with self._lock:
            self.notify_if_complete()


class SyncFanout(SyncPort):
    """Fan-out port for threads, with one thread pool per server.

    Args:
        servers: The transport of each server.
        timeout: Seconds that a server may take to answer.
    """

    def __init__(self, servers: Sequence[SyncServer], timeout: float) -> None:
        super().__init__(servers[0].run, servers[0].all, wall_ms)
        self._servers = servers
        self._call_timeout = timeout
        self.within = timeout
        self.last: Answers = ()
        self.forget()

    def forget(self) -> None:
        """Drop the parent's thread pools in a forked child."""
        self._workers = [
            Workers(f"fencepost-server-{index + 1}", _THREADS_PER_SERVER)
            for index in range(len(self._servers))
        ]
        self._health = [_Health(index) for index in range(len(self._servers))]
        self._lock = threading.Lock()
        self._closed = False

    def close(self) -> None:
        """Shut the thread pools down without waiting. Later calls fail."""
        self._closed = True
        for workers in self._workers:
            workers.close()

    async def each(
        self, calls: Sequence[Call[Any] | None], enough: _Enough, late: _Late = None
    ) -> list[Any]:
        """Send ``calls[i]`` to server ``i`` and return the answers once ``enough`` accepts them.

        A call of None skips its server. ``late`` is called when all answers have arrived.
        """
        round_ = _SyncRound(calls, enough, late)
        for index, call in enumerate(calls):
            if call is None:
                continue
            send = partial(self._servers[index].run, call)
            if len(calls) == 1:
                round_.deliver(index, _outcome(send))
            else:
                self._submit(round_, index, send)
        round_.wait()
        self._end_before_fork()
        return round_.answers

    async def columns(self, calls: Sequence[Sequence[Call[Any]]]) -> list[list[Any]]:
        """Send the batch ``calls[i]`` to server ``i`` and return each server's outcomes."""
        within = self.within
        columns: list[list[Any]] = [[None] * len(batch) for batch in calls]
        suspect = [health.failed for health in self._health]
        majority = len(calls) // 2 + 1

        def enough(batch: Answers) -> bool:
            # Wait for a majority, and for every server whose previous call succeeded.
            healthy = all(failed or batch[n] is not None for n, failed in enumerate(suspect))
            return healthy and sum(item is not None for item in batch) >= majority

        def send_batch(index: int) -> Any:
            outcomes = columns[index] = self._servers[index].outcomes(calls[index], within)
            failed = all(isinstance(outcome, FencepostError) for outcome in outcomes)
            return outcomes[0] if outcomes and failed else outcomes

        round_ = _SyncRound(calls, enough, None)
        for index in range(len(calls)):
            self._submit(round_, index, partial(send_batch, index))
        round_.wait(within * 2)
        for index, answer in enumerate(round_.answers):
            if isinstance(answer, Exception):
                columns[index] = [answer] * len(calls[index])
        return columns

    def _end_before_fork(self) -> None:
        """Leave no thread in a process that uWSGI is about to fork."""
        if uwsgi.is_loading():
            for workers in self._workers:
                workers.join(self._call_timeout)

    def _submit(self, round_: _SyncRound, index: int, send: Callable[[], Any]) -> None:
        if self._closed:
            round_.deliver(index, Unavailable("the quorum is closed; nothing was sent"))
            return
        health, deadline = self._health[index], time.monotonic() + self._call_timeout
        if rejection := health.rejection():
            round_.deliver(index, rejection)
            return
        workers = self._workers[index]
        workers.submit(lambda: round_.deliver(index, self._send(health, send, deadline)))

    def _send(self, health: _Health, send: Callable[[], Any], deadline: float) -> Any:
        """Return a server's answer. This runs in a worker, where no signal can interrupt it."""
        if time.monotonic() > deadline:
            return Unavailable("timed out behind other calls. Nothing was sent")
        with self._lock:
            if rejection := health.rejection():
                return rejection
            health.waiting += 1
        answer = _outcome(send)
        with self._lock:
            health.waiting -= 1
            health.record(answer if isinstance(answer, Exception) else None)
        return answer


def _outcome(function: Callable[..., Any], *args: Any) -> Any:
    """Return the function's result or its exception."""
    try:
        return function(*args)
    except Exception as error:
        return error


class Workers:
    """Runs functions in up to ``size`` threads, which start on demand and exit when idle.

    It tolerates exceptions from signal handlers. An exception inside ``ThreadPoolExecutor.submit``
    can leak one of its locks, after which the executor hangs forever. Here the submitting thread
    only uses a queue and a lock that are implemented in C.
    """

    def __init__(self, name: str, size: int) -> None:
        self._queue: SimpleQueue[Callable[[], None]] = forks.simple_queue()
        self._threads = [BackgroundThread(f"{name}_{n}", self._run_next) for n in range(size)]
        self._lock = threading.Lock()
        self._busy = 0
        self._closed = False

    def submit(self, function: Callable[[], None]) -> None:
        """Run ``function`` in a worker, or in this thread if no thread can be started."""
        self._queue.put(function)
        try:
            self._threads[0].start()
        except RuntimeError:  # For example, the interpreter is shutting down.
            with contextlib.suppress(Empty):
                while True:
                    self._queue.get_nowait()()

    def close(self) -> None:
        """Let the threads exit as soon as the queue is empty."""
        self._closed = True
        self._pass_on_close()

    def join(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for each thread to exit."""
        for thread in self._threads:
            thread.join(timeout)

    def _run_next(self) -> float | None:
        lingers = not (self._closed or uwsgi.is_loading())
        try:
            function = self._queue.get(block=lingers, timeout=_IDLE_TIMEOUT)
        except Empty:
            self._pass_on_close()
            return None
        with self._lock, contextlib.suppress(RuntimeError):  # No further thread can start.
            self._busy += 1
            for thread in self._threads[: self._busy + 1]:  # Keep one spare.
                if not thread.running and not self._closed:
                    thread.start()
        try:
            function()
        finally:
            with self._lock:
                self._busy -= 1
        return 0.0

    def _pass_on_close(self) -> None:
        if self._closed:
            self._queue.put(lambda: None)  # Wakes the next idle thread.
