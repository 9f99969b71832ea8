"""Send calls to several independent servers at once, for quorum locks.

Each answer is a value, an exception, or None while it is pending. The caller decides when it has
enough answers. The remaining calls finish in the background, within their timeout. Only a few calls
at a time go to a server that is known to be down; the others fail immediately.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from fencepost._core.aio import AsyncPort, new_task
from fencepost._core.background import FailureLog
from fencepost._core.sync import SyncPort
from fencepost.errors import ClientClosed, FencepostError, Unavailable

if TYPE_CHECKING:
    from fencepost._core.script import Call
    from fencepost.wire.sync.server import SyncServer
    from fencepost.wire.transport import AsyncTransport

_MAX_PROBES: Final = 4
"""Maximum concurrent calls to a server whose last call failed."""
_THREADS_PER_SERVER: Final = 16


class _NotSent:
    """The answer of a server for which there was no call."""

    def __repr__(self) -> str:
        return "NOT_SENT"


NOT_SENT: Final = _NotSent()
Answers = Sequence[Any]


def wall_ms() -> float:
    """This machine's clock, in milliseconds."""
    return time.time() * 1000


class _Round:
    """The answers to one fan-out."""

    __slots__ = ("answers", "decided", "done", "enough", "late", "pending")

    def __init__(
        self,
        calls: Sequence[Call[Any] | None],
        enough: Callable[[Answers], bool],
        late: Callable[[Answers], None] | None,
    ) -> None:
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
        self,
        calls: Sequence[Call[Any] | None],
        enough: Callable[[Answers], bool],
        late: Callable[[Answers], None] | None = None,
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


class _Request:
    """One server's call in an async fan-out.

    Args:
        health: The state of that server.
        tasks: Keeps retry tasks alive, because the loop references them weakly.
        round_: Receives the answer.
        index: Position of the server.
        call: The call to send.
    """

    __slots__ = ("_call", "_health", "_round", "_server", "_tasks", "index")

    def __init__(
        self,
        health: _Health,
        tasks: set[asyncio.Task[Any]],
        round_: _Round,
        index: int,
        call: Call[Any],
    ) -> None:
        self._health, self._tasks = health, tasks
        self._round, self.index, self._call = round_, index, call

    def send(self, transport: Callable[[], AsyncTransport]) -> None:
        """Send the call. Its answer is recorded in the round when it arrives."""
        try:
            self._server = transport()
            future = self._server.try_send(self._call)
        except FencepostError as error:
            self._put(error)
            return
        if future is None:
            self._retry(None)
        else:
            future.add_done_callback(self._on_reply)

    def _put(self, answer: Any) -> None:
        round_ = self._round
        if round_.put(self.index, answer) and round_.done is not None and not round_.done.done():
            round_.done.set_result(None)
        round_.notify_if_complete()

    def _on_reply(self, future: asyncio.Future[Any]) -> None:
        if future.cancelled():
            self._put(Unavailable("the request was cancelled"))
            return
        error = future.exception()
        if error is None:
            self._health.failed = False
            self._put(_parsed(self._call, future.result()))
        elif isinstance(error, FencepostError):
            self._retry(error)
        else:
            self._put(error)

    def _retry(self, error: FencepostError | None) -> None:
        health = self._health
        if error is None and (refusal := health.rejection()) is not None:
            self._put(refusal)
            return
        work = self._server.retry(self._call, error)
        task = new_task(work)
        self._tasks.add(task)
        health.waiting += 1
        task.add_done_callback(self._on_retry_done)

    def _on_retry_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        health = self._health
        health.waiting -= 1
        failure = asyncio.CancelledError() if task.cancelled() else task.exception()
        health.record(failure)
        if task.cancelled():
            self._put(Unavailable("the request was cancelled"))
        else:
            self._put(failure or task.result())


def _parsed(call: Call[Any], reply: Any) -> Any:
    try:
        return call.parse(reply)
    except Exception as error:
        return error


