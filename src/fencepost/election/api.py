"""The public election classes."""

# ruff: noqa: SLF001

import asyncio
import inspect
import math
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from typing import Any

from fencepost._core import validate
from fencepost._core.aio import clock
from fencepost._core.background import BackgroundThread
from fencepost._core.port import run_sync
from fencepost._core.validate import Duration
from fencepost._libraries.django import connections
from fencepost.election import base, protocol
from fencepost.election.base import AsyncCandidate, ElectionBase, SyncCandidate
from fencepost.election.leader import Leader
from fencepost.election.term import AsyncTerm, Term, TermBase
from fencepost.errors import LockTimeout, Refused
from fencepost.lock.lease.block import CancelOnLoss
from fencepost.lock.lease.scope import statement_scope, tracked_exit
from fencepost.wire.push.waiter import AsyncWaiter, SyncWaiter


class _Lead[TermT: TermBase[Any]]:
    _term: TermT

    def __init__(self, election: ElectionBase[TermT], wait: Duration) -> None:
        self._election = election
        self._wait = validate.seconds("wait", wait)
        self._elected = False

    async def _campaign(
        self, candidate: base.CandidateBase[TermT], waiter_class: type[AsyncWaiter | SyncWaiter]
    ) -> TermT:
        election = self._election
        if self._elected:
            raise Refused("the result of lead() can be entered only once; call lead() again")
        try:
            with election._waiter(waiter_class) as waiter:
                io, retry = election._client.port, election.options.retry
                until = clock() + self._wait
                term: TermT | None = await protocol.campaign(io, candidate, waiter, retry, until)
            if term is None:
                raise LockTimeout(f"{election.identity!r} has left election {election.name!r}")
            self._term, self._elected = term, True
            term.check()
        except BaseException:
            candidate.close()
            raise
        return term


class AsyncLead(_Lead[AsyncTerm]):
    """Waits to be elected, and holds the term for one ``async with`` block."""

    async def __aenter__(self) -> AsyncTerm:
        candidate = AsyncCandidate(self._election, scope=statement_scope(self))
        term = await self._campaign(candidate, AsyncWaiter)
        self._guard = CancelOnLoss(term)
        return term

    @tracked_exit
    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._guard.close()
        await self._election._release(self._term)
        self._guard.settle(error)
        await connections.close_broken_after(error)


class Lead(_Lead[Term]):
    """Waits to be elected, and holds the term for one ``with`` block."""

    def __enter__(self) -> Term:
        connections.close_broken()
        candidate = SyncCandidate(self._election, scope=statement_scope(self))
        return run_sync(self._campaign(candidate, SyncWaiter))

    @tracked_exit
    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        run_sync(self._election._release(self._term))
        self._term._raise_if_lost(error)


class AsyncElection(ElectionBase[AsyncTerm]):
    """One candidate in a leader election, from ``AsyncClient.election()``.

    Use ``run()`` to campaign repeatedly, or ``lead()`` for a single term. The leader's work is
    cancelled when its term is lost.
    """

    _term_class = AsyncTerm

    @staticmethod
    def _caller() -> object:
        return asyncio.current_task()

    def lead(self, *, wait: Duration = math.inf) -> AsyncLead:
        """Return a context manager that waits to be elected and provides the term.

        The term is released at the end of the block. A lost term raises ``LeaseLost``.

        Args:
            wait: Seconds to wait for leadership. 0 tries once.

        Raises:
            LockTimeout: On entry, if another candidate kept leading or ``stop()`` was called.
            Unavailable: On entry, if the server could not be reached in time.
        """
        return AsyncLead(self, wait)

    async def run(
        self,
        work: Callable[[AsyncTerm], object],
        *,
        started: Callable[[AsyncTerm], object] | None = None,
        stopped: Callable[[AsyncTerm], object] | None = None,
        new_leader: Callable[[Leader], object] | None = None,
    ) -> None:
        """Campaign until ``stop()`` is called, and run ``work(term)`` whenever elected.

        A lost term starts a new campaign at once. If the work returns, the term is released and
        the next campaign starts after ``retry``. The same happens if the work or a callback raises
        a transient fencepost error, such as ``Unavailable``. Any other exception releases the term
        and is logged. It then propagates, unless ``on_error`` is ``"retry"``. Only the async API
        accepts coroutine functions.

        Args:
            work: The leader's work.
            started: Called with the term before the work.
            stopped: Called with the term after the work and before the release, even if
                ``started`` or the work failed.
            new_leader: Called with each leader that this candidate sees, including itself.

        Raises:
            Unavailable: The client is closed, or the server rejects its credentials.
        """
        candidate = AsyncCandidate(self, base.Callbacks(work, started, stopped, new_leader))
        with self._logging_exit(), self._waiter(AsyncWaiter) as waiter, closing(candidate):
            await protocol.run(self._client.port, candidate, waiter, self.options.retry)

    async def observe(self) -> AsyncIterator[Leader | None]:
        """Yield the current leader and then each change, without campaigning.

        None means that there is no leader. Changes usually arrive at once, and otherwise within
        ``retry``. Very short terms can be missed. Nothing is yielded during an outage.
        """
        leader, first, candidate = None, True, AsyncCandidate(self)
        with self._waiter(AsyncWaiter) as waiter, closing(waiter):
            await waiter.listen()
            while True:
                leader = await protocol.next_leader(
                    self._client.port, candidate, waiter, self.options.retry, leader, first
                )
                first = False
                yield leader

    async def resign(self) -> bool:
        """Ask the work to stop, and wait until the term has been released.

        The candidate stays in the election, and ``run()`` campaigns again after ``retry``.

        Returns:
            False if this candidate was not leading, or lost the term before releasing it.

        Raises:
            Refused: The work itself called this and would wait for its own end.
        """
        term = self._begin_resignation()
        if term is None:
            return False
        await term._wait_async(term.is_finished, math.inf)
        return not term.lost


