"""The public mutual-exclusion locks."""

from __future__ import annotations

from typing import cast

from fencepost._core.keys import lock_keys
from fencepost._core.port import run_sync
from fencepost.errors import Refused
from fencepost.lock.base import AsyncLockBase, LockBase, SyncLockBase
from fencepost.lock.context import LockContext
from fencepost.lock.lease.api import AsyncLease, Lease
from fencepost.lock.lease.state import LeaseState
from fencepost.lock.manager import L
from fencepost.lock.options import LockOptions
from fencepost.lock.protocol import LockTarget
from fencepost.lock.scripts import Holder

__all__ = ["AsyncLease", "AsyncLock", "Lease", "Lock"]


class _Lock(LockBase[L]):
    options: LockOptions

    def __init__(
        self, client: LockContext, name: str, options: LockOptions, target: LockTarget | None = None
    ) -> None:
        if target is None and options.after_restart == "wait":
            from fencepost.lock.quorum.protocol import quorum_target
            from fencepost.lock.quorum.single import QuorumOfOne, SingleServerClient

            client = QuorumOfOne(cast("SingleServerClient", client))
            target = quorum_target(client.namespace, name, 1, options.max_ttl)
        target = target or LockTarget(name, lock_keys(client.namespace, name))
        super().__init__(client, target, options)
        self._reentrant = options.reentrant

    def _check_nesting(self, held: list[LeaseState]) -> None:
        raise Refused(
            f"the caller already holds lock {self.name!r} and would wait for itself; pass "
            "reentrant=True to nest blocks, and use AsyncClient in coroutines"
        )


class AsyncLock(_Lock[AsyncLease], AsyncLockBase):
    """A distributed lock from ``AsyncClient.lock()``. Many tasks can share one object.

    ``async with lock as lease:`` acquires the lock, renews it during the block and releases it. If
    the lease is lost, the block is cancelled and raises ``LeaseLost``.
    """

    async def locked_by(self) -> Holder | None:
        """Return the current holder in any process, or None if the lock is free."""
        return await self._target.inspect(self._client.port)

    async def force_release(self) -> Holder | None:
        """Release the lock regardless of its holder. This is meant for operators.

        The holder keeps working until its next renewal, for up to ``ttl / 3`` seconds. Only a
        fencing check stops its writes during that time.

        Returns:
            The removed holder, or None if the lock was free.
        """
        return await self._target.force_release(self._client.port)


class Lock(_Lock[Lease], SyncLockBase):
    """A distributed lock from ``Client.lock()``. Many threads can share one object.

    ``with lock as lease:`` acquires the lock, renews it during the block and releases it. If the
    lease is lost, ``lease.check()`` and the end of the block raise ``LeaseLost``.
    """

    def locked_by(self) -> Holder | None:
        """Return the current holder in any process, or None if the lock is free."""
        return run_sync(self._target.inspect(self._client.port))

    def force_release(self) -> Holder | None:
        """Release the lock regardless of its holder. This is meant for operators.

        The holder keeps working until its next renewal, for up to ``ttl / 3`` seconds. Only a
        fencing check stops its writes during that time.

        Returns:
            The removed holder, or None if the lock was free.
        """
        return run_sync(self._target.force_release(self._client.port))
