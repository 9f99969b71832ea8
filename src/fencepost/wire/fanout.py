"""Several independent servers asked at once, on a loop and from threads.

An answer is a value, an error, or None as long as it is not in. Whoever asks says when enough are;
the others are waited for in the background, each no longer than the budget of its server. A server
that is known to be gone is asked by a few at a time only: nobody else waits for it.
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
from fencepost._core.sync import SyncPort
from fencepost.errors import ClientClosed, FencepostError, Unavailable
from fencepost.observe import OnceAMinute, log
from fencepost.wire.shortcut import wait

if TYPE_CHECKING:
    from fencepost._core.script import Call
    from fencepost.wire.aio.server import Server
    from fencepost.wire.shortcut import Shortcut
    from fencepost.wire.sync.server import SyncServer

_PROBES: Final = 4
"""How many at a time ask a server that does not answer."""
_THREADS: Final = 16


class _Unasked:
    """The answer of a server that was asked nothing."""

    def __repr__(self) -> str:
        return "UNASKED"


NOT_SENT: Final = _Unasked()
Answers = Sequence[Any]


def wall_ms() -> float:
    """This machine's clock, in milliseconds."""
    return time.time() * 1000


class _Round:
    """One question to all servers."""

    __slots__ = ("answers", "done", "enough", "late", "left", "over")

    def __init__(
        self,
        calls: Sequence[Call[Any] | None],
        enough: Callable[[Answers], bool],
        late: Callable[[Answers], None] | None,
    ) -> None:
        self.answers: list[Any] = [NOT_SENT if call is None else None for call in calls]
        self.left = sum(call is not None for call in calls)
        self.enough = enough
        self.late = late
        self.over = not self.left
        self.done: asyncio.Future[None] | None = None  # on a loop: the asker waits for it

    def put(self, number: int, answer: Any) -> bool:
        """An answer is in; whether the asker may go on by it."""
        self.answers[number] = answer
        self.left -= 1
        if self.over:
            return False
        self.over = not self.left or self.enough(self.answers)
        return self.over

    def tell(self) -> None:
        """The last answer is in."""
        if not self.left and self.late is not None:
            late, self.late = self.late, None
            late(self.answers)


class _Health:
    """What is known of one server: whether it answered last, and how many wait for it with care."""

    __slots__ = ("_line", "_number", "failed", "waiting")

    def __init__(self, number: int) -> None:
        self._number = number
        self._line = OnceAMinute()
        self.failed = False
        self.waiting = 0

    def note(self, failure: BaseException | None) -> None:
        """It was asked with care. Nobody else would notice that it is gone: the others do without it."""
        self.failed = failure is not None
        if not isinstance(failure, Unavailable) or isinstance(failure, ClientClosed):
            return
        if self._line.due(time.monotonic()):
            log.warning("server %d of the quorum does not answer: %s", self._number + 1, failure)

    def refuse(self) -> Unavailable | None:
        """Why nobody else should ask it now; None if one may."""
        if self.failed and self.waiting >= _PROBES:
            return Unavailable("the server has not answered for a while. Nothing was sent")
        return None


class AsyncFanout(AsyncPort):
    """Several servers for the callers of an event loop; see ``lock.quorum.place.Fan``.

    Args:
        servers: Finds each of them, of the running loop.
    """

    def __init__(self, servers: Sequence[Callable[[], Server]]) -> None:
        first = servers[0]
        super().__init__(
            lambda call: first().run(call), lambda calls, each: first().all(calls, each), wall_ms
        )
        self.last: Answers = ()
        self._servers = servers
        self._health = [_Health(number) for number in range(len(servers))]
        self._tasks: set[asyncio.Task[Any]] = set()

    async def each(
        self,
        calls: Sequence[Call[Any] | None],
        enough: Callable[[Answers], bool],
        late: Callable[[Answers], None] | None = None,
    ) -> list[Any]:
        """See ``Fan.each``."""
        turn = _Round(calls, enough, late)
        asked = [
            _Asked(self._health[number], self._tasks, turn, number, call)
            for number, call in enumerate(calls)
            if call is not None
        ]
        wait(filter(None, [one.begin(self._servers[one.number]) for one in asked]))
        for one in asked:
            one.go_on()
        if not turn.over:
            turn.done = asyncio.get_running_loop().create_future()
            await turn.done
        turn.tell()
        return turn.answers


