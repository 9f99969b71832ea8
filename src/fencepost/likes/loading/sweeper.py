"""Runs sweeps: in the background, or at once for ``preload()``.

The leading flusher polls for sweeps, and starts a thread or task while one is due. Other processes poll
when they start, when they have misses and about once a minute, because the leader may have died or may
have other options.

The leader polls every 5 s, and sends no SQL for that. A background sweep rests for about three quarters
of the time. The next is due after two thirds of ``max_age``, or as soon as an epoch changes.
"""

import contextlib
import logging
import math
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from fencepost._context import ClientContext
from fencepost._core.background import BackgroundTask, BackgroundThread, FailureLog
from fencepost._core.outage import with_fallback
from fencepost._core.port import Port
from fencepost._core.script import Call, OtherServer
from fencepost._core.sql_limits import Limit
from fencepost.errors import ClientClosed, FencepostError
from fencepost.journal.flushing.background import Flushers
from fencepost.journal.flushing.flusher import Periodic
from fencepost.journal.protocol import retries_exhausted
from fencepost.likes.loading.budget import MemoryBudget, read_memory, risk_of_defaults
from fencepost.likes.loading.progress import Progress, Turn, TurnLost, ask_for_room, read_progress
from fencepost.likes.loading.walk import PERIOD, EpochEnded, Walk
from fencepost.likes.protocol.shard import Shards

log = logging.getLogger("fencepost.likes")
POLL_INTERVAL = 5.0
START_DELAY = 0.5  # A short script ends before it has begun to sweep.
REST = 3.0  # A background sweep rests for this multiple of the time that it has worked.
_MAX_REST: Final = 0.5  # It keeps the lease alive, and lets a thread stop soon.
_HURRY_AFTER: Final = 0.1  # Of the lifetime.
_POLLS_PER_LIFETIME: Final = 20
_default_budgets: Final = weakref.WeakKeyDictionary[object, set[str]]()
"""The names of each client's like caches that have ``keep_warm`` without ``memory``."""


