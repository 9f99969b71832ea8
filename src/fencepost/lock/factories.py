"""Protocols for features that create locks but must not import the client.

Each protocol is generic over its result. For example, ``Client`` is a ``LockFactory[Lock]`` and
``AsyncClient`` is a ``LockFactory[AsyncLock]``.
"""

from __future__ import annotations

from typing import Protocol, TypeVar

from fencepost._core.validate import Duration, Key

T_co = TypeVar("T_co", covariant=True)


class LockFactory(Protocol[T_co]):
    """A client or quorum that creates locks."""

    def lock(
        self,
        name: Key,
        *,
        ttl: Duration = ...,
        wait: Duration = ...,
        max_hold: Duration = ...,
        fair: bool = ...,
        reentrant: bool = ...,
        owner: str | None = ...,
    ) -> T_co:
        """Create the lock called ``name``."""


class SemaphoreFactory(Protocol[T_co]):
    """A client that creates semaphores."""

    def semaphore(
        self,
        name: Key,
        *,
        permits: int,
        ttl: Duration = ...,
        wait: Duration = ...,
        max_hold: Duration = ...,
        fair: bool = ...,
        owner: str | None = ...,
    ) -> T_co:
        """Create the semaphore called ``name``."""
