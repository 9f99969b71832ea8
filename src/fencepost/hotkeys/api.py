"""The public hot key APIs."""

from collections.abc import Callable
from typing import Any, Final

from fencepost._context import ClientContext
from fencepost._core import forks, validate
from fencepost._core.background import BackgroundTask, BackgroundThread, FailureLog
from fencepost._core.port import run_sync
from fencepost._core.services import Service, Stage, closed_error
from fencepost._core.validate import Duration
from fencepost.errors import FencepostError, Refused
from fencepost.hotkeys.meter import Meter
from fencepost.hotkeys.options import HotKeysOptions
from fencepost.hotkeys.protocol import HotKey, Merged, changed, tick, tracker_context
from fencepost.hotkeys.server import ServerKey, server_top
from fencepost.observe import KeyCooled, KeyHot

MAX_HOT_KEYS: Final = 128
"""A merge returns at most this many keys, so no more can be hot in a process at once."""


class HotKeysBase:
    """Samples the caches and like caches of one client, and notifies them of their hot keys."""

    def __init__(self, client: ClientContext) -> None:
        self._client = client
        self._io = client.port
        self._context = tracker_context(client.namespace)
        self._process_id = ""
        self._failure_log = FailureLog("hot key merge")
        self._meter: Meter | None = None
        self._hot: dict[str, HotKey] = {}
        self._origins: dict[str, tuple[str, str]] = {}  # Reported name -> cache label and key.
        self._reactions: dict[str, str] = {}
        self._counts = {"merges": 0, "failures": 0, "processes": 0}

    def hot(self) -> list[HotKey]:
        """Return the keys that were hot at the last merge, or none if stopped. Does no I/O."""
        return list(self._hot.values())

    def reactions(self) -> dict[str, str]:
        """Return how this process treats each hot key that it has requested. Does no I/O.

        The values are ``"held"`` (in the near cache), ``"copied"`` (read from copies on other
        slots), ``"replica"`` (read from replicas) and ``"merged"`` (likes are batched).
        """
        return dict(self._reactions)

    def stats(self) -> dict[str, Any]:
        """Return this process's statistics. Does no I/O.

        ``merges`` and ``failures`` count merges. ``processes`` and ``hot`` are the numbers of
        reporting processes and hot keys at the last merge. ``counting`` is true while started.
        """
        return {**self._counts, "counting": self._meter is not None, "hot": len(self._hot)}

    def _start_sampling(self, options: HotKeysOptions | None) -> float:
        """Return the seconds until the first merge."""
        forks.notice()
        if self._meter is not None:
            raise Refused("hot key detection is already running; call stop() first")
        if self._client.closed:
            raise closed_error()
        options = options or HotKeysOptions()
        self._process_id = self._io.token()
        self._meter = Meter(options, self._io.now())
        self._client._samplers.open(self._meter.sampler)
        return options.interval

    def _stop_sampling(self) -> None:
        self._meter = None
        self._client._samplers.close()
        self._apply(Merged(0.0, 0, ()))

    async def _tick(self) -> float | None:
        """Merge once. Return the seconds until the next merge, or None if sampling has stopped."""
        meter = self._meter
        if meter is None:
            return None
        try:
            _, merged = await tick(self._io, self._context, self._process_id, meter, MAX_HOT_KEYS)
        except FencepostError as error:
            # An early retry would report a short interval, so keep the schedule.
            self._counts["failures"] += 1
            self._failure_log.failed(error)
        else:
            self._failure_log.succeeded()
            if meter is self._meter:  # stop() may have run during the request.
                self._counts["merges"] += 1
                self._counts["processes"] = merged.processes
                self._apply(merged)
        return meter.options.interval

    def _apply(self, merged: Merged) -> None:
        self._hot, heated, cooled = changed(self._hot, merged)
        self._notify_caches()
        listener = self._client._hook.listener
        if listener is None:
            return
        for key in heated:
            listener(KeyHot(key.name, key.reads, key.writes, key.error, key.since or merged.at))
        for key in cooled:
            listener(KeyCooled(key.name, max(merged.at - (key.since or merged.at), 0.0)))

    def _notify_caches(self) -> None:
        """Pass each cache the hot keys that this process has requested from it."""
        meter, origins = self._meter, {}
        for name in self._hot:
            if origin := self._origins.get(name) or (meter.origin(name) if meter else None):
                origins[name] = origin
        if origins or self._origins:
            rates: dict[str, dict[str, tuple[int, int]]] = {}
            for name, (label, key) in origins.items():
                rates.setdefault(label, {})[key] = (self._hot[name].reads, self._hot[name].writes)
            actions = self._client._samplers.set_hot_keys(rates)
            self._reactions = {
                name: actions[origin] for name, origin in origins.items() if origin in actions
            }
        self._origins = origins

    async def _top(self, n: int) -> list[HotKey]:
        merged = await self._context.read(self._io, validate.integer("n", n, 1, 1000))
        return list(merged.keys)


class _Reporting(Service):
    """Stops the sampling and the reports as the client closes."""

    stage = Stage.APPLICATION

    def __init__(self, stop: Callable[[], Any]) -> None:
        self._stop = stop

    def close(self) -> None:
        self._stop()

    async def aclose(self) -> None:
        await self._stop()


class AsyncHotKeys(HotKeysBase):
    """Hot key detection for caches and likes, at ``AsyncClient.hotkeys``. It is off by default."""

    def __init__(self, client: ClientContext) -> None:
        super().__init__(client)
        self._task = BackgroundTask("fencepost-hotkeys", self._tick)
        self._service = client._services.attach(_Reporting(self.stop))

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
        return await server_top(self._client, n, seconds, look_at)


class HotKeys(HotKeysBase):
    """Hot key detection for caches and likes, at ``Client.hotkeys``. It is off by default."""

    def __init__(self, client: ClientContext) -> None:
        super().__init__(client)
        self._thread = BackgroundThread("fencepost-hotkeys", lambda: run_sync(self._tick()))
        self._service = client._services.attach(_Reporting(self.stop))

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
        return run_sync(server_top(self._client, n, seconds, look_at))
