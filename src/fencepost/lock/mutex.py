"""The public mutual-exclusion locks, and their reservations."""

import re
from functools import partial
from typing import Final, cast

from fencepost._core import validate
from fencepost._core.aio import token
from fencepost._core.keys import lock_keys
from fencepost._core.port import Waiter, run_sync
from fencepost._core.validate import Duration
from fencepost.errors import LockTimeout, OutcomeUnknown, Overloaded, Refused, Unavailable
from fencepost.lock.base import AsyncLockBase, LockBase, SyncLockBase
from fencepost.lock.context import LockContext
from fencepost.lock.lease.block import Releasable
from fencepost.lock.lease.state import AsyncLease, Lease, LeaseState
from fencepost.lock.options import MAX_TTL, MIN_TTL, LockOptions, check_within_max_ttl
from fencepost.lock.protocol import OVERTAKES, AcquireCleanup, AcquireRequest, LockTarget
from fencepost.lock.scripts import Holder


class _Lock[L: Releasable](LockBase[L]):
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

    async def _try_reserve(self, ttl: Duration) -> str | None:
        seconds = validate.seconds("ttl", ttl, MIN_TTL, MAX_TTL)
        check_within_max_ttl(seconds, self._target.max_ttl)
        services = self._client._lock_services()
        request = AcquireRequest(
            attempt=token(),
            owner=self.options.owner or services.owner,
            ttl=seconds,
            wait=0,
            overtakes=0 if self.options.fair else OVERTAKES,
            counter_ttl=self.options.counter_ttl,
        )
        waiter = self._waiter_class(services.subscriber, self._target.keys.channel, request.attempt)
        return await reserve(self._client, self._target, request, waiter)

    def _check_nesting(self, held: list[LeaseState]) -> None:
        raise Refused(
            f"the caller already holds lock {self.name!r} and would wait for itself; if coroutines "
            "use a sync Client, give them AsyncClient. Otherwise pass reentrant=True to nest blocks"
        )


class AsyncLock(_Lock[AsyncLease], AsyncLockBase):
    """A distributed lock from ``AsyncClient.lock()``. Many tasks can share one object.

    ``async with lock as lease:`` acquires the lock, renews it during the block and releases it. If
    the lease is lost, the block is cancelled and raises ``LeaseLost``.
    """

    async def try_reserve(self, ttl: Duration) -> str | None:
        """Hold the lock for a fixed time, even after this process has ended. This does not wait.

        A reservation is not renewed, and expires without a warning. It avoids duplicate work, but
        fences no write.

        Args:
            ttl: Seconds until the reservation expires, from 0.1 to one day. On a quorum or with
                ``after_restart="wait"``, the limit is ``max_ttl``. The lock's own ``ttl`` and
                ``max_hold`` do not apply.

        Returns:
            A string for ``release_reservation()``, or None if the lock is busy.

        Raises:
            Refused: ``ttl`` is invalid.
            Unavailable: The server could not be reached.
            OutcomeUnknown: Replies were lost. Any reservation is released in the background.
        """
        return await self._try_reserve(ttl)

    async def release_reservation(self, reservation: str) -> bool:
        """End a reservation early. Any process may call this, and a second call is harmless.

        Args:
            reservation: The result of ``try_reserve()`` on a lock with the same name.

        Returns:
            False if the reservation had already ended. A later holder keeps the lock.

        Raises:
            Refused: ``reservation`` is not a string from ``try_reserve()``.
            Unavailable: The server could not be reached. The release is retried in the background.
            OutcomeUnknown: The reply was lost. The release is retried in the background.
        """
        return await release(self._client, self._target, reservation)

    async def locked_by(self) -> Holder | None:
        """Return the current holder in any process, or None if the lock is free."""
        return await self._target.inspect(self._client.port)

    async def force_release(self) -> Holder | None:
        """Release the lock regardless of its holder. This is meant for operators.

        The holder keeps working until its next renewal, and sync code until it then checks its
        lease. Only a fencing check stops its writes during that time.

        Returns:
            The removed holder, or None if the lock was free.
        """
        return await self._target.force_release(self._client.port)


