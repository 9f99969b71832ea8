"""Runs sweeps: in the background beside a flusher, or at once for ``preload()``."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final

from fencepost._core.background import FailureLog
from fencepost._core.limits import Limit
from fencepost._core.script import Call, OtherServer
from fencepost.errors import ClientClosed, FencepostError
from fencepost.journal.protocol import retries_exhausted
from fencepost.likes.budget import MemoryBudget
from fencepost.likes.engine.waits import Waits
from fencepost.likes.protocol.shard import Shard
from fencepost.likes.sweep.record import Progress, Turn, TurnLost, ask_for_room, read_progress
from fencepost.likes.sweep.walk import PERIOD, EpochEnded, Walk
from fencepost.wire.retry import with_fallback

POLL_INTERVAL = 5.0
START_DELAY = 0.5  # A short script ends before it has begun to sweep.
REST = 3.0  # A background sweep rests for this multiple of the time that it has worked.
_MAX_REST: Final = 0.5  # It keeps the lease alive, and lets a thread stop soon.
_HURRY_AFTER: Final = 0.1  # Of the lifetime.
_POLLS_PER_LIFETIME: Final = 20


class Sweeper:
    """One process's part in the sweeps of a like cache. Between sweeps, it asks only Redis."""

    def __init__(self, shards: Sequence[Shard], budget: MemoryBudget, waits: Waits) -> None:
        self._shards = shards
        self._keys = shards[0].keys
        self._options = shards[0].options
        self._budget = budget
        self._waits = waits
        self._io = waits.request_io
        self._polls = 0
        self._working_since = 0.0
        name = shards[0].name
        failures = FailureLog(f"likes {name!r}: sweep", logging.getLogger("fencepost.likes"))
        self._background = waits.background(f"fencepost-sweep-{name}", self.step, failures)

    def start(self) -> None:
        """Take part in background sweeps, if the options ask for them."""
        if self._options.keep_warm and self._options.memory_budget:
            with contextlib.suppress(RuntimeError):  # No thread can be started.
                self._background.start(START_DELAY)

    async def stop(self) -> None:
        """Leave the sweep to the other processes."""
        await self._waits.stop(self._background)

    async def sweep_now(self, report: Callable[[int, int], None] | None) -> int:
        """Run a whole sweep without rests. Return the number of items whose likers are cached."""
        if not self._options.memory_budget:
            return 0

        async def notify(progress: Progress) -> None:
            if report is not None:
                report(progress.visited, max(progress.total, progress.visited))

        async with self._turn(notify, force=True) as walk:
            await walk.epochs(verify=True)
            await walk.restart()
            await self._finish(walk)
            return walk.cached

    async def step(self) -> float | None:
        """Do whatever is due. Return the seconds until the next poll."""
        self._polls += 1
        try:
            progress, wanted = await read_progress(self._io, self._keys)
            if wanted or await self._is_due(progress):
                with Limit(lambda: self._background.stopping, self._background.failure_log.failed):
                    await self._work(wanted)
        except TurnLost:
            pass
        except ClientClosed:
            return None
        return min(POLL_INTERVAL, self._options.lifetime / _POLLS_PER_LIFETIME)

    async def _work(self, wanted: int) -> None:
        self._working_since = self._io.now()
        async with self._turn(self._rest) as walk:
            progress = walk.progress
            if await self._is_due(progress):
                epochs = await walk.epochs(verify=True)
                if epochs != progress.epochs or (progress.finished and self._is_outdated(progress)):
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
        raise retries_exhausted(self._shards[0], "a sweep")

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
        if not progress.finished or self._is_outdated(progress):
            return True
        return await self._has_new_epoch(progress)

    def _is_outdated(self, progress: Progress) -> bool:
        """Return whether the items will expire soon, or this process allows more of them."""
        has_more_memory = (self._options.memory or 0) > progress.limit
        return self._io.server_ms() >= progress.due_at or has_more_memory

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
