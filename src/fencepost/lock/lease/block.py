"""The ``with`` and ``async with`` behaviour of a lease or a group of leases."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from types import TracebackType
from typing import Any, Self

from fencepost._core.port import run_sync
from fencepost.errors import FencepostError, Refused
from fencepost.lock.lease.cancel import CancelOnLoss
from fencepost.lock.lease.expiring import Expiring
from fencepost.lock.lease.scope import Scope, statement_scope, tracked_exit


class Releasable(Expiring):
    """A lease or a group of leases."""

    @property
    @abstractmethod
    def name(self) -> str:
        """The name of the lock."""

    @abstractmethod
    async def _release(self) -> bool:
        """Release on the server, and return False after a loss."""

    @abstractmethod
    def _abandon(self) -> None:
        """Release in the background."""

    @abstractmethod
    def _bind(self, scope: Scope) -> None:
        """Add a scope. Renewal stops when all scopes have ended."""

    def _already_entered(self) -> Refused:
        # The inner block would release the lease that the outer block relies on.
        return Refused(f"{self._describe()} is already in use by a with block")


class AsyncBlock(Releasable):
    """Cancels an ``async with`` block when the lease is lost, and releases at its end."""

    _guard: CancelOnLoss | None = None

    def _enter(self, task: asyncio.Task[Any] | None) -> None:
        if self._guard is not None:
            raise self._already_entered()
        self.check()
        self._guard = CancelOnLoss(self, task)

    async def _exit(self, error: BaseException | None) -> None:
        guard, self._guard = self._guard, None
        if guard is None:
            return
        guard.close()
        if guard.cancelled:
            self._abandon()  # Do not await: another cancel could arrive before ours is withdrawn.
        else:
            try:  # noqa: SIM105  # contextlib.suppress is slow for this hot path.
                await self._release()
            except FencepostError:
                pass  # The release continues in the background.
        guard.settle(error)

    async def __aenter__(self) -> Self:
        scope = statement_scope(self)
        self._enter(None)
        self._bind(scope)
        return self

    @tracked_exit
    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._exit(error)


class SyncBlock(Releasable):
    """Releases the lease at the end of a ``with`` block, and reports a loss there."""

    _entered = False

    def _enter(self) -> None:
        self.check()
        if self._entered:
            raise self._already_entered()
        self._entered = True

    def _exit(self, error: BaseException | None) -> None:
        try:  # noqa: SIM105  # contextlib.suppress is slow for this hot path.
            run_sync(self._release())
        except FencepostError:
            pass  # The release continues in the background.
        self._raise_if_lost(error)

    def __enter__(self) -> Self:
        scope = statement_scope(self)
        self._enter()
        self._bind(scope)
        return self

    @tracked_exit
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._exit(error)