class Election(ElectionBase[Term]):
    """One candidate in a leader election, from ``Client.election()``.

    Use ``run()`` to campaign repeatedly, or ``lead()`` for a single term. The work must call
    ``term.sleep()`` or ``term.check()`` to notice a loss. When the client closes or the process exits,
    work in another thread is asked to stop and gets ``drain`` seconds to do so.
    """

    _term_class = Term

    @staticmethod
    def _caller() -> object:
        return threading.get_ident()

    def stop(self) -> None:
        """Leave the election. It is safe to call this from any thread or from a signal handler.

        ``run()`` lets its work finish, releases the term and returns. A waiting ``lead()`` raises
        ``LockTimeout``, and a leading block sees ``term.stopping``.
        """
        self.stopping = True
        # A signal handler must not wait for a lock that the interrupted code holds.
        BackgroundThread("fencepost-election-stop", super().stop).start()

    def lead(self, *, wait: Duration = math.inf) -> Lead:
        """Return a context manager that waits to be elected and provides the term.

        The term is released at the end of the block. A lost term raises ``LeaseLost``.

        Args:
            wait: Seconds to wait for leadership. 0 tries once.

        Raises:
            LockTimeout: On entry, if another candidate kept leading or ``stop()`` was called.
            Unavailable: On entry, if the server could not be reached in time.
        """
        return Lead(self, wait)

    def run(
        self,
        work: Callable[[Term], object],
        *,
        started: Callable[[Term], object] | None = None,
        stopped: Callable[[Term], object] | None = None,
        new_leader: Callable[[Leader], object] | None = None,
    ) -> None:
        """Campaign until ``stop()`` is called, and run ``work(term)`` whenever elected.

        A lost term starts a new campaign at once. If the work returns, the term is released and
        the next campaign starts after ``retry``. The same happens if the work or a callback raises
        a transient fencepost error, such as ``Unavailable``. Any other exception releases the term
        and is logged. It then propagates, unless ``on_error`` is ``"retry"``. Only the async API
        accepts coroutine functions.

        Args:
            work: The leader's work.
            started: Called with the term before the work.
            stopped: Called with the term after the work and before the release, even if
                ``started`` or the work failed.
            new_leader: Called with each leader that this candidate sees, including itself.

        Raises:
            Unavailable: The client is closed, or the server rejects its credentials.
        """
        callbacks = base.Callbacks(work, started, stopped, new_leader)
        for callback in callbacks:
            if inspect.iscoroutinefunction(callback):
                raise base.coroutine_error(callback)
        candidate = SyncCandidate(self, callbacks)
        with self._logging_exit(), self._waiter(SyncWaiter) as waiter, closing(candidate):
            run_sync(protocol.run(self._client.port, candidate, waiter, self.options.retry))

    def observe(self) -> Iterator[Leader | None]:
        """Yield the current leader and then each change, without campaigning.

        None means that there is no leader. Changes usually arrive at once, and otherwise within
        ``retry``. Very short terms can be missed. Nothing is yielded during an outage.
        """
        leader, first, candidate = None, True, SyncCandidate(self)
        with self._waiter(SyncWaiter) as waiter, closing(waiter):
            waiter.listen()
            while True:
                leader = run_sync(
                    protocol.next_leader(
                        self._client.port, candidate, waiter, self.options.retry, leader, first
                    )
                )
                first = False
                yield leader

    def resign(self) -> bool:
        """Ask the work to stop, and wait until the term has been released.

        The candidate stays in the election, and ``run()`` campaigns again after ``retry``.

        Returns:
            False if this candidate was not leading, or lost the term before releasing it.

        Raises:
            Refused: The work itself called this and would wait for its own end.
        """
        term = self._begin_resignation()
        if term is None:
            return False
        term._wait_sync(term.is_finished, math.inf)
        return not term.lost
