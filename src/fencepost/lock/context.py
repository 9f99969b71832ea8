"""The interface that locks use to reach their client or quorum."""

from __future__ import annotations

from typing import Any, Protocol

from fencepost.lock.services import Services


class LockContext(Protocol):
    """The members that clients and quorums provide to their locks."""

    namespace: str

    @property
    def port(self) -> Any:
        """The I/O interface: a ``Port`` for a client, a ``FanoutPort`` for a quorum."""

    def lock_services(self) -> Services:
        """Return the lease renewer and the subscriber that all locks share."""
