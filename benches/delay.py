"""A TCP proxy that adds latency to a local server, without needing root for ``tc``."""

import multiprocessing
import select
import socket
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing.synchronize import Event
from pathlib import Path


@contextmanager
def delayed(address: int | Path, seconds: float) -> Iterator[int]:
    """Yield a port that forwards to a port or a Unix socket, and adds ``seconds`` per round trip."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        context = multiprocessing.get_context("spawn")
        started = context.Event()
        arguments = (listener, address, seconds, started)
        process = context.Process(target=_forward, args=arguments, daemon=True)
        process.start()
        try:
            if not started.wait(60):
                raise RuntimeError("the proxy has not started")
            yield listener.getsockname()[1]
        finally:
            process.kill()
            process.join()


def _connect(address: int | Path) -> socket.socket:
    if isinstance(address, Path):
        server = socket.socket(socket.AF_UNIX)
        server.connect(str(address))
    else:
        server = socket.create_connection(("127.0.0.1", address))
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return server


def _forward(listener: socket.socket, address: int | Path, seconds: float, started: Event) -> None:
    started.set()
    # This uses select() because event loops round their timers to whole milliseconds.
    other_end: dict[socket.socket, socket.socket] = {}
    in_transit: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        timeout = max(in_transit[0][0] - time.monotonic(), 0) if in_transit else None
        for source in select.select([listener, *other_end], [], [], timeout)[0]:
            if source is listener:
                client, server = listener.accept()[0], _connect(address)
                other_end |= {client: server, server: client}
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                continue
            data = b""
            with suppress(ConnectionError):
                data = source.recv(65536)
            if data:
                in_transit.append((time.monotonic() + seconds / 2, other_end[source], data))
            else:
                # The server must drop the subscriptions of a client that has exited.
                with suppress(OSError):
                    other_end.pop(source).shutdown(socket.SHUT_WR)
        while in_transit and in_transit[0][0] <= time.monotonic():
            _, target, data = in_transit.popleft()
            with suppress(ConnectionError):
                target.sendall(data)
