"""Locks with several holders: semaphores and read/write locks.

They run the protocol in ``protocol.py`` with their own scripts. The holders are fields of a hash and
their expiry times are scores in a sorted set, so one script can count them. These properties hold
as long as the server keeps its data and its clock does not jump forward:

1. The total weight never exceeds the ``permits`` of any holder. A lower limit therefore applies
   from its first grant, and a higher one once all holders with a lower limit have left.
2. Expired leases do not count. Each acquire removes them first.
3. A read/write lock is a semaphore in which a reader takes one permit and a writer takes all.
4. Writers queue ahead of readers, and a live waiting writer blocks new readers. A steady stream of
   writers can starve readers. Among writers or semaphore callers, overtaking is bounded.
5. A release notifies the first waiter. Each new holder notifies the next while permits remain.
6. A ``volatile-*`` eviction policy removes no lease. The hash has no TTL and also stores each expiry
   time, in the field ``@attempt``, so an evicted sorted set is rebuilt.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final

from fencepost._core import validate
from fencepost._core.keys import lock_keys
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.lock.options import MAX_FENCE
from fencepost.lock.protocol import AcquireRequest, LockTarget
from fencepost.lock.scripts import SHARED_SCRIPTS, Holder, Scripts

RWLOCK_PERMITS: Final = 1_000_000
"""The permits of a read/write lock. No semaphore can have this many."""
_WRITER_RANK: Final = 0
_READER_RANK: Final = 1


@dataclass(frozen=True, slots=True)
class SharedTarget(LockTarget):
    """A number of permits of one semaphore or read/write lock.

    Args:
        requested: Permits that a lease takes.
        permits: Total number of permits.
        rank: Queue priority. Lower ranks are served first.
    """

    scripts: Scripts = SHARED_SCRIPTS
    requested: int = 1
    permits: int = 1
    rank: int = _WRITER_RANK

    @property
    def weight(self) -> int:
        return 1 if self.mode else self.requested

    @property
    def is_exclusive(self) -> bool:
        return self.requested == self.permits

    @property
    def protects_data(self) -> bool:
        return self.permits in (1, RWLOCK_PERMITS)

    @property
    def deadlines(self) -> str:
        return self.keys.ends

    @property
    def mode(self) -> str:
        """``"read"`` or ``"write"`` for a read/write lock, and empty for a semaphore."""
        if self.permits < RWLOCK_PERMITS:
            return ""
        return "read" if self.rank == _READER_RANK else "write"

    def renamed(self, namespace: str, name: str) -> SharedTarget:
        keys = lock_keys(namespace, name, "rwlock" if self.mode else "semaphore")
        return replace(self, name=name, keys=keys)

    def acquire_call(self, request: AcquireRequest) -> Call[Any]:
        keys, tombstone = self.keys, self.keys.ended(request.attempt)
        return self.scripts.acquire(
            (keys.lock, keys.fences, keys.queue, keys.alive, tombstone, keys.ends),
            (*request.arguments(), self.requested, self.permits, self.rank, keys.channel),
        )

    def describe(self) -> str:
        if self.mode:
            return f"{self.mode} lock {self.name!r}"
        return f"{self.requested} of {self.permits} permits of semaphore {self.name!r}"

    async def holders(self, io: Port) -> tuple[Holder, ...]:
        """Return the current holders, ordered by expiry."""
        return tuple(map(self._with_mode, (await io.run(self.inspect_call())).holders))

    async def remove_holders(self, io: Port, fence: int | None) -> tuple[Holder, ...]:
        """Remove and return the holder with the token ``fence``, or all holders if it is None."""
        if fence is not None:
            validate.integer("fence", fence, 0, MAX_FENCE)
        call = self.force_release_call("" if fence is None else fence)
        return tuple(map(self._with_mode, (await io.run(call)).holders))

    def _with_mode(self, holder: Holder) -> Holder:
        if not self.mode:
            return holder
        mode = "write" if holder.weight == RWLOCK_PERMITS else "read"
        return replace(holder, weight=1, mode=mode)

    async def inspect(self, io: Port) -> Holder | None:
        return next(iter(await self.holders(io)), None)

    async def force_release(self, io: Port) -> Holder | None:
        return next(iter(await self.remove_holders(io, None)), None)


def semaphore_target(namespace: str, name: str, permits: int) -> SharedTarget:
    """Return the target for one permit of a semaphore."""
    return SharedTarget(name, lock_keys(namespace, name, "semaphore"), permits=permits)


def read_target(namespace: str, name: str) -> SharedTarget:
    """Return the target for the read side of a read/write lock."""
    keys = lock_keys(namespace, name, "rwlock")
    return SharedTarget(name, keys, permits=RWLOCK_PERMITS, rank=_READER_RANK)


def write_target(namespace: str, name: str) -> SharedTarget:
    """Return the target for the write side of a read/write lock."""
    return replace(read_target(namespace, name), requested=RWLOCK_PERMITS, rank=_WRITER_RANK)