class Sweeper:
    """One process's part in the sweeps of a like cache. Between sweeps, it asks only Redis."""

    def __init__(
        self,
        client: ClientContext,
        shards: Shards,
        budget: MemoryBudget,
        io: Port,
        background: Callable[..., BackgroundThread | BackgroundTask],
    ) -> None:
        self._shards = shards
        self._keys = shards.home.keys
        self._options = shards.options
        self._budget = budget
        self._io = io
        self._is_enabled = self._options.keep_warm and self._options.memory_budget > 0
        self._interval = min(POLL_INTERVAL, self._options.lifetime / _POLLS_PER_LIFETIME)
        self._next_poll = math.inf
        self._polls = 0
        self._working_since = 0.0
        name = shards.name
        self._is_checked = not budget.is_default
        # Django wraps its client again for each like cache, but the wrappers share its services.
        self._default_budgets = _default_budgets.setdefault(client._services, set())
        if budget.is_default and self._options.keep_warm:
            self._default_budgets.add(name)
        failures = FailureLog(f"likes {name!r}: sweep", log)
        self._background = background(f"fencepost-sweep-{name}", self.step, failures)

    def polls(self) -> list[Periodic]:
        """Return the flushers' task, if the options ask for sweeps."""
        task = Periodic(
            "sweep", self._interval, self._poll, delay=START_DELAY, worker=self._background
        )
        return [task] if self._is_enabled else []

    async def poll_after_miss(self, flushers: Flushers) -> None:
        """Poll in a process that has a flusher, unless it has just done so."""
        if self._io.now() >= self._next_poll and flushers.any_running():
            with contextlib.suppress(FencepostError):
                await self._poll()

    def start(self) -> None:
        """Do whatever is due in the background, if the options ask for sweeps."""
        if self._is_enabled:
            with contextlib.suppress(RuntimeError):  # No thread can be started.
                self._background.start()

    async def _poll(self) -> None:
        self._next_poll = self._io.now() + self._interval
        if self._background.running:
            return
        with with_fallback():  # A cluster node that is down must not delay the flusher.
            wanted = await self._find_work()
        if wanted is not None:
            self.start()

    async def _find_work(self) -> int | None:
        """Return the bytes that loads have asked for, or None if there is nothing to do."""
        if not self._is_checked:
            await self._warn_of_default()
        progress, wanted = await read_progress(self._io, self._keys)
        if wanted or await self._is_due(progress):
            return wanted
        self._polls += 1
        return None

    async def check(self) -> None:
        """Warn if ``keep_warm`` needs ``memory`` on this server."""
        if self._options.keep_warm and self._budget.is_default:
            await self._warn_of_default()

    async def _warn_of_default(self) -> None:
        server = await read_memory(self._io, self._shards.home)
        self._is_checked = True
        if risk := risk_of_defaults(server.limit, len(self._default_budgets)):
            self._shards.warn("%s; pass memory= to each like cache", risk)

    async def sweep_now(self, report: Callable[[int, int], None] | None) -> int:
        """Run a whole sweep without rests. Return the number of items whose likers are cached."""
        if not self._options.memory_budget:
            return 0
        if not self._is_checked:
            await self._warn_of_default()

        async def notify(progress: Progress) -> None:
            if report is not None:
                report(progress.visited, max(progress.total, progress.visited))

        async with self._turn(notify, force=True) as walk:
            await walk.epochs(verify=True)
            await walk.restart()
            await self._finish(walk)
            return walk.cached

    async def step(self) -> None:
        """Do whatever is due. After an error, the thread or task calls this again."""
        background = self._background
        with contextlib.suppress(TurnLost, ClientClosed):
            if (wanted := await self._find_work()) is not None:
                with Limit(lambda: background.stopping, background.failure_log.failed).detached():
                    await self._work(wanted)
            background.failure_log.succeeded()

    async def _work(self, wanted: int) -> None:
        self._working_since = self._io.now()
        async with self._turn(self._rest) as walk:
            progress = walk.progress
            if await self._is_due(progress):
                epochs = await walk.epochs(verify=True)
                is_outdated = progress.finished and await self._is_outdated(progress)
                if is_outdated or epochs != progress.epochs:
                    await walk.restart()
                await self._finish(walk)
            if wanted:
                await ask_for_room(self._io, self._keys, 0)
                await walk.make_room(wanted)

    async def _finish(self, walk: Walk) -> None:
        """Go on to the end. A new epoch has emptied its shard, so the sweep then starts again."""
        for _ in range(self._options.rounds):
            with contextlib.suppress(EpochEnded):
                while not walk.progress.finished:
                    await walk.next_page()
                    if await walk.epochs(verify=False) != walk.progress.epochs:
                        raise EpochEnded
                return
            await walk.epochs(verify=True)
            await walk.restart()
        raise retries_exhausted(self._shards.home, "a sweep")

    @contextlib.asynccontextmanager
    async def _turn(
        self, after_work: Callable[[Progress], Awaitable[None]], *, force: bool = False
    ) -> AsyncIterator[Walk]:
        turn = Turn(self._io, self._keys, self._options.lifetime, force=force)
        progress = await turn.take()

        async def pause() -> None:
            await turn.save(progress)
            await after_work(progress)

        try:
            yield Walk(self._io, self._shards, self._budget, progress, pause)
        finally:
            with contextlib.suppress(FencepostError, TurnLost), with_fallback():
                await turn.release()

    async def _rest(self, progress: Progress) -> None:
        if not self._background.stopping:
            worked = self._io.now() - self._working_since
            await self._io.sleep(min(_MAX_REST, self._rest_factor(progress) * worked))
            self._working_since = self._io.now()
        if self._background.stopping:
            raise TurnLost

    def _rest_factor(self, progress: Progress) -> float:
        """Rest less if the sweep takes so long that items could expire ahead of it."""
        lifetime = self._options.lifetime
        elapsed = PERIOD * lifetime - (progress.due_at - self._io.server_ms()) / 1000
        is_late = not progress.finished and elapsed > _HURRY_AFTER * lifetime
        return REST / 10 if is_late else REST

    async def _is_due(self, progress: Progress) -> bool:
        if not progress.finished or await self._is_outdated(progress):
            return True
        return await self._has_new_epoch(progress)

    async def _is_outdated(self, progress: Progress) -> bool:
        """Return whether the items will expire soon, or there is now room for more of them."""
        now = self._io.server_ms()
        if now >= progress.due_at or (self._options.memory or 0) > progress.limit:
            return True
        if not progress.waits_for or now < progress.retry_at:
            return False
        learned = progress.learned_limit
        if learned and not await self._budget.servers_have_emptied(self._io, learned):
            return False  # Each further attempt would evict more keys.
        return await self._budget.servers_have_room(self._io, progress.waits_for)

    async def _has_new_epoch(self, progress: Progress) -> bool:
        """Check one shard of each server, and another one the next time."""
        if len(progress.epochs) != len(self._shards):
            return True
        by_server: dict[str, list[tuple[str, str]]] = {}
        for shard, (epoch, server) in zip(self._shards, progress.epochs, strict=True):
            by_server.setdefault(server, []).append((shard.keys.epoch_record, epoch))
        for server, records in by_server.items():
            key, epoch = records[self._polls % len(records)]
            call = Call(
                "hget", ("HGET", key, "e"), lambda reply: reply, (key,), resend=True, only=server
            )
            try:
                if await self._io.run(call) != epoch.encode():
                    return True
            except OtherServer:
                return True
        return False
