"""The invalidations that wait for the end of a transaction, and are then sent together.

Until that end, other callers can load the old rows and cache them again, so the transaction itself
must not read those entries. A revision waits for the commit, because the server could not take it back.

The transaction may ``set()`` a key after its invalidation, such as a new one-time code. No load can
have replaced that value while it has its token, so the repeat spares it. The repeat of a tag ends the
version that the value has, and then gives it the next one. A block keeps loads from replacing the
value in between.
"""

# ruff: noqa: SLF001 - The members are private because users' caches inherit them.

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from operator import call
from typing import Any, Final, TypeAlias, cast

from fencepost._core.aio import AsyncPort, running_loop
from fencepost._core.iterables import grouped
from fencepost._core.outage import deferrable
from fencepost._core.port import Port, run_sync
from fencepost._core.runners import runner
from fencepost._transactions import Step, Transaction, leave_notes, of_context, run_on_loop
from fencepost._transactions.base import tick
from fencepost._transactions.notes import notes
from fencepost.cache.engine.base import CacheBase, Clear, Tag, Target, Targets, keys_in, tags_in
from fencepost.cache.engine.removals import Removals
from fencepost.cache.protocol import write
from fencepost.cache.protocol.context import new_token
from fencepost.cache.scope import KeyScope, entry_key
from fencepost.errors import FencepostError

MAX_BEFORE_A_WRITE: Final = 1_000_000
"""The entries that a transaction keeps while it has only read. A script may never end it."""
_Caller: TypeAlias = tuple[int, asyncio.AbstractEventLoop | None]
_with_notes: Final[weakref.WeakSet[Removals[Any]]] = weakref.WeakSet()
pending: Final[set[weakref.ref[_Waiting]]] = set()
"""It is empty if no invalidation waits, so that other calls need not search for transactions."""


def after(
    transactions: Collection[Transaction],
    cache: Removals[Any],
    entries: Targets,
    *,
    hard: bool = True,
) -> None:
    """Invalidate entries at the end of each transaction, with their revisions if all have committed."""
    has_revision = any(each is not None for each in entries.values())
    steps = [each.step() for each in transactions] if has_revision else []
    caller = runner().number, running_loop()
    for transaction in transactions:
        transaction.attached(_Waiting).add(_original(cache), entries, hard, steps, caller)


def after_unclaimed(
    own: Collection[Transaction], cache: Removals[Any], entries: Targets, *, hard: bool
) -> None:
    """Invalidate entries at the end of each unclaimed transaction that writes, other than ``own``.

    A request that has used a transaction of its own leaves those of other requests alone, because
    their repeat could remove a value that it sets next.
    """
    task, loop = runner(), running_loop()
    cache, caller = _original(cache), (task.number, loop)
    request = (task.request or (task.number if own and loop else 0)) if task.recent else 0
    skipped = (*map(weakref.ref, own),)  # An idle session can keep a note for long.

    def add(transaction: Transaction, key: tuple[object, Target, bool, int]) -> None:
        is_foreign = request and transaction.is_of_another_request(request)
        if not (is_foreign or weakref.ref(transaction) in skipped):
            transaction.attached(_IfWritten).add(cache, {key[1]: None}, hard, [], caller)

    _with_notes.add(cache)
    # The repeat of a tag or a clear spares only its callers' values, so each caller needs a note.
    leave_notes([(cache, e, hard, isinstance(e, str) or caller[0]) for e in entries], add)


def only_after(
    transaction: Transaction, cache: Removals[Any], entries: Targets, *, hard: bool = True
) -> None:
    """Invalidate entries at the end of a transaction. That is no repeat, so it spares no value."""
    after([transaction], cache, entries, hard=hard)
    own = transaction.attached(_Waiting)._by_cache[_original(cache)]
    own.declared.update(dict.fromkeys(entries, tick()))


def spare(cache: Removals[Any], tokens: Mapping[str, str]) -> None:
    """Protect the values that the caller has just set from the repeats of its invalidations."""
    own = of_context(cache._io)
    cache, caller = _original(cache), runner().number
    used = [each for each in map(call, runner().recent.copy()) if each and each.is_open]
    for transaction in dict.fromkeys(own + used):
        transaction.apply_notes()
        for kind in _Waiting, _IfWritten:
            waiting = transaction.attached(kind)
            waiting.spare(
                cache, tokens, transaction.has_written, None if transaction in own else caller
            )
    skipped = (*map(weakref.ref, own + used),)

    def keep(transaction: Transaction, key: tuple[object, str]) -> None:
        if weakref.ref(transaction) not in skipped:
            transaction.attached(_IfWritten).spare(cache, {key[1]: tokens[key[1]]}, True, caller)

    if notes.latest and cache in _with_notes:
        leave_notes([(cache, key) for key in tokens], keep)


