"""A primary, a replica and three sentinels, which fail over when the primary is killed."""

from __future__ import annotations

import contextlib
from secrets import token_hex
from typing import Self

import redis

from support.servers.replicas import Pair
from support.servers.valkey import ServerProcess, free_port

SERVICE = "main"
_DOWN_MS = 300


class SentinelDeployment:
    """A Sentinel deployment that is ready once it is entered as a context manager."""

    def __init__(self, binary: str = "valkey") -> None:
        self._binary = binary
        self.pair = Pair(binary)
        self.sentinels: list[ServerProcess] = []

    @property
    def primary(self) -> ServerProcess:
        """The initial primary."""
        return self.pair.primary

    @property
    def url(self) -> str:
        hosts = ",".join(f"127.0.0.1:{sentinel.port}" for sentinel in self.sentinels)
        return f"redis+sentinel://{hosts}/{SERVICE}"

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.pair)
            common = (
                f"sentinel monitor {SERVICE} 127.0.0.1 {self.primary.port} 2\n"
                f"sentinel down-after-milliseconds {SERVICE} {_DOWN_MS}\n"
                f"sentinel failover-timeout {SERVICE} 3000\n"
                f"sentinel known-replica {SERVICE} 127.0.0.1 {self.pair.replica.port}\n"
            )
            # Configure the peers explicitly, because discovery takes seconds.
            ports = {token_hex(20): free_port() for _ in range(3)}
            for own_id, port in ports.items():
                others = "".join(
                    f"sentinel known-sentinel {SERVICE} 127.0.0.1 {other} {name}\n"
                    for name, other in ports.items()
                    if name != own_id
                )
                config = f"sentinel myid {own_id}\n{common}{others}"
                sentinel = ServerProcess(self._binary, "--sentinel", port=port, config=config)
                self.sentinels.append(stack.enter_context(sentinel))
            for sentinel in self.sentinels:
                _wait_for_peers(sentinel)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()


def _wait_for_peers(sentinel: ServerProcess) -> None:
    with redis.Redis(port=sentinel.port or 0) as client:
        while True:
            state = client.sentinel_masters()[SERVICE]
            if state["num-other-sentinels"] == 2 and state["num-slaves"] == 1:
                return
