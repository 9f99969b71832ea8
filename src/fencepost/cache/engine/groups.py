"""The invalidations that wait for the end of a transaction, and are then sent together.

Until that end, other callers can load the old rows and cache them again. A revision waits for the
commit, because the server could not take it back.
"""

# ruff: noqa: SLF001 - The steps are private because users' caches inherit them.

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from fencepost._core.aio import AsyncPort, running_loop
from fencepost._core.port import Port, run_sync
from fencepost._transactions import Step, Transaction, run_on
from fencepost.cache.engine.targets import CLEAR_ALL, Target, Targets
from fencepost.wire.owed import MAX_OWED

_Cache: TypeAlias = Any
"""A ``Writes``, whose module imports this one."""


@dataclass(slots=True)
class Invalidation:
    """One cache's part of a group.

    Attributes:
        soft: The keys among the entries that only become stale.
        block: The name of its block on the server, once it has one.
    """

    cache: _Cache
    io: Port
    entries: dict[Target, int | None] = field(default_factory=dict)
    soft: set[Target] = field(default_factory=set)
    block: str = ""


_Stage: TypeAlias = Callable[[Invalidation], Coroutine[Any, Any, None]]


def after(
    transactions: Sequence[Transaction],
    cache: _Cache,
    entries: Targets,
    *,
    hard: bool = True,
    if_written: bool = False,
) -> None:
    """Invalidate entries at the end of each transaction, with their revisions if all have committed.

    With ``if_written``, a transaction that has only read causes nothing.
    """
    has_revision = any(each is not None for each in entries.values())
    steps = [each.step() for each in transactions] if has_revision else []
    for transaction in transactions:
        waiting = transaction.attached(_IfWritten if if_written else _Waiting)
        waiting.add(cache._original, entries, hard, steps)


class _Waiting:
    """The invalidations of one transaction."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._by_cache: dict[_Cache, Invalidation] = {}
        self._revisions: list[tuple[Invalidation, Targets, list[Step]]] = []
        self._loop: asyncio.AbstractEventLoop | None = None

    def add(self, cache: _Cache, entries: Targets, hard: bool, steps: list[Step]) -> None:
        is_first = not self._by_cache
        own = self._by_cache.setdefault(cache, Invalidation(cache, cache._io))
        if len(own.entries) > MAX_OWED:  # A script may never end its session.
            own.entries = {CLEAR_ALL: None}
            own.soft.clear()
        if hard:
            own.soft.difference_update(entries)
        else:
            own.soft.update(each for each in entries if each not in own.entries)
        own.entries.update(dict.fromkeys(entries))
        if steps:
            self._revisions.append((own, entries, steps))
        if isinstance(own.io, AsyncPort):
            self._loop = running_loop() or self._loop
        if is_first:
            self._transaction.after_end(self._end)

    def _end(self) -> None:
        for own, entries, steps in self._revisions:
            if all(step.is_committed for step in steps):
                for entry, revision in entries.items():
                    if revision is not None:
                        own.entries[entry] = max(revision, own.entries.get(entry) or revision)
        group = [*self._by_cache.values()]
        # A task may have closed its own client, and the event loop of the writes may have ended.
        has_closed = any(each.cache._client.closed for each in group)
        if has_closed or not run_on(running_loop() or self._loop, lambda: send_async(group)):
            send(group)


class _IfWritten(_Waiting):
    def _end(self) -> None:
        if self._transaction.last_write:
            super()._end()


def send(group: Iterable[Invalidation]) -> None:
    """Apply invalidations without an event loop."""
    with contextlib.ExitStack() as ports:
        reachable = []
        for each in group:
            with each.cache._now_or_later(each.entries):
                if isinstance(each.io, AsyncPort) or each.cache._client.closed:
                    each.io = ports.enter_context(each.cache._health.temporary_port())
                reachable.append(each)
        run_sync(_send_in_turn(reachable))


async def _send_in_turn(group: Collection[Invalidation]) -> None:
    async with _stages(group) as stages:
        for stage in stages:
            for each in group:
                await stage(each)


async def send_async(group: Collection[Invalidation]) -> None:
    """Apply invalidations concurrently."""

    async def run(stage: _Stage, each: Invalidation) -> None:
        work = stage(each)
        await (work if isinstance(each.io, AsyncPort) else asyncio.to_thread(run_sync, work))

    async with _stages(group) as stages:
        for stage in stages:
            await asyncio.gather(*(run(stage, each) for each in group))


@contextlib.asynccontextmanager
async def _stages(group: Collection[Invalidation]) -> AsyncIterator[tuple[_Stage, ...]]:
    """Yield the stages to run in turn. Each must finish in all caches before the next begins.

    One entry may be built from another, so all are blocked until all are gone.
    """
    if len(group) > 1 or any(each.cache._needs_block(each) for each in group):
        async with contextlib.AsyncExitStack() as stack:
            for each in group:
                await stack.enter_async_context(each.cache._in_group(each))
            yield _block, _send, _unblock
    else:
        yield (_send,)


async def _block(invalidation: Invalidation) -> None:
    await invalidation.cache._block(invalidation)


async def _send(invalidation: Invalidation) -> None:
    await invalidation.cache._send_invalidation(invalidation)


async def _unblock(invalidation: Invalidation) -> None:
    await invalidation.cache._unblock(invalidation)