def adopt(cache: CacheBase[Any], key: str, token: str) -> None:
    """Let the caller read a value again that it has stored itself."""
    for each in of_writers(cache):
        each.tokens[key] = token, tick()


def of_writers(cache: CacheBase[Any]) -> Iterator[Invalidation]:
    """Yield what the caller has invalidated in each of its transactions that has written."""
    for each in of_context(cache._io):
        own = each.attached(_Waiting)._by_cache.get(_original(cache))
        if own is not None and each.is_real and each.has_written:
            yield own


def _original(cache: CacheBase[Any]) -> Removals[Any]:
    return cast("Removals[Any]", cache._original)  # A view has the class of its original.


class _Waiting:
    """The invalidations of one transaction."""

    _may_be_foreign = False  # Whether they may belong to another request instead.

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction
        self._by_cache: dict[Removals[Any], Invalidation] = {}
        self._revisions: list[tuple[Invalidation, Targets, list[Step]]] = []
        self._sets: dict[Removals[Any], dict[Any, tuple[str, Step | None]]] = {}
        self._callers: set[int] = set()  # A request's background tasks have its runner.
        self._loop: asyncio.AbstractEventLoop | None = None

    def add(
        self, cache: Removals[Any], entries: Targets, hard: bool, steps: list[Step], caller: _Caller
    ) -> None:
        is_first = not self._by_cache
        own = self._by_cache.setdefault(cache, Invalidation(cache, cache._io))
        if len(own.entries) > MAX_BEFORE_A_WRITE and not self._transaction.may_change_rows:
            own.entries.clear()  # They have been applied once, and no commit can outdate that yet.
            own.soft.clear()
        if hard:
            own.soft.difference_update(entries)
        else:
            own.soft.update(each for each in entries if each not in own.entries)
        own.entries.update(dict.fromkeys(entries))
        own.scopes.update(each.scope for each in entries if isinstance(each, Clear))
        own.has_groups |= not all(isinstance(each, str) for each in entries)
        self._callers.add(caller[0])
        if sets := self._sets.get(cache):
            for each in entries:
                sets.pop(each, None)
        if steps:
            self._revisions.append((own, entries, steps))
        if isinstance(own.io, AsyncPort):
            self._loop = caller[1] or self._loop
        if is_first:
            pending.add(weakref.ref(self, pending.discard))
            self._transaction.after_end(self._end)

    def spare(
        self, cache: Removals[Any], tokens: Mapping[str, str], has_written: bool, caller: int | None
    ) -> None:
        """Keep the values of a ``caller`` that has invalidated. None is the transaction's user."""
        if (own := self._by_cache.get(cache)) is None:
            return
        if caller is None or caller in self._callers:
            # A rollback makes a value wrong that is set after a write.
            step = self._transaction.step() if has_written else None
            self._keep(own, tokens, tokens if own.has_groups else own.entries, step)
        if self._may_be_foreign:
            self._keep(own, tokens, own.entries, None)

    def _keep(
        self, own: Invalidation, tokens: Mapping[str, str], keys: Collection[Any], step: Step | None
    ) -> None:
        own.tokens.update((key, (token, tick())) for key, token in tokens.items())
        sets = self._sets.setdefault(own.cache, {})
        sets.update((key, (token, step)) for key, token in tokens.items() if key in keys)

    def _end(self) -> None:
        for cache, sets in self._sets.items():
            own = self._by_cache[cache]
            own.spares_in_groups = not self._transaction.outcome_is_guessed
            for key, (token, step) in sets.items():
                if not (own.spares_in_groups or key in own.entries):
                    continue
                if key not in own.declared and (step is None or step.is_committed):
                    own.spared[key] = token
        for own, entries, steps in self._revisions:
            if all(step.is_committed for step in steps):
                for entry, revision in entries.items():
                    if revision is not None:
                        own.entries[entry] = max(revision, own.entries.get(entry) or revision)
        group = [*self._by_cache.values()]
        # A task may have closed its own client, and the event loop of the writes may have ended.
        has_closed = any(each.cache._client.closed for each in group)
        if has_closed or not run_on_loop(running_loop() or self._loop, lambda: send_async(group)):
            send(group)


class _IfWritten(_Waiting):
    """The invalidations that may belong to a transaction, or to another request."""

    _may_be_foreign = True

    def _end(self) -> None:
        if self._transaction.last_write:
            super()._end()


# -- Sends the invalidations of several caches together, at the end of a transaction.


