"""Distributed locks, semaphores and read/write locks, with renewed leases and fencing tokens.

``mutex`` and ``multi`` are the APIs, and ``shared`` has semaphores and read/write locks. ``base``
acquires a ``lease`` with ``options``, and ``manager`` ties it to a block. ``protocol`` runs
``scripts`` on one server, and ``quorum`` uses several servers. Locks reach
their client's ``services`` through ``context``. ``fenced`` checks tokens in Redis, and ``sweep``
cleans up after crashes. ``wrappers`` fills in a decorator's name, and checks that its
function runs under the lock. ``transactions`` keeps a lock until its holder's writes are committed.
"""

from fencepost._core.fenced import Fenced
from fencepost.lock.fenced import AsyncFencedScript, FencedScript
from fencepost.lock.lease.state import AsyncLease, Lease
from fencepost.lock.multi import AsyncLeases, AsyncLocks, Leases, Locks
from fencepost.lock.mutex import AsyncLock, Lock
from fencepost.lock.options import LeaseOptions, LockOptions, SemaphoreOptions
from fencepost.lock.scripts import Holder
from fencepost.lock.shared import (
    AsyncRWLock,
    AsyncRWSide,
    AsyncSemaphore,
    RWLock,
    RWSide,
    Semaphore,
)
from fencepost.observe import LeaseEnded, RenewalLate

__all__ = [
    "AsyncFencedScript",
    "AsyncLease",
    "AsyncLeases",
    "AsyncLock",
    "AsyncLocks",
    "AsyncRWLock",
    "AsyncRWSide",
    "AsyncSemaphore",
    "Fenced",
    "FencedScript",
    "Holder",
    "Lease",
    "LeaseEnded",
    "LeaseOptions",
    "Leases",
    "Lock",
    "LockOptions",
    "Locks",
    "RWLock",
    "RWSide",
    "RenewalLate",
    "Semaphore",
    "SemaphoreOptions",
]