class _Asked:
    """One server's part in a round, on a loop.

    Args:
        health: Of the server.
        tasks: Keeps those that go the careful way: a loop holds them only weakly.
        turn: The round.
        number: Which server.
        call: What it is asked.
    """

    __slots__ = ("_call", "_future", "_health", "_server", "_tasks", "_turn", "number")

    def __init__(
        self,
        health: _Health,
        tasks: set[asyncio.Task[Any]],
        turn: _Round,
        number: int,
        call: Call[Any],
    ) -> None:
        self._health, self._tasks = health, tasks
        self._turn, self.number, self._call = turn, number, call

    def begin(self, find: Callable[[], Server]) -> Shortcut | None:
        """Ask; the way by which the reply may come at once, if there is one."""
        self._future: asyncio.Future[Any] | FencepostError | None
        try:
            self._server = find()
            self._future = self._server.begin(self._call)
        except FencepostError as error:
            self._future = error
            return None
        return None if self._future is None else self._server.shortcut

    def go_on(self) -> None:
        """Take the reply that is there, or wait for it."""
        future = self._future
        if future is None:
            self._carefully(None)
        elif isinstance(future, FencepostError):
            self._put(future)
        elif future.done():
            self._came(future)
        else:
            future.add_done_callback(self._came)

    def _put(self, answer: Any) -> None:
        turn = self._turn
        if turn.put(self.number, answer) and turn.done is not None and not turn.done.done():
            turn.done.set_result(None)
        turn.tell()

    def _came(self, future: asyncio.Future[Any]) -> None:
        if future.cancelled():
            self._put(Unavailable("the request was given up"))
            return
        error = future.exception()
        if error is None:
            self._health.failed = False
            self._put(_parsed(self._call, future.result()))
        elif isinstance(error, FencepostError):
            self._carefully(error)
        else:
            self._put(error)

    def _carefully(self, error: FencepostError | None) -> None:
        health = self._health
        if error is None and (refusal := health.refuse()) is not None:
            self._put(refusal)
            return
        work = self._server.carry_on(self._call, error)
        task = new_task(work)
        self._tasks.add(task)
        health.waiting += 1
        task.add_done_callback(self._carried)

    def _carried(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        health = self._health
        health.waiting -= 1
        failure = asyncio.CancelledError() if task.cancelled() else task.exception()
        health.note(failure)
        if task.cancelled():
            self._put(Unavailable("the request was given up"))
        else:
            self._put(failure or task.result())


def _parsed(call: Call[Any], reply: Any) -> Any:
    try:
        return call.parse(reply)
    except Exception as error:
        return error


class SyncFanout(SyncPort):
    """Several servers for threads; see ``lock.quorum.place.Fan``.

    Args:
        servers: Each of them.
        budget: Seconds that one may be silent.
    """

    def __init__(self, servers: Sequence[SyncServer], budget: float) -> None:
        super().__init__(servers[0].run, servers[0].all, wall_ms)
        self._servers = servers
        self._budget = budget
        self.within = budget
        self.last: Answers = ()
        self.forget()

    def forget(self) -> None:
        """In a forked child: its threads are the parent's."""
        self._pools: list[ThreadPoolExecutor | None] = [None] * len(self._servers)
        self._health = [_Health(number) for number in range(len(self._servers))]
        self._lock = threading.Lock()
        self._closed = False

    def close(self) -> None:
        """Start no more threads."""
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
        """See ``Fan.each``."""
        turn = _Round(calls, enough, late)
        changed = threading.Condition()
        for number, call in enumerate(calls):
            if call is None:
                continue
            put = partial(_put_and_notify, turn, changed, number)
            if turn.left == 1 and len(calls) == 1:
                put(_outcome(self._servers[number], call))
            else:
                self._start(number, partial(_outcome, self._servers[number], call), put)
        with changed:
            while not turn.over:
                changed.wait()
        turn.tell()
        return turn.answers

    async def columns(self, calls: Sequence[Sequence[Call[Any]]]) -> list[list[Any]]:
        """See ``Fan.columns``."""
        within = self.within
        columns: list[list[Any]] = [[None] * len(some) for some in calls]
        suspect = [health.failed for health in self._health]
        need = len(calls) // 2 + 1

        def enough(some: Answers) -> bool:
            # Who was silent the last time is not waited for; but there must be a majority.
            healthy = all(doubt or some[n] is not None for n, doubt in enumerate(suspect))
            return healthy and sum(one is not None for one in some) >= need

        turn = _Round(calls, enough, None)  # type: ignore[arg-type]  # only whether there are any
        changed = threading.Condition()
        for number, some in enumerate(calls):

            def ask(number: int = number, some: Sequence[Call[Any]] = some) -> Any:
                found = columns[number] = self._servers[number].outcomes(some, within)
                failed = all(isinstance(one, FencepostError) for one in found)
                return found[0] if failed else found

            self._start(number, ask, partial(_put_and_notify, turn, changed, number))
        with changed:
            changed.wait_for(lambda: turn.over, within * 2)
        for number, answer in enumerate(turn.answers):
            if isinstance(answer, Exception):
                columns[number] = [answer] * len(calls[number])
        return columns

    def _start(self, number: int, work: Callable[[], Any], put: Callable[[Any], None]) -> None:
        health = self._health[number]
        refusal = health.refuse()
        if refusal is not None:
            put(refusal)
            return
        deadline = time.monotonic() + self._budget

        def run() -> None:
            try:
                if time.monotonic() > deadline:  # it stood behind others that wait for this server
                    answer: Any = Unavailable("the server kept others waiting. Nothing was sent")
                else:
                    answer = work()
            except Exception as error:
                answer = error
            with self._lock:
                health.waiting -= 1
                health.note(answer if isinstance(answer, Exception) else None)
            put(answer)

        with self._lock:
            pool = self._pools[number]
            if pool is None and not self._closed:
                pool = self._pools[number] = ThreadPoolExecutor(
                    _THREADS, thread_name_prefix=f"fencepost-server-{number + 1}"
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
            run()  # the interpreter ends, and starts no threads: one after the other then


def _put_and_notify(turn: _Round, changed: threading.Condition, number: int, answer: Any) -> None:
    with changed:
        turn.put(number, answer)
        changed.notify_all()
    turn.tell()


def _outcome(server: SyncServer, call: Call[Any]) -> Any:
    try:
        return server.run(call)
    except Exception as error:
        return error
