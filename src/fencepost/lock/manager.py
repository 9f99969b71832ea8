"""The ``with`` and ``async with`` behaviour of lock objects, which many callers can share."""

# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
import threading
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from types import TracebackType
from typing import Any, Generic, TypeVar

from fencepost._core.port import run_sync
from fencepost.lock.lease.block import AsyncBlock, SyncBlock
from fencepost.lock.lease.scope import Scope, statement_scope, tracked_exit
from fencepost.lock.ownership import L, OpenBlocks, calling_frame

A = TypeVar("A", bound=AsyncBlock)
S = TypeVar("S", bound=SyncBlock)


class Manager(ABC, Generic[L]):
    """The bookkeeping that sync and async context managers share."""

    name: str
    _blocks: OpenBlocks[L]
    _reentrant = False

    @abstractmethod
    async def _acquire(self, *, scope: Scope) -> L:
        """Acquire with the default options. In the sync API, this never suspends."""

    @abstractmethod
    def _check_nesting(self, held: list[Any]) -> None:
        """Raise ``Refused`` if a caller that holds the leases ``held`` would wait for itself."""

    def _lease_to_reuse(self, caller: object, scope: Scope) -> L | None:
        """Return the lease of an enclosing reentrant block, or None to acquire a new one."""
        if held := self._blocks.held_by(caller, self.name):
            if self._reentrant and self._blocks.entered_here(held[-1]):
                held[-1]._bind(scope)
                return held[-1]
            self._check_nesting(held)
        return None


class AsyncManager(Manager[A]):
    """Acquires a lease for each ``async with`` block."""

    async def __aenter__(self) -> A:
        task, frame, scope = asyncio.current_task(), calling_frame(), statement_scope(self)
        lease = self._lease_to_reuse(task, scope)
        if lease is None:
            lease = await self._acquire(scope=scope)
            try:
                lease._enter(task)
            except BaseException:
                lease._abandon()  # It expired before the block began.
                raise
        self._blocks.enter(task, frame, lease, scope)
        return lease

    @tracked_exit
    def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> Coroutine[Any, Any, None]:
        lease = self._blocks.leave(asyncio.current_task(), calling_frame(), self.name)
        return _no_op() if self._reentrant and self._blocks.holds(lease) else lease._exit(error)


async def _no_op() -> None: ...


class SyncManager(Manager[S]):
    """Acquires a lease for each ``with`` block."""

    def __enter__(self) -> S:
        thread, frame, scope = threading.get_ident(), calling_frame(), statement_scope(self)
        lease = self._lease_to_reuse(thread, scope)
        if lease is None:
            lease = run_sync(self._acquire(scope=scope))
            try:
                lease._enter()
            except BaseException:
                lease._abandon()  # It expired, or a signal arrived, before the block began.
                raise
        self._blocks.enter(thread, frame, lease, scope)
        return lease

    @tracked_exit
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        lease = self._blocks.leave(threading.get_ident(), calling_frame(), self.name)
        if not (self._reentrant and self._blocks.holds(lease)):
            lease._exit(error)
