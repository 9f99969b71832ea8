"""The public lease classes."""

from __future__ import annotations

import math

from fencepost._core.aio import clock
from fencepost._core.port import run_sync
from fencepost._core.validate import Duration
from fencepost.lock.lease.block import AsyncBlock, SyncBlock
from fencepost.lock.lease.expiring import total_seconds
from fencepost.lock.lease.state import LeaseState


class AsyncLease(LeaseState, AsyncBlock):
    """A held lock or permit, which is renewed in the background.

    Renewal continues while the thread or task that acquired the lease lives, or while any code
    refers to the lease.

    ``async with lease:`` releases it at the end of the block. If the lease is lost first, the block
    is cancelled and raises ``LeaseLost``.

    Attributes:
        fence: The fencing token, which exceeds that of every earlier holder.
        owner: Display name of the holder.
    """

    async def release(self) -> bool:
        """Release the lease. Any thread or task may call this, and a second call is harmless.

        If the holder has written in a transaction that is still open, the lock stays held until that
        transaction ends.

        Returns:
            False if the lease had already been lost.

        Raises:
            Unavailable: The server could not be reached. The release is retried in the background.
            OutcomeUnknown: The reply was lost. The release is retried in the background.
        """
        return await self._release()

    async def wait_lost(self, within: Duration | None = None) -> bool:
        """Wait until the lease is lost or released.

        Args:
            within: Maximum seconds to wait. None waits without a limit.

        Returns:
            True if the lease was lost. False if it was released or is still held.
        """
        await self._wait_async(lambda: self.lost or self.released, _deadline(within))
        return self.lost


class Lease(LeaseState, SyncBlock):
    """A held lock or permit, which is renewed in the background.

    Renewal continues while the thread or task that acquired the lease lives, or while any code
    refers to the lease.

    ``with lease:`` releases it at the end of the block, and raises ``LeaseLost`` there if it was
    lost. A thread cannot be interrupted, so call ``check()`` during long work.

    Attributes:
        fence: The fencing token, which exceeds that of every earlier holder.
        owner: Display name of the holder.
    """

    def release(self) -> bool:
        """Release the lease. Any thread or task may call this, and a second call is harmless.

        If the holder has written in a transaction that is still open, the lock stays held until that
        transaction ends.

        Returns:
            False if the lease had already been lost.

        Raises:
            Unavailable: The server could not be reached. The release is retried in the background.
            OutcomeUnknown: The reply was lost. The release is retried in the background.
        """
        return run_sync(self._release())

    def wait_lost(self, within: Duration | None = None) -> bool:
        """Wait until the lease is lost or released.

        Args:
            within: Maximum seconds to wait. None waits without a limit.

        Returns:
            True if the lease was lost. False if it was released or is still held.
        """
        self._wait_sync(lambda: self.lost or self.released, _deadline(within))
        return self.lost


def _deadline(within: Duration | None) -> float:
    return math.inf if within is None else clock() + total_seconds(within)