class Lock(_Lock[Lease], SyncLockBase):
    """A distributed lock from ``Client.lock()``. Many threads can share one object.

    ``with lock as lease:`` acquires the lock, renews it during the block and releases it. If the
    lease is lost, ``lease.check()`` and the end of the block raise ``LeaseLost``.
    """

    def try_reserve(self, ttl: Duration) -> str | None:
        """Hold the lock for a fixed time, even after this process has ended. This does not wait.

        A reservation is not renewed, and expires without a warning. It avoids duplicate work, but
        fences no write.

        Args:
            ttl: Seconds until the reservation expires, from 0.1 to one day. On a quorum or with
                ``after_restart="wait"``, the limit is ``max_ttl``. The lock's own ``ttl`` and
                ``max_hold`` do not apply.

        Returns:
            A string for ``release_reservation()``, or None if the lock is busy.

        Raises:
            Refused: ``ttl`` is invalid.
            Unavailable: The server could not be reached.
            OutcomeUnknown: Replies were lost. Any reservation is released in the background.
        """
        return run_sync(self._try_reserve(ttl))

    def release_reservation(self, reservation: str) -> bool:
        """End a reservation early. Any process may call this, and a second call is harmless.

        Args:
            reservation: The result of ``try_reserve()`` on a lock with the same name.

        Returns:
            False if the reservation had already ended. A later holder keeps the lock.

        Raises:
            Refused: ``reservation`` is not a string from ``try_reserve()``.
            Unavailable: The server could not be reached. The release is retried in the background.
            OutcomeUnknown: The reply was lost. The release is retried in the background.
        """
        return run_sync(release(self._client, self._target, reservation))

    def locked_by(self) -> Holder | None:
        """Return the current holder in any process, or None if the lock is free."""
        return run_sync(self._target.inspect(self._client.port))

    def force_release(self) -> Holder | None:
        """Release the lock regardless of its holder. This is meant for operators.

        The holder keeps working until its next renewal, and sync code until it then checks its
        lease. Only a fencing check stops its writes during that time.

        Returns:
            The removed holder, or None if the lock was free.
        """
        return run_sync(self._target.force_release(self._client.port))


# -- Reservations: locks that are held for a fixed time, and that any process can release.
#
# The server stores a reservation as it stores a lease. The client creates no lease for it, so nothing
# renews it or reports its expiry. A lease cannot become a reservation, nor the reverse, because two
# processes could then act as its holder. After a lost reply, a delayed request can restart a
# reservation's `ttl`.

# Applications store these strings, so the format must stay readable.
_FORMAT: Final = re.compile(r"reservation-(?P<in_flight>[01])-(?P<attempt>[\w-]{22})", re.ASCII)


async def reserve(
    client: LockContext, target: LockTarget, request: AcquireRequest, waiter: Waiter
) -> str | None:
    """Acquire a lock without a lease. Return its reservation, or None if the lock is busy."""
    renewer = client._lock_services().renewer
    progress = target.new_attempt()
    try:
        grant = await target.acquire(client.port, request, waiter, progress)
        for attempt in progress.abandoned:
            renewer.clean_up(AcquireCleanup(target, attempt), request.ttl)
        renewer.keep_sweeping()  # An expired reservation leaves a record, like a crashed holder.
    except BaseException as error:
        for attempt in progress.to_undo(request.attempt):
            renewer.clean_up(AcquireCleanup(target, attempt), request.ttl)
        if isinstance(error, LockTimeout):
            return None
        if progress.in_doubt and isinstance(error, Unavailable | Overloaded):  # The retry failed.
            raise OutcomeUnknown(
                f"lock {target.name!r} may have been reserved, because a reply was lost; "
                "it is released in the background while this client stays open"
            ) from error
        raise
    return f"reservation-{progress.any_in_flight():d}-{grant.attempt or request.attempt}"


async def release(client: LockContext, target: LockTarget, reservation: object) -> bool:
    """End a reservation. Return False if it had certainly ended already."""
    fields = _FORMAT.fullmatch(reservation) if isinstance(reservation, str) else None
    if fields is None:
        raise Refused(f"reservation must be a string from try_reserve(), got {reservation!r:.60}")
    attempt = fields["attempt"]
    renewer = client._lock_services().renewer
    clean_up = partial(renewer.clean_up, AcquireCleanup(target, attempt), target.max_ttl)
    try:
        held = await target.release(client.port, attempt, target.new_attempt(), clean_up)
    except BaseException:
        clean_up()
        raise
    if fields["in_flight"] == "1":
        clean_up()  # Without a tombstone, a delayed request would reserve the lock again.
    return held
