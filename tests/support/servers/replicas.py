"""A primary and a replica, for failovers that lose unreplicated writes.

::

    with Pair() as pair:
        client = Client.from_url(pair.url)  # always the current primary
        pair.fall_behind()
        ...                                 # these writes are lost
        pair.fail_over()
"""

from __future__ import annotations

import contextlib
import os
from typing import Any, Self

import redis

from support.servers.valkey import ServerProcess


class Pair:
    """A primary and a replica, which are in sync once the context manager is entered."""

    def __init__(self, binary: str = "valkey") -> None:
        quick = (
            # After a diskless sync, the primary waits up to 1 s for the first acknowledgement.
            *("--repl-diskless-sync", "no", "--rdb-del-sync-files", "yes"),
            *("--repl-ping-replica-period", "1"),
        )
        self.primary = ServerProcess(binary, *quick, port=0)
        follow = ("--replicaof", "127.0.0.1", str(self.primary.port))
        # Valkey 9 takes a second to notice that a snapshot has been downloaded to disk.
        self.replica = ServerProcess(binary, *follow, "--repl-diskless-load", "on-empty-db", port=0)
        self._primary_symlink = self.replica.home / "now"

    @property
    def url(self) -> str:
        """A URL that leads to the current primary, also after a failover."""
        return f"unix://{self._primary_symlink}"

    def fall_behind(self) -> None:
        """Disconnect the replica from the primary. It keeps its data."""
        _execute(self.replica, "REPLICAOF", "127.0.0.1", 1)

    def follow_again(self) -> None:
        """Reconnect the replica and wait until it has caught up."""
        _execute(self.replica, "REPLICAOF", "127.0.0.1", self.primary.port)
        self.caught_up()

    def ask_replica(self, *args: Any) -> Any:
        """Run a command on the replica, even after its promotion."""
        return _execute(self.replica, *args)

    def promote(self) -> None:
        """Promote the replica and point ``url`` at it. The old primary keeps running."""
        _execute(self.replica, "REPLICAOF", "NO", "ONE")
        self._point_at(self.replica)

    def fail_over(self) -> None:
        """Kill the primary and promote the replica."""
        self.primary.kill()
        self.promote()

    def caught_up(self) -> None:
        """Wait until the replica has caught up with the primary."""
        with _connected(self.primary) as client:
            while client.info("replication").get("slave0", {}).get("state") != "online":
                client.ping()
            client.set("caught:up", 1)  # WAIT needs a write on this connection.
            assert client.wait(1, 0) == 1

    def _point_at(self, server: ServerProcess) -> None:
        other = self._primary_symlink.with_name("next")
        other.symlink_to(server.socket)
        os.replace(other, self._primary_symlink)

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.primary)
            stack.enter_context(self.replica)
            self._point_at(self.primary)
            self.caught_up()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exc: object) -> None:
        if self.replica.running:
            self.replica.resume()
        self._stack.close()


def _connected(server: ServerProcess) -> Any:
    """Use redis-py, because fencepost's client rejects replicas."""
    client: Any = redis.Redis(unix_socket_path=str(server.socket))
    return contextlib.closing(client)


def _execute(server: ServerProcess, *args: Any) -> Any:
    with _connected(server) as client:
        return client.execute_command(*args)
