"""Groups of locks that are acquired together or not at all.

The locks are acquired one by one in sorted order, so overlapping groups cannot deadlock. Each has
its own fencing token and cluster slot. Acquired locks are renewed while the caller waits for the rest.
"""

# ruff: noqa: SLF001

import reprlib
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from typing import Any

from fencepost._core import validate
from fencepost._core.aio import clock
from fencepost._core.outage import with_fallback
from fencepost._core.port import run_sync
from fencepost._core.validate import Duration, Key
from fencepost.errors import FencepostError, LockTimeout, Refused
from fencepost.lock.base import LockBase
from fencepost.lock.lease.block import AsyncBlock, Releasable, SyncBlock
from fencepost.lock.lease.scope import Scope
from fencepost.lock.lease.state import AsyncLease, Lease, LeaseState
from fencepost.lock.manager import AsyncManager, Manager, OpenBlocks, SyncManager
from fencepost.lock.transactions import report_skip


def ordered(names: Iterable[Key]) -> list[str]:
    """Validate lock names and return them in acquisition order."""
    if isinstance(names, str | bytes):
        raise Refused(f"names must be a list, got {reprlib.repr(names)}; use lock() for one name")
    result = sorted(validate.key("name", name) for name in names)
    if not result:
        raise Refused("names must not be empty")
    if len(set(result)) < len(result):
        raise Refused(f"names must not contain duplicates, got {reprlib.repr(result)}")
    return result


class _Leases[LeaseT: LeaseState](Releasable):
    """A group that is valid until its first lease is lost. Leases released early are ignored."""

    def __init__(self, leases: dict[str, LeaseT]) -> None:
        self._leases = leases

    def __getitem__(self, name: Key) -> LeaseT:
        """Return the lease on one of the locks."""
        return self._leases[validate.key("name", name)]

    @property
    def name(self) -> str:
        """The lock names, separated by commas."""
        return ", ".join(self._leases)

    @property
    def fences(self) -> dict[str, int]:
        """The fencing token of each lock, by name."""
        return {name: lease.fence for name, lease in self._leases.items()}

    @property
    def released(self) -> bool:
        """Whether every lease has been released."""
        return all(lease.released for lease in self._leases.values())

    @property
    def reason(self) -> str:
        """The name and reason of the first lost lease, or an empty string if none was lost."""
        lost = (lease for lease in self._leases.values() if lease.lost)
        return next((f"{lease.name!r}: {lease.reason}" for lease in lost), "")

    def remaining(self) -> float:
        """Return the seconds for which all unreleased leases are valid. Does no I/O."""
        held = [lease for lease in self._leases.values() if not lease.released]
        return min([lease.remaining() for lease in held], default=0.0)

    def _describe(self) -> str:
        return f"the lease group {self.name!r}"

    def _bind(self, scope: Scope) -> None:
        for lease in self._leases.values():
            lease._bind(scope)

    def _orphaned(self) -> bool:
        return all(lease._orphaned() for lease in self._leases.values())

    def _watch(self, watcher: Callable[[], None]) -> None:
        for lease in self._leases.values():
            lease._watch(watcher)

    def _unwatch(self, watcher: Callable[[], None]) -> None:
        for lease in self._leases.values():
            lease._unwatch(watcher)

    async def _release(self) -> bool:
        all_held, first_error = True, None
        for lease in reversed(self._leases.values()):
            try:
                # A server that is down costs one wait. The renewer thread repeats failed releases.
                with nullcontext() if first_error is None else with_fallback():
                    all_held = await lease._release() and all_held
            except FencepostError as error:
                first_error = first_error or error
            except BaseException:
                self._abandon()  # The renewer thread releases the rest.
                raise
        if first_error is not None:
            raise first_error
        return all_held

    def _abandon(self) -> None:
        for lease in self._leases.values():
            lease._abandon()


class AsyncLeases(_Leases[AsyncLease], AsyncBlock):
    """The leases of a lock group, indexed by name: ``leases["a"].fence``."""

    async def release(self) -> bool:
        """Release all leases in reverse order.

        Returns:
            False if any lease had already been lost.

        Raises:
            Unavailable: A release failed. It is retried in the background.
            OutcomeUnknown: A reply was lost. That release is retried in the background.
        """
        return await self._release()


class Leases(_Leases[Lease], SyncBlock):
    """The leases of a lock group, indexed by name: ``leases["a"].fence``."""

    def release(self) -> bool:
        """Release all leases in reverse order.

        Returns:
            False if any lease had already been lost.

        Raises:
            Unavailable: A release failed. It is retried in the background.
            OutcomeUnknown: A reply was lost. That release is retried in the background.
        """
        return run_sync(self._release())


class _Locks[L: Releasable](Manager[L]):
    _leases_class: Callable[..., L]

    def __init__(self, locks: Iterable[LockBase[Any]]) -> None:
        self._locks = tuple(locks)
        self.name = ", ".join([lock.name for lock in self._locks])
        self._blocks = OpenBlocks()

    async def _acquire(self, *, wait: Duration | None = None, scope: Scope | None = None) -> L:
        left = self._locks[0].options.wait if wait is None else validate.seconds("wait", wait)
        held: dict[str, LeaseState] = {}
        leases, deadline = self._leases_class(held), clock() + left
        try:
            for lock in self._locks:
                held[lock.name] = await lock._acquire(wait=left, scope=scope)
                left = max(deadline - clock(), 0.0)
            leases.check()
        except BaseException:
            leases._abandon()
            raise
        return leases

    def _check_nesting(self, held: list[Any]) -> None:
        raise Refused(f"the caller already holds {self.name!r} and would wait for itself")


class AsyncLocks(_Locks[AsyncLeases], AsyncManager[AsyncLeases]):
    """A group of locks from ``AsyncClient.lock_all()``. ``async with`` holds all of them."""

    _leases_class = AsyncLeases

    async def acquire(self, *, wait: Duration | None = None) -> AsyncLeases:
        """Acquire every lock. After an error, acquired locks are released in the background.

        Args:
            wait: Seconds to wait in total. None uses the group's ``wait``, and 0 tries once.

        Raises:
            LockTimeout: A lock was not free in time.
            LeaseLost: A lease was lost while waiting for the other locks.
            Unavailable: The server could not be reached in time.
            Overloaded: The server or the connection pool stayed full for all of ``wait``.
            OutcomeUnknown: Replies were lost.
        """
        return await self._acquire(wait=wait)

    async def try_acquire(self) -> AsyncLeases | None:
        """Acquire every lock without waiting, or return None if any is not free."""
        try:
            return await self.acquire(wait=0)
        except LockTimeout as error:
            report_skip(error)
            return None


class Locks(_Locks[Leases], SyncManager[Leases]):
    """A group of locks from ``Client.lock_all()``. ``with`` holds all of them."""

    _leases_class = Leases

    def acquire(self, *, wait: Duration | None = None) -> Leases:
        """Acquire every lock. After an error, acquired locks are released in the background.

        Args:
            wait: Seconds to wait in total. None uses the group's ``wait``, and 0 tries once.

        Raises:
            LockTimeout: A lock was not free in time.
            LeaseLost: A lease was lost while waiting for the other locks.
            Unavailable: The server could not be reached in time.
            Overloaded: The server or the connection pool stayed full for all of ``wait``.
            OutcomeUnknown: Replies were lost.
        """
        return run_sync(self._acquire(wait=wait))

    def try_acquire(self) -> Leases | None:
        """Acquire every lock without waiting, or return None if any is not free."""
        try:
            return self.acquire(wait=0)
        except LockTimeout as error:
            report_skip(error)
            return None
