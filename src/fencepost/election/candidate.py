"""The sync and async implementations of ``protocol.Candidate``, which run the user's callbacks."""

# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Generic, NamedTuple

from fencepost._core.aio import clock, new_task
from fencepost._core.backoff import Backoff
from fencepost.election.base import ElectionBase, TermT
from fencepost.election.leader import Leader
from fencepost.election.protocol import survives
from fencepost.election.term import AsyncTerm, Term
from fencepost.errors import Refused
from fencepost.lock.lease.scope import Scope

Callback = Callable[[Any], object]


class Callbacks(NamedTuple):
    """The functions passed to ``run()``."""

    work: Callback | None = None
    started: Callback | None = None
    stopped: Callback | None = None
    new_leader: Callback | None = None


class CandidateBase(ABC, Generic[TermT]):
    """The state of one call of ``run()``, ``lead()`` or ``observe()``."""

    def __init__(
        self,
        election: ElectionBase[TermT],
        callbacks: Callbacks | None = None,
        scope: Scope | None = None,
    ) -> None:
        self.reported_fence = 0
        options = election.options
        retries = options.on_error == "retry"
        self.backoff = Backoff(options.retry, options.ttl) if retries else None
        self._election = election
        self._callbacks = callbacks or Callbacks()
        self._closed = False
        self._scope = scope or (lambda: not self._closed)
        self._term: TermT | None = None
        self._started = False

    @property
    def stopping(self) -> bool:
        return self._election.stopping

    async def acquire(self, floor: int) -> TermT:
        term = self._term = await self._election._acquire(floor, self._scope)
        return term

    async def leader(self) -> Leader | None:
        return await self._election._leader()

    async def report(self, leader: Leader) -> None:
        await self._call(self._callbacks.new_leader, leader)

    async def serve(self, term: TermT) -> BaseException | None:
        self._started = False
        error = await self._supervise(term)
        if self._started:
            try:
                await self._call(self._callbacks.stopped, term)
            except BaseException as stop_error:
                if error is None or (survives(self, error) and not survives(self, stop_error)):
                    error = stop_error
        return error

    async def resign(self, term: TermT) -> None:
        await self._election._release(term)

    def close(self) -> None:
        """Release the term in the background if the campaign ended without releasing it."""
        self._closed = True
        if self._term is not None:
            self._election._abandon(self._term)

    async def _work(self, term: TermT) -> None:
        self.reported_fence = term.fence
        await self.report(term.leader)
        term.check()  # The callback may have outlasted the term.
        self._started = True  # Set this first: `stopped` must also follow a failed `started`.
        await self._call(self._callbacks.started, term)
        await self._call(self._callbacks.work, term)

    @abstractmethod
    async def _supervise(self, term: TermT) -> BaseException | None:
        """Run ``_work`` until it has ended, and return the exception to raise later."""

    @abstractmethod
    async def _call(self, callback: Callback | None, argument: object) -> None:
        """Call one of the user's functions."""


class AsyncCandidate(CandidateBase[AsyncTerm]):
    """Runs the work in its own task, and cancels it when the term or the drain period ends."""

    async def _supervise(self, term: AsyncTerm) -> BaseException | None:
        task = term.holder = new_task(self._work(term), f"leads-{term.name}")
        cancellation = await self._wait_for(task, term)
        error = None if task.cancelled() else task.exception()
        # An error that the campaign survives must not replace a cancellation.
        if error is None or (cancellation and survives(self, error)):
            return cancellation
        return error

    async def _wait_for(self, task: asyncio.Task[None], term: AsyncTerm) -> BaseException | None:
        """Wait until the work has ended, even if cancelled. Return that cancellation, if any."""
        task.add_done_callback(lambda _: term._notify())
        cancellation: BaseException | None = None
        work_cancelled = False

        def must_end() -> bool:
            return task.done() or term.lost or term.until_stopped() <= 0

        while not task.done():
            try:
                if work_cancelled:
                    await asyncio.wait([task])
                else:
                    await term.until(must_end, clock() + term.until_stopped())
            except asyncio.CancelledError as error:
                cancellation = cancellation or error
                term.lease.let_run_out(self._election.options.ttl)
                work_cancelled = task.cancel()
            else:
                if not work_cancelled and must_end():
                    work_cancelled = task.cancel()
        return cancellation

    async def _call(self, callback: Callback | None, argument: object) -> None:
        if callback is not None and inspect.isawaitable(result := callback(argument)):
            await result


class SyncCandidate(CandidateBase[Term]):
    """Runs the work in the calling thread. Its coroutines never suspend."""

    async def _supervise(self, term: Term) -> BaseException | None:
        try:
            await self._work(term)
        except BaseException as error:
            # A `finally` block that fails during an outage must not undo Ctrl-C or sys.exit().
            earlier: BaseException | None = error
            while isinstance(earlier, Exception):
                earlier = earlier.__context__
            exiting = isinstance(earlier, KeyboardInterrupt | SystemExit)
            return earlier if exiting and survives(self, error) else error
        return None

    async def _call(self, callback: Callback | None, argument: object) -> None:
        if callback is not None and inspect.iscoroutine(result := callback(argument)):
            result.close()
            raise coroutine_error(callback)


def coroutine_error(callback: object) -> Refused:
    """Build the error for an async callback in a sync election."""
    return Refused(f"{callback!r} is a coroutine function; use AsyncClient.election() for it")
