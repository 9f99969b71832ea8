"""The ``with`` and ``async with`` behaviour of lock objects, which many callers can share.

Many threads and tasks can share a lock object, so ``__exit__`` must work out which lease to
release. The thread or task does not identify the block, because frameworks resume generators in
other threads and tasks. The frame that runs the ``with`` statement does, since it is the same at
both ends.

A pool thread that entered a block may have moved on to other work. A context variable therefore
records which blocks the running code is really inside.
"""

# ruff: noqa: SLF001

import asyncio
import operator
import sys
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from contextvars import ContextVar
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final

from fencepost._core.port import finish
from fencepost._libraries.asyncio import running_loop
from fencepost.lock.lease.block import AsyncBlock, Releasable, SyncBlock
from fencepost.lock.lease.scope import Scope, statement_scope, tracked_exit


@dataclass(eq=False, slots=True, weakref_slot=True)
class _Block[L: Releasable]:
    caller: object
    """The thread id, or a weak reference to the task, that entered the block."""
    frame: FrameType | None
    lease: L
    scope: Scope


# The references are weak because a context, and every copy of it, can outlive its blocks.
_entered: Final[ContextVar[tuple[weakref.ref[_Block[Any]], ...]]] = ContextVar(
    "fencepost-lock-blocks", default=()
)


def calling_frame() -> FrameType | None:
    """Return the frame that called the current ``__enter__`` or ``__exit__``."""
    return sys._getframe(1).f_back


class OpenBlocks[L: Releasable]:
    """The open blocks of one lock object. Each change is atomic, so threads need no lock."""

    def __init__(self) -> None:
        self._blocks: dict[_Block[L], bool] = {}

    def held_by(self, caller: object, name: str) -> list[L]:
        """Return the valid leases on ``name`` that could not be released while ``caller`` waits."""
        if not self._blocks:
            return []
        # A sync wait in an event loop's thread blocks all of that loop's tasks.
        blocks_loop = type(caller) is int and running_loop() is not None
        leases = []
        for block in list(self._blocks) if blocks_loop else self._in_context():
            if not block.scope():
                self._discard_interrupted(block)
            elif block.caller == caller and block.lease.name == name and block.lease.remaining():
                leases.append(block.lease)
        return leases

    def entered_here(self, lease: L) -> bool:
        """Return whether the running code is inside a block that holds ``lease``."""
        return any(block.lease is lease for block in self._in_context())

    def holds(self, lease: L) -> bool:
        """Return whether any open block holds ``lease``."""
        return any(block.lease is lease for block in list(self._blocks))

    def enter(self, caller: object, frame: FrameType | None, lease: L, scope: Scope) -> None:
        """Record the start of a block."""
        block = _Block(caller, frame, lease, scope)
        self._blocks[block] = True
        _entered.set((*filter(operator.call, _entered.get()), weakref.ref(block)))

    def leave(self, caller: object, frame: FrameType | None, name: str) -> L:
        """Record the end of a block and return its lease."""
        entered = _entered.get()
        block: _Block[L] | None = entered[-1]() if entered else None
        if block is None or block.frame is not frame or block not in self._blocks:
            block = self._find(caller, frame, name)
        del self._blocks[block]
        return block.lease

    def _discard_interrupted(self, block: _Block[L]) -> None:
        """Finish a block whose statement has ended without calling ``leave()``."""
        if self._blocks.pop(block, False) and not self.holds(block.lease):
            block.lease._abandon()

    def _in_context(self) -> list[_Block[L]]:
        return [block for ref in _entered.get() if (block := ref()) and block in self._blocks]

    def _find(self, caller: object, frame: FrameType | None, name: str) -> _Block[L]:
        in_context, all_blocks = self._in_context(), list(self._blocks)
        for block in (*reversed(in_context), *reversed(all_blocks)):
            if block.frame is frame:
                return block
        # The methods were called from different frames, as ExitStack does.
        for block in reversed(in_context):
            if block.caller == caller:
                return block
        if len(all_blocks) == 1:
            return all_blocks[0]
        raise RuntimeError(
            f"cannot tell which lease on {name!r} to release, because the block was entered in "
            "another task or thread; use acquire() and release the returned lease"
        )


class Manager[L: Releasable](ABC):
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


class AsyncManager[A: AsyncBlock](Manager[A]):
    """Acquires a lease for each ``async with`` block."""

    async def __aenter__(self) -> A:
        task, frame, scope = asyncio.current_task(), calling_frame(), statement_scope(self)
        caller = task and weakref.ref(task)
        lease = self._lease_to_reuse(caller, scope)
        if lease is None:
            lease = await self._acquire(scope=scope)
            try:
                lease._enter(task)
            except BaseException:
                lease._abandon()  # A signal arrived before the block began.
                raise
        self._blocks.enter(caller, frame, lease, scope)
        return lease

    @tracked_exit
    def __aexit__(
        self, kind: object, error: BaseException | None, trace: object
    ) -> Coroutine[Any, Any, None]:
        task = asyncio.current_task()
        lease = self._blocks.leave(task and weakref.ref(task), calling_frame(), self.name)
        return _no_op() if self._reentrant and self._blocks.holds(lease) else lease._exit(error)


async def _no_op() -> None: ...


class SyncManager[S: SyncBlock](Manager[S]):
    """Acquires a lease for each ``with`` block."""

    def __enter__(self) -> S:
        thread, frame, scope = threading.get_ident(), calling_frame(), statement_scope(self)
        lease = self._lease_to_reuse(thread, scope)
        if lease is None:
            lease = finish(self._acquire(scope=scope))
            try:
                lease._enter()
            except BaseException:
                lease._abandon()  # A signal arrived before the block began.
                raise
        self._blocks.enter(thread, frame, lease, scope)
        return lease

    @tracked_exit
    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        lease = self._blocks.leave(threading.get_ident(), calling_frame(), self.name)
        if not (self._reentrant and self._blocks.holds(lease)):
            lease._exit(error)