class SyncFanout(SyncPort):
    """Fan-out port for threads, with one thread pool per server.

    Args:
        servers: The transport of each server.
        budget: Seconds that a server may take to answer.
    """

    def __init__(self, servers: Sequence[SyncServer], budget: float) -> None:
        super().__init__(servers[0].run, servers[0].all, wall_ms)
        self._servers = servers
        self._budget = budget
        self.within = budget
        self.last: Answers = ()
        self.forget()

    def forget(self) -> None:
        """Drop the parent's thread pools in a forked child."""
        self._pools: list[ThreadPoolExecutor | None] = [None] * len(self._servers)
        self._health = [_Health(index) for index in range(len(self._servers))]
        self._lock = threading.Lock()
        self._closed = False

    def close(self) -> None:
        """Shut the thread pools down without waiting. Later calls fail."""
        with self._lock:
            self._closed = True
            pools, self._pools = self._pools, [None] * len(self._servers)
        for pool in pools:
            if pool is not None:
                pool.shutdown(wait=False)

    async def each(
        self,
        calls: Sequence[Call[Any] | None],
        enough: Callable[[Answers], bool],
        late: Callable[[Answers], None] | None = None,
    ) -> list[Any]:
        """Send ``calls[i]`` to server ``i`` and return the answers once ``enough`` accepts them.

        A call of None skips its server. ``late`` is called when all answers have arrived.
        """
        round_ = _Round(calls, enough, late)
        changed = threading.Condition()
        for index, call in enumerate(calls):
            if call is None:
                continue
            put = partial(_put_and_notify, round_, changed, index)
            if round_.pending == 1 and len(calls) == 1:
                put(_outcome(self._servers[index], call))
            else:
                self._start(index, partial(_outcome, self._servers[index], call), put)
        with changed:
            while not round_.decided:
                changed.wait()
        round_.notify_if_complete()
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

        round_ = _Round(calls, enough, None)  # type: ignore[arg-type]  # It only checks for None.
        changed = threading.Condition()
        for index, batch in enumerate(calls):

            def send_batch(index: int = index, batch: Sequence[Call[Any]] = batch) -> Any:
                outcomes = columns[index] = self._servers[index].outcomes(batch, within)
                failed = all(isinstance(item, FencepostError) for item in outcomes)
                return outcomes[0] if failed else outcomes

            self._start(index, send_batch, partial(_put_and_notify, round_, changed, index))
        with changed:
            changed.wait_for(lambda: round_.decided, within * 2)
        for index, answer in enumerate(round_.answers):
            if isinstance(answer, Exception):
                columns[index] = [answer] * len(calls[index])
        return columns

    def _start(self, index: int, work: Callable[[], Any], put: Callable[[Any], None]) -> None:
        health = self._health[index]
        refusal = health.rejection()
        if refusal is not None:
            put(refusal)
            return
        deadline = time.monotonic() + self._budget

        def run() -> None:
            try:
                if time.monotonic() > deadline:  # The call expired in the pool's queue.
                    answer: Any = Unavailable("timed out behind other calls. Nothing was sent")
                else:
                    answer = work()
            except Exception as error:
                answer = error
            with self._lock:
                health.waiting -= 1
                health.record(answer if isinstance(answer, Exception) else None)
            put(answer)

        with self._lock:
            pool = self._pools[index]
            if pool is None and not self._closed:
                pool = self._pools[index] = ThreadPoolExecutor(
                    _THREADS_PER_SERVER, thread_name_prefix=f"fencepost-server-{index + 1}"
                )
            health.waiting += 1
        if pool is None:
            with self._lock:
                health.waiting -= 1
            put(Unavailable("the quorum is closed; nothing was sent"))
            return
        try:
            pool.submit(run)
        except RuntimeError:
            run()  # No thread can start during interpreter shutdown, so run it here.


def _put_and_notify(round_: _Round, changed: threading.Condition, index: int, answer: Any) -> None:
    with changed:
        round_.put(index, answer)
        changed.notify_all()
    round_.notify_if_complete()


def _outcome(server: SyncServer, call: Call[Any]) -> Any:
    try:
        return server.run(call)
    except Exception as error:
        return error