@dataclass(slots=True)
class Invalidation:
    """One cache's part of a group.

    Attributes:
        soft: The keys among the entries that only become stale.
        spared: The keys that stay if they still have these tokens.
        scopes: The scopes of the clears among the entries.
        declared: The entries of ``invalidate_on_commit()``, each with the ``tick()`` of its last call.
        tokens: The token of each value that the transaction has stored itself, and its ``tick()``.
        block_name: The name of its block on the server, once it has one.
        has_groups: Whether a tag or a clear is among the entries.
        spares_in_groups: Whether the repeat of a tag or a clear spares values too.
        receipt: The token under which the server notes the tag versions that it ends.
    """

    cache: Removals[Any]
    io: Port
    entries: dict[Target, int | None] = field(default_factory=dict)
    soft: set[Target] = field(default_factory=set)
    spared: dict[str, str] = field(default_factory=dict)
    scopes: set[KeyScope] = field(default_factory=set)
    declared: dict[object, int] = field(default_factory=dict)
    tokens: dict[str, tuple[str, int]] = field(default_factory=dict)
    block_name: str = ""
    has_groups: bool = False
    spares_in_groups: bool = True
    receipt: str = ""

    def covers(
        self, key: str, tags: Collection[str], token: str = "", owner: str | None = None
    ) -> bool:
        """Return whether it concerns an entry, which the transaction has not stored itself."""
        name = entry_key(key)
        targets = [Tag(tag, hard) for tag in tags for hard in (True, False)]
        if token and (own := self.tokens.get(key)) and own[0] == token:
            return any(self.declared.get(each, 0) > own[1] for each in (name, *targets))
        if name in self.entries and name not in self.soft:
            return True
        has_tag = any(each in self.entries for each in targets)
        return has_tag or any(scope.covers(key, owner) for scope in self.scopes)

    def needs_block(self) -> bool:
        """Return whether one of its entries could be built from another. One tag can cover both."""
        keys, tags = self._held()
        takes_several_scripts = self.cache._per_script == 1 or bool(self.spared)
        return bool(tags) or (len(keys) > 1 and takes_several_scripts)

    async def block(self) -> None:
        """Keep loads from storing its keys and tags."""
        cache = self.cache
        with contextlib.suppress(FencepostError), deferrable():  # The next step reports it.
            self.block_name = await write.block(
                self.io, cache._context, *self._held(), cache._per_script
            )

    async def send(self) -> None:
        """Apply it now or later. A failure is logged instead of raised."""
        cache, entries = self.cache, self.entries
        try:
            with cache._now_or_later(entries):
                self.receipt = new_token(self.io) if self.spared else ""
                await cache._remove(self.io, entries, self.soft, self.spared, self.receipt)
        finally:
            cache._after_removal(entries)

    async def unblock(self) -> None:
        """End the block of its keys and tags, other than the values that wait for ``retag()``."""
        keys, tags = self._held()
        later = self._retagged()
        await self._unblock([key for key in keys if key not in later], tags)

    async def _unblock(self, keys: list[str], tags: list[str]) -> None:
        cache = self.cache
        if self.block_name and (keys or tags):
            with contextlib.suppress(FencepostError), deferrable():  # The block expires.
                await write.unblock(
                    self.io, cache._context, keys, tags, self.block_name, cache._per_script
                )

    async def retag(self) -> None:
        """Give the spared values the next versions of its tags, which a block would prevent."""
        tags = {*tags_in(self.entries)} - {*tags_in(self.declared)}
        if self.receipt and tags and self.spares_in_groups:
            with contextlib.suppress(FencepostError), deferrable():  # The values are then misses.
                await write.retag(self.io, self.cache._context, self.spared, tags, self.receipt)
        await self._unblock([*self._retagged()], [])

    def _retagged(self) -> Collection[str]:
        """Return the spared keys that are misses or stale from ``send()`` until ``retag()``."""
        return self.spared if self.spared and tags_in(self.entries) else ()

    def _held(self) -> tuple[list[str], list[str]]:
        """Return the keys and tags to block."""
        keys = [key for key in keys_in(self.entries) if key not in self.soft]
        return [*dict.fromkeys([*keys, *self._retagged()])], tags_in(self.entries)


_Stage: TypeAlias = Callable[[Invalidation], Coroutine[Any, Any, None]]


def send(group: Collection[Invalidation]) -> None:
    """Apply invalidations without an event loop."""
    # An import may have closed a client per row, and each needs a connection.
    parts = grouped((each.cache._client.closed and each.cache._client, each) for each in group)
    for part in parts.values():
        _send_together(part)


def _send_together(group: Collection[Invalidation]) -> None:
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
    if len(group) > 1 or any(each.needs_block() for each in group):
        async with contextlib.AsyncExitStack() as stack:
            for each in group:
                cache, entries = each.cache, each.entries
                stack.enter_context(cache._health.if_interrupted(partial(cache._owe, entries)))
                await stack.enter_async_context(cache._hedged(each.io, entries))
            yield Invalidation.block, Invalidation.send, Invalidation.unblock, Invalidation.retag
    else:
        yield (Invalidation.send,)
