"""A primary, a replica, and three sentinels that make the replica the primary when the other is gone.

with Watched() as watched:
    client = Client.from_url(watched.url)
    watched.primary.kill()      # the sentinels do the rest
"""

from __future__ import annotations

import contextlib
from secrets import token_hex
from typing import Self

import redis

from support.servers.replicas import Pair
from support.servers.valkey import ServerProcess, free_port

SERVICE = "main"
_DOWN_MS = 300


class Watched:
    """All five run, and each sentinel knows of the others and of the replica.

    Args:
        binary: See ``ServerProcess``.
    """

    def __init__(self, binary: str = "valkey") -> None:
        self._binary = binary
        self.pair = Pair(binary)
        self.sentinels: list[ServerProcess] = []

    @property
    def primary(self) -> ServerProcess:
        """What was the primary at the beginning."""
        return self.pair.primary

    @property
    def url(self) -> str:
        hosts = ",".join(f"127.0.0.1:{one.port}" for one in self.sentinels)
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
            # Told of each other: to find out by themselves takes them seconds.
            ports = {token_hex(20): free_port() for _ in range(3)}
            for me, port in ports.items():
                others = "".join(
                    f"sentinel known-sentinel {SERVICE} 127.0.0.1 {other} {name}\n"
                    for name, other in ports.items()
                    if name != me
                )
                config = f"sentinel myid {me}\n{common}{others}"
                sentinel = ServerProcess(self._binary, "--sentinel", port=port, config=config)
                self.sentinels.append(stack.enter_context(sentinel))
            for sentinel in self.sentinels:
                _wait_informed(sentinel)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()


def _wait_informed(sentinel: ServerProcess) -> None:
    with redis.Redis(port=sentinel.port or 0) as client:
        while True:
            state = client.sentinel_masters()[SERVICE]
            if state["num-other-sentinels"] == 2 and state["num-slaves"] == 1:
                return
