"""Removes entries from the server and from the state of this process, now or after an outage."""

import contextlib
from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from functools import partial
from typing import assert_never

from fencepost._core.outage import IndependentSteps, deferrable
from fencepost._core.port import Port
from fencepost.cache.engine import base
from fencepost.cache.engine.base import CacheBase, Clear, Tag, Target, Targets, Touch
from fencepost.cache.protocol import write
from fencepost.cache.protocol.clear import clear
from fencepost.cache.protocol.context import TAG_EPOCH
from fencepost.cache.views import requests
from fencepost.errors import ClientClosed, FencepostError, Refused
from fencepost.wire.cluster.slots import Slots
from fencepost.wire.factory import hedged


class Removals[T](CacheBase[T]):
    """The steps that the writes of a cache share with ``waiting``."""

    def _before_change(self, name: str) -> None:
        self._sample(name, write=True)
        self._drop_local(name)

    def _after_change(self, names: Collection[str]) -> None:
        for name in names:  # A concurrent read may have seen the old value.
            self._drop_local(name)
        if requests.tracked:
            requests.note_changes(self._context.keys(name).meta for name in names)

    def _owe(self, entries: Targets, error: FencepostError) -> None:
        self._health.owe(self._owed, entries, error)
        self._drop_entries(entries)

    def _hedged(self, io: Port, entries: Targets) -> contextlib.AbstractAsyncContextManager[None]:
        """Remove entries from the healthy cluster nodes if the block waits for a failed one."""
        if not entries:
            return contextlib.nullcontext()
        return hedged(io, self._client._endpoint, partial(self._remove, entries=entries))

    @contextlib.asynccontextmanager
    async def _grouped(self, io: Port, entries: Targets) -> AsyncIterator[None]:
        """Block several entries while they are invalidated. In an outage, the block expires."""
        keys = base.keys_in(entries)
        size = self._per_script
        if len(entries) < 2 or (size > 1 and len(keys) == len(entries)):  # Those block themselves.
            yield
            return
        tags = base.tags_in(entries)
        with IndependentSteps() as steps:
            with steps.step():
                block = await write.block(io, self._context, keys, tags, size)
            try:
                with steps.step():
                    yield
            except Refused:
                if steps.failure is None:
                    await write.unblock(io, self._context, keys, tags, block, size)
                raise
        await write.unblock(io, self._context, keys, tags, block, size)

    @property
    def _per_script(self) -> int:
        """The number of keys that one script can take. In a cluster, each has its own slot."""
        return 1 if isinstance(self._client._endpoint, Slots) else write.PER_SCRIPT

    @contextlib.contextmanager
    def _now_or_later(self, entries: Targets) -> Iterator[None]:
        """Owe the removal of entries if the block fails to remove them, or else log its loss."""
        owe = partial(self._owe, entries)
        try:
            with deferrable(), self._health.if_interrupted(owe):
                yield
        except (ClientClosed, Refused) as error:
            self._health.lose(self._owed, error)
        except FencepostError as error:
            owe(error)

    async def _apply(self, io: Port, entries: Targets) -> None:
        async with self._grouped(io, entries):
            await self._remove(io, entries)

    async def _remove(
        self,
        io: Port,
        entries: Targets,
        soft: Collection[Target] = (),
        spared: Mapping[str, str] = frozendict(),
        receipt: str = "",
    ) -> None:
        """Invalidate entries. ``waiting.Invalidation`` describes the other arguments."""
        ctx = self._context
        sparing = []
        by_hardness: dict[bool, dict[str, int | None]] = {}
        tags: dict[bool, list[str]] = {}
        lifetimes: dict[str, float] = {}
        with IndependentSteps() as steps:
            for entry, number in entries.items():
                if isinstance(entry, str) and number is None and (token := spared.get(entry)):
                    sparing.append(write.invalidation(io, ctx, ctx.keys(entry), spared=token))
                elif isinstance(entry, str):
                    by_hardness.setdefault(entry not in soft, {})[entry] = number
                elif isinstance(entry, Tag):
                    if entry.hard or Tag(entry.name) not in entries:  # A tag has only one receipt.
                        tags.setdefault(entry.hard, []).append(entry.name)
                elif isinstance(entry, Touch):
                    assert number is not None  # noqa: S101 - _touch() always owes an urgency
                    lifetimes[entry.key] = Touch.seconds_left(number)
                elif isinstance(entry, Clear):
                    with steps.step():
                        await clear(io, ctx, entry.scope, spared)
                else:
                    assert_never(entry)
            for hard, keys in by_hardness.items():
                with steps.step():  # A key's retried soft invalidation is a hard one.
                    await write.invalidate(io, ctx, keys, hard=hard, per_script=self._per_script)
            if sparing:
                with steps.step():
                    await io.all(sparing)
            if lifetimes:
                with steps.step():
                    await write.limit_lifetimes(io, ctx, lifetimes)
            for hard, names in tags.items():
                with steps.step():
                    await write.invalidate_tags(io, ctx, names, receipt, hard=hard)
        await self._check_shards_if_reachable(io)

    def _after_removal(self, entries: Targets) -> None:
        self._drop_entries(entries)
        self._after_change(base.keys_in(entries))
        if any(isinstance(each, Clear) for each in entries):
            requests.note_changes([self._context.tag_meta(TAG_EPOCH)])

    def _drop_entries(self, entries: Targets) -> None:
        """Make later reads ignore what this process has read or begun to load for the entries."""
        keys = base.keys_in(entries)
        if len(keys) == len(entries):
            for key in keys:
                self._drop_local(key)
        else:
            self._flights.detach_all()
            self._failures.clear()
            self._local.drop_all()
