"""The flusher: brings what is due to the source, as long as it runs. Any number may run at once.

It owns nothing: a flusher that dies costs the others one claim time, a paused one that comes back
is refused by the fence, and what it had claimed is still in the journal.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from fencepost._core import commands
from fencepost._core.backoff import Backoff
from fencepost._core.port import Port
from fencepost.errors import FencepostError
from fencepost.journal.backpressure import Backpressure, Level, read_level
from fencepost.journal.protocol import TROUBLE, Flush, Shard, dirty_items, read_due

R = TypeVar("R")
_TROUBLE: Final = Backoff(0.1, 5.0)
_TELL: Final = 5.0  # seconds between two words on a recovery
_POLL: Final = 0.25  # seconds after which a change is seen that comes while nothing is due


@dataclass(slots=True)
class FlushStats(Generic[R]):
    """What the flushers of this process did since it began; ``done`` is the sum of their reports."""

    done: R
    passes: int = 0
    failures: int = 0
    last_failure: str = ""


async def flush_forever(
    io: Port,
    shards: Sequence[Shard],
    flush: Flush,
    stats: FlushStats[R],
    pressure: Backpressure,
    stopped: Callable[[], bool],
) -> None:
    """Flush what is due in all shards until ``stopped()``; trouble is logged and waited out."""
    trouble, told, log = 0, 0.0, log_of(shards[0])
    while not stopped():
        wait, failed = _POLL, False
        try:
            if io.now() >= pressure.next_look:
                await read_level(io, shards, pressure)
            dues = await io.all([read_due(one) for one in shards])
        except FencepostError as error:
            dues, failed = [], True
            note(log, stats, error)
        for number, due in enumerate(dues):
            if 0 <= due.wait_ms < wait * 1000:
                wait = due.wait_ms / 1000
            if stopped():
                continue
            options = shards[number].options
            try:
                items = due.items
                # Nothing is due, and yet it is late.
                if not items and pressure.level >= Level.EAGER:
                    items = tuple(await dirty_items(io, shards[number], options.batch_items))
                if not items:
                    continue
                report = await flush(number, items)
            except Exception as error:  # whatever one shard's rows do, the other shards go on
                failed = True
                note(log, stats, error)
                continue
            if len(items) == options.batch_items or report.entries >= options.batch_changes:
                wait = 0.0  # there is more
        stats.passes += 1
        if (trouble and not failed) or told:
            told = _progress(log, pressure, shards[0], told, io.now())
        trouble = trouble + 1 if failed else 0
        await io.sleep(_TROUBLE.delay(trouble, io.chance()) if failed else max(wait, 0.002))


async def drain_all(
    io: Port,
    shards: Sequence[Shard],
    flush: Flush,
    stats: FlushStats[R],
    within: float,
    passing: tuple[type[Exception], ...] = TROUBLE,
) -> int:
    """Flush everything now, due or not; how many items are left after ``within`` seconds.

    The shards share the time, in turns: one that is always busy keeps none of it from the others. An error
    that is ``passing`` is logged, and its flush tried again until then.
    """
    until = io.now() + within
    while True:
        left = 0
        for others, shard in zip(reversed(range(len(shards))), shards, strict=True):
            now = io.now()
            end = now + (until - now) / (others + 1)
            left += await drain(io, shard, flush, stats, end, passing)
        if not left or io.now() >= until:
            return left


async def drain(
    io: Port,
    shard: Shard,
    flush: Flush,
    stats: FlushStats[R],
    until: float,
    passing: tuple[type[Exception], ...] = TROUBLE,
) -> int:
    """Flush a shard until its journal is empty or ``io.now()`` passes ``until``; how many items are left."""
    while items := await dirty_items(io, shard, shard.options.batch_items):
        if io.now() >= until:
            left: int = await io.run(commands.read("ZCARD", shard.keys.due))
            return left
        try:
            report = await flush(shard.place.shard, items)
            if not report.entries or report.stuck < report.entries:
                continue
        except passing as error:
            note(log_of(shard), stats, error)
        # Nothing has left the journal: at once, it would be the same.
        await io.sleep(0.05 + io.chance() * 0.05)
    return 0


async def log_unflushed(shard: Shard, left: Awaitable[int]) -> None:
    """Say what the end of a flusher leaves; it raises nothing, which would hide what its block raised."""
    try:
        items = await left
    except Exception as error:
        log_of(shard).warning(
            "%s %r: how much is still in the journal is not known: %s",
            shard.what,
            shard.name,
            error,
            exc_info=not isinstance(error, FencepostError),
        )
        return
    if items:
        log_of(shard).warning(
            "%s %r: %d items are still in the journal; they are safe there and the next flusher takes them",
            shard.what,
            shard.name,
            items,
        )


def log_of(shard: Shard) -> logging.Logger:
    """Where the flushers of a journal tell of trouble."""
    return logging.getLogger(f"fencepost.{shard.what}")


def _progress(
    log: logging.Logger, pressure: Backpressure, shard: Shard, told: float, now: float
) -> float:
    """Tell how a recovery goes, every few seconds until nothing waits; when it was told last, or 0."""
    if not pressure.dirty:
        log.info("%s %r: the flush goes on, and nothing waits any more", shard.what, shard.name)
        return 0.0
    if now - told < _TELL:
        return told
    log.info(
        "%s %r: the flush goes on; %d items wait, the oldest for %.0f s",
        shard.what,
        shard.name,
        pressure.dirty,
        pressure.oldest,
    )
    return now


def note(log: logging.Logger, stats: FlushStats[R], error: Exception) -> None:
    """Count a failure, and say it once."""
    stats.failures += 1
    words = f"{type(error).__name__}: {error}"
    if words != stats.last_failure:  # once a kind: an outage of hours is not a million lines
        log.warning(
            "a flush failed and will be tried again: %s",
            words,
            exc_info=not isinstance(error, FencepostError),
        )
    stats.last_failure = words
