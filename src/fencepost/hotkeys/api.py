"""The public hot key APIs."""

from __future__ import annotations

from fencepost._context import ClientContext
from fencepost._core.background import BackgroundTask, BackgroundThread
from fencepost._core.port import run_sync
from fencepost._core.validate import Duration
from fencepost.hotkeys.base import HotKeysBase
from fencepost.hotkeys.options import HotKeysOptions
from fencepost.hotkeys.scripts import HotKey
from fencepost.hotkeys.server import ServerKey


class AsyncHotKeys(HotKeysBase):
    """Hot key detection for caches and likes, at ``AsyncClient.hotkeys``. It is off by default."""

    def __init__(self, client: ClientContext) -> None:
        super().__init__(client)
        self._task = BackgroundTask("fencepost-hotkeys", self._tick)

    async def start(self, options: HotKeysOptions | None = None) -> None:
        """Sample this client's calls and report them in the background until ``stop()`` or close.

        Args:
            options: Sampling rate and thresholds. Use the same values in every process.

        Raises:
            Refused: Detection is already running.
            ClientClosed: The client is closed.
        """
        if not self._task.running:
            self._stop_sampling()  # An earlier event loop may have ended without stop().
        self._task.start(self._start_sampling(options))

    async def stop(self) -> None:
        """Stop sampling. Other processes discard this one's report after three intervals."""
        self._stop_sampling()
        await self._task.stop()

    async def top(self, n: int = 20) -> list[HotKey]:
        """Return the busiest keys over all reporting processes, in descending order.

        Args:
            n: Maximum number of keys, up to 1,000.

        Raises:
            Unavailable: The server could not be reached.
        """
        return await self._top(n)

    async def server_top(
        self, n: int = 20, *, seconds: Duration = 1.0, look_at: int = 10_000
    ) -> list[ServerKey]:
        """Return the namespace's hottest keys by the server's own statistics.

        This needs no ``start()`` and covers all clients, but it misses near cache hits. It uses
        ``HOTKEYS`` on Redis 8.6 and newer, and otherwise the LFU counters.

        Args:
            n: Maximum number of keys. ``HOTKEYS`` reports at most 64 per server.
            seconds: Duration of the ``HOTKEYS`` measurement.
            look_at: Maximum number of LFU counters to read, at one command each.

        Raises:
            Refused: The server offers neither ``HOTKEYS`` nor LFU counters.
        """
        return await self._server_top(n, seconds, look_at)


class HotKeys(HotKeysBase):
    """Hot key detection for caches and likes, at ``Client.hotkeys``. It is off by default."""

    def __init__(self, client: ClientContext) -> None:
        super().__init__(client)
        self._thread = BackgroundThread("fencepost-hotkeys", lambda: run_sync(self._tick()))

    def start(self, options: HotKeysOptions | None = None) -> None:
        """Sample this client's calls and report them in the background until ``stop()`` or close.

        Args:
            options: Sampling rate and thresholds. Use the same values in every process.

        Raises:
            Refused: Detection is already running.
            ClientClosed: The client is closed.
        """
        interval = self._start_sampling(options)
        try:
            self._thread.start(interval)
        except RuntimeError:  # The system is out of threads. Allow another start().
            self._stop_sampling()
            raise

    def stop(self) -> None:
        """Stop sampling. Other processes discard this one's report after three intervals."""
        self._thread.stop()  # A merge in progress ends within the client's call timeout.
        self._stop_sampling()

    def top(self, n: int = 20) -> list[HotKey]:
        """Return the busiest keys over all reporting processes, in descending order.

        Args:
            n: Maximum number of keys, up to 1,000.

        Raises:
            Unavailable: The server could not be reached.
        """
        return run_sync(self._top(n))

    def server_top(
        self, n: int = 20, *, seconds: Duration = 1.0, look_at: int = 10_000
    ) -> list[ServerKey]:
        """Return the namespace's hottest keys by the server's own statistics.

        This needs no ``start()`` and covers all clients, but it misses near cache hits. It uses
        ``HOTKEYS`` on Redis 8.6 and newer, and otherwise the LFU counters.

        Args:
            n: Maximum number of keys. ``HOTKEYS`` reports at most 64 per server.
            seconds: Duration of the ``HOTKEYS`` measurement.
            look_at: Maximum number of LFU counters to read, at one command each.

        Raises:
            Refused: The server offers neither ``HOTKEYS`` nor LFU counters.
        """
        return run_sync(self._server_top(n, seconds, look_at))
