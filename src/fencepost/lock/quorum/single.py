"""One server that votes: a lock of a client that waits after its server came back."""

from __future__ import annotations

from typing import Any

from fencepost._core.sync import SyncPort
from fencepost.errors import Refused
from fencepost.lock.options import LockOptions
from fencepost.lock.protocol import LockTarget
from fencepost.lock.quorum.protocol import QuorumTarget
from fencepost.lock.quorum.requests import polls
from fencepost.wire.cluster.slots import Slots
from fencepost.wire.fanout import AsyncFanout, SyncFanout


class Guarded:
    """A client as its guarded locks see it: a quorum of one server.

    Args:
        client: Whose server it is.
    """

    def __init__(self, client: Any) -> None:
        self.namespace: str = client.namespace
        self._client = client
        if isinstance(client.endpoint, Slots):
            raise Refused(
                "after_restart='wait' counts on one server that all locks share, and a cluster has many; "
                "take the default, a quorum, or a primary with sentinels"
            )
        self.port: Any = (
            SyncFanout([client.transport()], 0.0)
            if isinstance(client.port, SyncPort)
            else AsyncFanout([client.transport])
        )

    def lock_services(self) -> Any:
        return self._client.lock_services().guarded


def quorum_target(namespace: str, name: str, servers: int, max_ttl: float) -> LockTarget:
    """The lock ``name`` on so many servers that vote."""
    where = polls(namespace, name, servers, max_ttl)
    return QuorumTarget(name, where.keys[0], polls=where)


def ground(client: Any, name: str, options: LockOptions) -> tuple[Any, LockTarget]:
    """Whom a lock talks to, and where it is, if its server waits after it came back."""
    return Guarded(client), quorum_target(client.namespace, name, 1, options.max_ttl)
