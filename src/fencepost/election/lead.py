"""The context managers that ``lead()`` returns."""

# ruff: noqa: SLF001

from __future__ import annotations

from types import TracebackType
from typing import Generic

from fencepost._core import validate
from fencepost._core.aio import clock
from fencepost._core.port import run_sync
from fencepost._core.validate import Duration
from fencepost.election import protocol
from fencepost.election.base import ElectionBase, TermT
from fencepost.election.candidate import AsyncCandidate, CandidateBase, SyncCandidate
from fencepost.election.term import AsyncTerm, Term
from fencepost.errors import LockTimeout, Refused
from fencepost.lock.lease.cancel import CancelOnLoss
from fencepost.lock.lease.scope import statement_scope, tracked_exit
from fencepost.wire.push.waiter import AsyncWaiter, SyncWaiter


class _Lead(Generic[TermT]):
    _term: TermT

    def __init__(self, election: ElectionBase[TermT], wait: Duration) -> None:
        self._election = election
        self._wait = validate.seconds("wait", wait)
        self._elected = False

    async def _campaign(
        self, candidate: CandidateBase[TermT], waiter_class: type[AsyncWaiter | SyncWaiter]
    ) -> TermT:
        election = self._election
        if self._elected:
            raise Refused("the result of lead() can be entered only once; call lead() again")
        try:
            with election._waiter(waiter_class) as waiter:
                term: TermT | None = await protocol.campaign(
                    election._client.port,
                    candidate,
                    waiter,
                    election.options.retry,
                    clock() + self._wait,
                )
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
    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._guard.close()
        await self._election._release(self._term)
        self._guard.settle(error)


class Lead(_Lead[Term]):
    """Waits to be elected, and holds the term for one ``with`` block."""

    def __enter__(self) -> Term:
        candidate = SyncCandidate(self._election, scope=statement_scope(self))
        return run_sync(self._campaign(candidate, SyncWaiter))

    @tracked_exit
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        run_sync(self._election._release(self._term))
        self._term._raise_if_lost(error)
