"""A fault-injecting proxy between a client and a real server.

The proxy parses RESP, so a fault affects exactly one request or reply. Tests can wait for observed
traffic instead of sleeping::

    with Proxy(server_url) as proxy:
        client = Client.from_url(proxy.url)
        proxy.fault("reply", "INCR", "cut")  # The next INCR runs, but its reply is lost.
        proxy.hold("reply")                  # Replies are delayed until release().
        proxy.wait(lambda: proxy.count("GET") == 3)
        proxy.release("reply")
"""

import asyncio
import shutil
import tempfile
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Literal, Self
from urllib.parse import quote
lazy import ssl

from fencepost._core import platforms
from fencepost.errors import Refused
from fencepost.testing.frames import parse_request, split
from fencepost.wire.address import parse_url

Direction = Literal["request", "reply"]
Action = Literal["cut", "half", "drop"]
WAIT_TIMEOUT = 30.0
"""Seconds after which ``wait`` fails the test."""


class LoopThread(ABC):
    """Base class for a test server that runs its own event loop in a thread.

    Args:
        tls: If given, clients must connect with TLS, using this server context.
        tcp: Listen on a port of 127.0.0.1 instead of a Unix socket. Windows always does.
    """

    def __init__(self, *, tls: ssl.SSLContext | None = None, tcp: bool = False) -> None:
        self._tls = tls
        self._tcp = tcp or tls is not None or platforms.IS_WINDOWS
        self._home = Path(tempfile.mkdtemp(prefix="fp-", dir=platforms.SHORT_TEMPORARY_FOLDER))
        self._changed = threading.Condition()
        self._loop = platforms.new_selector_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._tasks: set[asyncio.Task[None]] = set()
        self.port = 0
        self.connections = 0
        """The number of connections accepted so far."""
        self.open = 0
        """The number of connections currently open."""
        self.requests: list[tuple[bytes, ...]] = []
        """The command name and arguments of each request received."""

    @property
    def url(self) -> str:
        """The URL that clients connect to."""
        if self._tcp:
            return f"{'rediss' if self._tls else 'redis'}://localhost:{self.port}"
        return "unix://" + quote(str(self._home / "s"))

    def count(self, verb: str) -> int:
        """Return the number of requests received for a command, such as ``"GET"``."""
        return sum(1 for command in list(self.requests) if command[0].upper() == verb.encode())

    def wait(self, condition: Callable[[], bool]) -> None:
        """Block until ``condition()`` is true. It is checked whenever traffic arrives."""
        with self._changed:
            if not self._changed.wait_for(condition, WAIT_TIMEOUT):
                raise AssertionError(
                    f"timed out waiting; the last requests were {self.requests[-20:]}"
                )

    async def seen(self, condition: Callable[[], bool]) -> None:
        """Wait until ``condition()`` is true without blocking the caller's event loop."""
        await asyncio.to_thread(self.wait, condition)

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def __enter__(self) -> Self:
        self._thread.start()
        self._run(self._listen())
        return self

    def __exit__(self, *exc: object) -> None:
        self._run(self._stop())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        shutil.rmtree(self._home, ignore_errors=True)

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result(WAIT_TIMEOUT)

    async def _listen(self) -> None:
        if self._tcp:
            self._server = await asyncio.start_server(
                self._accept, "127.0.0.1", self.port, ssl=self._tls
            )
            self.port = self._server.sockets[0].getsockname()[1]
        else:
            self._server = await asyncio.start_unix_server(self._accept, self._home / "s")

    async def _stop(self) -> None:
        # Stop accepting and let accepted sockets become connections before closing the server.
        # Creating a transport for a closed server fails halfway and leaks its socket.
        for sock in self._server.sockets:
            asyncio.get_running_loop().remove_reader(sock.fileno())
        for _ in range(10):
            await asyncio.sleep(0)
        self._server.close()
        cancelled: set[asyncio.Task[Any]] = set()
        # Cancel only handlers that have started, so that each one closes its connection.
        while asyncio.all_tasks() - {asyncio.current_task()}:
            for task in self._tasks - cancelled:
                task.cancel()
                cancelled.add(task)
            await asyncio.sleep(0)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self.connections += 1
        self.open += 1
        self._notify()
        try:
            await self._serve(reader, writer)
        except OSError, asyncio.CancelledError:
            pass
        finally:
            writer.transport.abort()
            self._tasks.discard(task)
            self.open -= 1
            self._notify()

    @abstractmethod
    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection until it closes."""


class Proxy(LoopThread):
    """A proxy that delays, truncates or drops RESP frames. Use it as a context manager.

    Args:
        url: The upstream server, as ``unix://`` or ``redis://``.
        tls: If given, clients must connect with TLS, using this server context.
        tcp: Listen on a port of 127.0.0.1 instead of a Unix socket.

    Raises:
        Refused: The upstream URL uses TLS.
    """

    def __init__(self, url: str, *, tls: ssl.SSLContext | None = None, tcp: bool = False) -> None:
        self._upstream = parse_url(url)
        if self._upstream.tls is not None:
            raise Refused("the proxy cannot inspect TLS traffic; use a redis:// or unix:// URL")
        super().__init__(tls=tls, tcp=tcp)
        self._faults: list[tuple[Direction, bytes, Action]] = []
        self._held: dict[Direction, bytes | None] = {}
        self._wake = asyncio.Event()
        self.replies: list[tuple[bytes, ...]] = []
        """The requests that the server has replied to."""
        self.waiting = 0
        """The number of requests and replies currently delayed by ``hold``."""

    def fault(self, direction: Direction, verb: str, action: Action) -> None:
        """Inject one fault into the next matching request or reply.

        Args:
            direction: ``"request"`` or ``"reply"``.
            verb: The command name, such as ``INCR``.
            action: ``"cut"`` closes the connection instead of forwarding the frame. ``"half"``
                forwards half of the frame and then closes. ``"drop"`` discards this frame and all
                later ones but leaves the connection open.
        """
        with self._changed:
            self._faults.append((direction, verb.upper().encode(), action))

    def hold(self, direction: Direction, verb: str | None = None) -> None:
        """Delay traffic until ``release``, starting at the next ``verb`` command if given."""
        with self._changed:
            self._held[direction] = verb.upper().encode() if verb else None

    def release(self, direction: Direction) -> None:
        """Forward the traffic that ``hold`` has delayed."""
        with self._changed:
            self._held.pop(direction, None)
        self._loop.call_soon_threadsafe(self._wake.set)

    def cut(self) -> None:
        """Close all open connections."""

        async def work() -> None:
            tasks = list(self._tasks)
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks)

        self._run(work())

    def answered(self, verb: str) -> int:
        """Return the number of replies that the server has sent for a command."""
        return sum(1 for command in list(self.replies) if command[0].upper() == verb.encode())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream = self._upstream
        if upstream.path:
            up_reader, up_writer = await asyncio.open_unix_connection(upstream.path)
        else:
            up_reader, up_writer = await asyncio.open_connection(upstream.host, upstream.port)
        unanswered: deque[tuple[bytes, ...]] = deque()
        pumps = [
            asyncio.create_task(self._pump("request", reader, up_writer, unanswered)),
            asyncio.create_task(self._pump("reply", up_reader, writer, unanswered)),
        ]
        try:
            done, _ = await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
            for pump in done:
                pump.result()
        finally:
            # Abort first, because stopping the proxy can cancel the wait below.
            up_writer.transport.abort()
            for pump in pumps:
                pump.cancel()
            await asyncio.wait(pumps)
            for pump in pumps:
                if not pump.cancelled():
                    pump.exception()

    async def _pump(
        self,
        direction: Direction,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        unanswered: deque[tuple[bytes, ...]],
    ) -> None:
        rest = b""
        while chunk := await reader.read(1 << 20):
            frames, rest = split(rest + chunk)
            for frame in frames:
                if direction == "request":
                    command = parse_request(frame)
                    self.requests.append(command)
                    unanswered.append(command)
                elif frame.startswith(b">"):
                    command = (b"PUSH",)
                else:
                    command = unanswered.popleft()
                    self.replies.append(command)
                self._notify()
                while self._is_held(direction, command[0]):
                    self._wake.clear()
                    self.waiting += 1
                    self._notify()
                    try:
                        await self._wake.wait()
                    finally:
                        self.waiting -= 1
                        self._notify()
                action = self._take_fault(direction, command[0])
                if action == "cut":
                    return
                if action == "drop":
                    while await reader.read(1 << 20):
                        pass
                    return
                if action == "half":
                    writer.write(frame[: len(frame) // 2])
                    await writer.drain()
                    return
                writer.write(frame)
            await writer.drain()

    def _is_held(self, direction: Direction, verb: bytes) -> bool:
        with self._changed:
            return direction in self._held and self._held[direction] in (None, verb.upper())

    def _take_fault(self, direction: Direction, verb: bytes) -> Action | None:
        with self._changed:
            for fault in self._faults:
                if fault[:2] == (direction, verb.upper()):
                    self._faults.remove(fault)
                    return fault[2]
        return None
