"""A TCP proxy that adds latency to a local server, without needing root for ``tc``."""

from __future__ import annotations

import multiprocessing
import select
import socket
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import redis


@contextmanager
def delayed(port: int, seconds: float) -> Iterator[int]:
    """Yield a port that forwards to ``port`` and adds ``seconds`` to each round trip."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        context = multiprocessing.get_context("spawn")
        process = context.Process(target=_forward, args=(listener, port, seconds), daemon=True)
        process.start()
        try:
            with redis.Redis(*listener.getsockname(), socket_timeout=60) as client:
                client.ping()  # Wait until the proxy has started.
            yield listener.getsockname()[1]
        finally:
            process.kill()
            process.join()


def _forward(listener: socket.socket, port: int, seconds: float) -> None:
    # This uses select() because event loops round their timers to whole milliseconds.
    other_end: dict[socket.socket, socket.socket] = {}
    in_transit: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        timeout = max(in_transit[0][0] - time.monotonic(), 0) if in_transit else None
        for source in select.select([listener, *other_end], [], [], timeout)[0]:
            if source is listener:
                client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                other_end |= {client: server, server: client}
                for end in (client, server):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                continue
            data = b""
            with suppress(ConnectionError):
                data = source.recv(65536)
            if data:
                in_transit.append((time.monotonic() + seconds / 2, other_end[source], data))
            else:
                del other_end[source]
        while in_transit and in_transit[0][0] <= time.monotonic():
            _, target, data = in_transit.popleft()
            with suppress(ConnectionError):
                target.sendall(data)
