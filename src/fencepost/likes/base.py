"""What both faces of the like cache share: each call, once, over a port.

Where an item lives, what is known of its shard, and what this process told its users.
"""

from __future__ import annotations

import contextlib
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar
from uuid import UUID

from fencepost._core import commands, keys
from fencepost._core.port import OtherServer, Port
from fencepost._core.sampling import Sampler
from fencepost.errors import FencepostError, Overloaded, Refused, UnknownItem
from fencepost.journal.background import Work
from fencepost.journal.backpressure import Backpressure, Level, read_level, score_of
from fencepost.journal.flusher import FlushStats, flush_forever
from fencepost.journal.protocol import ShardId, all_dirty, open_now
from fencepost.likes.batching import MAX_CHANGES_PER_CALL, LikeBatcher
from fencepost.likes.ledger import EpochTable, Ledger, report_lost
from fencepost.likes.options import LikeOptions
from fencepost.likes.protocol import audit, durable, lifecycle, lists
from fencepost.likes.protocol import state as protocol
from fencepost.likes.protocol.audit import Difference
from fencepost.likes.protocol.durable import ChangeRequest, ChangeResult, Outcome
from fencepost.likes.protocol.lists import Page
from fencepost.likes.protocol.shard import RateLimiter
from fencepost.likes.protocol.state import (
    FlushReport,
    LikeResult,
    LikeStatus,
    Shard,
    ShardEpoch,
    dirty_items,
)
from fencepost.likes.scripts import read_version
from fencepost.likes.stats import LikeCounters
from fencepost.likes.store import Id, LikeStore, Poisoned
from fencepost.observe import OnceAMinute
from fencepost.wire.replication import ReplicationRequirement

if TYPE_CHECKING:
    from fencepost.client import AsyncClient, Client

log = logging.getLogger("fencepost.likes")
ItemT = TypeVar("ItemT", int, str, UUID)
Durability = Literal["behind", "replicated", "committed"]
"""When a like is answered; see ``AsyncLikes.set``."""
DURABILITIES: Final = ("behind", "replicated", "committed")


@dataclass(frozen=True, slots=True)
class Backlog:
    """What is not in SQL yet.

    Args:
        items: How many items wait.
        oldest: For how many seconds the oldest of them does.
        changes: How many changes they are, counted over the first thousand items a shard.
    """

    items: int
    oldest: float
    changes: int = 0


@dataclass(frozen=True, slots=True)
class AuditReport:
    """How many items were compared, and what was not as it should be (before a repair)."""

    items: int
    differences: tuple[Difference, ...]


class LikesBase(ABC):
    """What both faces share: where an item lives, and what is known of its shard."""

    _merges = False  # whether likes that come together go together

    def __init__(
        self,
        client: AsyncClient | Client,
        name: str,
        *,
        store: LikeStore,
        options: LikeOptions | None,
    ) -> None:
        self.name = name
        self.options = options or LikeOptions()
        self._namespace = client.namespace
        self._store = store
        count = self.options.shards
        self._counters = LikeCounters(client.hook)
        hook = self._counters.hook()
        # The namespace, too: where two share a database, neither may refuse what the other wrote.
        scope = f"likes:{keys.escape(client.namespace)}:{keys.escape(name)}"
        unknown, telling = RateLimiter(self.options.unknown_rate), OnceAMinute()  # of all shards
        self._shards = [
            Shard(
                name,
                keys.like_shard(client.namespace, name, number),
                ShardId(scope, number, count),
                store,
                self.options,
                hook,
                unknown=unknown,
                is_there=self._is_there,
                telling=telling,
                together=partial(self._open_together, number),
            )
            for number in range(count)
        ]
        self._tap: Sampler | None = client.taps.add(self, f"likes:{keys.escape(name)}")
        self._joins = [partial(self._joined, number) for number in range(count)]
        self._known = EpochTable(count, self._reopened)
        self._ledger = Ledger(count)
        self._looks_around = False
        self._reports: set[Any] = set()
        self._flushing = FlushStats(FlushReport())
        self._sets = self._changes = self._groups = 0
        self._together = LikeBatcher(MAX_CHANGES_PER_CALL)
        self._pressure = Backpressure(self.options, count)
        self._copies = ReplicationRequirement(
            self.options.replicas, self.options.replicated, self.options.replicated_wait
        )

    @abstractmethod
    async def _open_together(self, number: int) -> ShardEpoch | None:
        """Open a shard; all who wait for that share it."""

    async def _open_group(
        self, io: Port, number: int, callers: Sequence[None]
    ) -> list[ShardEpoch | None]:
        return [await open_now(io, self._shards[number])] * len(callers)

    @abstractmethod
    async def _is_there(self, item: str) -> bool:
        """Whether an item exists, looked up together with all that others ask for."""

    async def _look_up(self, io: Port, items: Sequence[str]) -> Sequence[bool]:
        ids = {item: self._store.item_id(item) for item in items}
        there = set(await io.call(self._store.existing, [*ids.values()]))
        return [ids[item] in there for item in items]

    @abstractmethod
    def _reopened(self, number: int) -> None:
        """A shard was opened at a new epoch: what was told and is lost shall be reported."""

    async def _report(self, io: Port, number: int) -> None:
        """Report what was lost of a shard; and look at the others, which nobody may ask for a while."""
        await report_lost(io, self._shards[number], self._ledger)
        if self._looks_around:
            return
        self._looks_around = True
        try:
            for other, shard in enumerate(self._shards):
                if self._ledger.told(other):
                    with contextlib.suppress(FencepostError):  # who asks for it will be told
                        self._known[other] = await protocol.opened(io, shard)
        finally:
            self._looks_around = False

    def _heat(self, calls: dict[str, tuple[int, int]]) -> dict[str, str]:
        """Hot items: their likes go together, as those of all items do."""
        return {item: "merged" for item, (_, writes) in calls.items() if writes and self._merges}

    def _find(self, item: Any) -> tuple[str, int]:
        key = self._store.item_key(item)
        return key, keys.shard_number(key, len(self._shards))

    def stats(self) -> dict[str, Any]:
        """What this process counted since it began, and what it saw of the backlog last.

        Counters: ``sets`` and ``changes``; ``merged`` (likes of one item that went together) and
        ``merges`` (in so many calls); ``flushes`` (transactions), ``flush_seconds`` and
        ``flush_buckets`` (how many took at most so many seconds), ``entries`` and ``changed`` (what
        they read and the rows that changed), ``orphans``, ``poison``, ``stuck`` (refused, each time,
        and still in the journal), ``flush_refused`` (an older fence or epoch), ``passes`` and
        ``failures`` of the flusher, ``groups`` of ``committed``;
        ``cold_loads``, ``dirty_drains`` (an item without header was flushed by who asked for it),
        ``differences`` (of audits), ``lost``. Seen: ``dirty`` items, ``oldest`` seconds, ``pressure``.
        """
        flat = asdict(self._flushing)
        mine = {
            "sets": self._sets,
            "changes": self._changes,
            "merged": self._together.callers,
            "merges": self._together.calls,
            "groups": self._groups,
            "lost": self._ledger.lost,
        }
        pressure = {
            "dirty": self._pressure.dirty,
            "oldest": self._pressure.oldest,
            "pressure": self._pressure.level.name.lower(),
        }
        return {**mine, **flat.pop("done"), **flat, **pressure, **self._counters.told()}

    async def _set(
        self,
        io: Port,
        item: Any,
        user: Any,
        liked: bool,
        durability: Durability,
        put: protocol.SendChange = protocol.send_change,
    ) -> LikeResult:
        if not isinstance(liked, bool):
            raise Refused(f"liked is True or False, got {liked!r}")
        key, number = self._find(item)
        who = self._store.user_key(user)
        if durability not in DURABILITIES:
            raise Refused(f"durability is one of {', '.join(DURABILITIES)}, got {durability!r}")
        if self._tap is not None:
            self._tap.see(key, True)
        shard = self._shards[number]
        known: ShardEpoch | None = self._known[number] or await self._opened(io, number)
        if self._pressure.level and self._pressure.level is Level.REFUSE:
            await self._look(io)
            if self._pressure.level is Level.REFUSE:
                raise self._pressure.refusal()
        before = known
        if durability == "behind":
            result = None
            if self._pressure.level and self._pressure.level >= Level.JOIN:
                result, known = await self._slow_down(
                    io, number, known, ChangeRequest(key, who, liked, False)
                )
            if result is None:
                result, known = await protocol.set_like(io, shard, known, key, who, liked, put)
        elif durability == "replicated":
            await self._can_replicate(number)
            result, known = await protocol.set_like(io, shard, known, key, who, liked, put)
            self._known[number] = known
            await self._replicated(number, known.server)
        else:
            result, known = await durable.set_committed(
                io, shard, known, key, who, liked, self._joins[number]
            )
        if known is not before:  # not what a group has learned meanwhile
            self._known[number] = known
        if self.options.hints and result.changed and liked:
            with contextlib.suppress(FencepostError):  # the like is applied, hint or not
                await io.all(lists.hint(self._hint(who), key, time.time()))
        self._sets += 1
        if result.changed:
            self._changes += 1
            self._ledger.note(number, key, who, result.version)
        if io.now() >= self._pressure.next_look:  # asked here, too: a call less
            await self._look(io)
        return result

    async def _check(self, io: Port) -> None:
        if self.options.replicated == "aof":
            await self._can_replicate(0)
        waiting = await io.all([commands.read("ZCARD", one.keys.due) for one in self._shards])
        # The fullest: there another database is refused, if that is what we were given.
        await self._opened(io, waiting.index(max(waiting)))

    async def _opened(self, io: Port, number: int) -> ShardEpoch:
        """What is known of a shard, and kept, whatever the call that asks for it ends with."""
        known = self._known[number]
        if known is None:
            known = await protocol.opened(io, self._shards[number])
            self._known[number] = known
        return known

    async def _look(self, io: Port) -> None:
        """See now and then how much waits for SQL."""
        if io.now() >= self._pressure.next_look:
            with contextlib.suppress(FencepostError):  # what this is beside will tell
                await read_level(io, self._shards, self._pressure)

    async def _slow_down(
        self, io: Port, number: int, known: ShardEpoch | None, wanted: ChangeRequest
    ) -> tuple[LikeResult | None, ShardEpoch | None]:
        """Under pressure a caller waits for a commit; None where there is none to be had."""
        if io.now() < self._pressure.no_join_before:
            return None, known
        join, shard = self._joins[number], self._shards[number]
        try:
            verdict, known = await durable.set_in_group(io, shard, known, wanted, join)
        except Overloaded:
            verdict = ChangeResult(Outcome.UNKNOWN)
        if verdict.outcome is Outcome.UNKNOWN:
            self._pressure.no_join_before = io.now() + 1.0
        return verdict.result, known

    @abstractmethod
    async def _can_replicate(self, number: int) -> None:
        """Refuse what can't be replicated as it is asked for, before anything is changed."""

    @abstractmethod
    async def _replicated(self, number: int, server: str) -> None:
        """Return when what ``server`` answered for a shard is where it shall be."""

    @abstractmethod
    def _joined(self, number: int, wanted: ChangeRequest) -> Awaitable[ChangeResult]:
        """Wait for the group commit of a shard."""

    async def _flush(self, io: Port, number: int, items: Sequence[str]) -> FlushReport:
        report, self._known[number] = await protocol.flush_items(
            io, self._shards[number], self._known[number], items
        )
        self._flushing.done += report
        return report

    def _work(self, io: Port) -> Work:
        """What a flusher does."""
        flush = partial(self._flush, io)
        return partial(flush_forever, io, self._shards, flush, self._flushing, self._pressure)

    async def _commit_group(
        self, io: Port, number: int, wanted: Sequence[ChangeRequest]
    ) -> Sequence[ChangeResult]:
        verdicts, report, self._known[number] = await durable.commit_group(
            io, self._shards[number], self._known[number], wanted, partial(self._in_sql, number)
        )
        self._groups += 1
        self._flushing.done += report
        return verdicts

    def _in_sql(self, number: int, verdicts: Sequence[ChangeResult | None]) -> None:  # noqa: B027
        """Changes of a group are in SQL; what follows is for the journal, and nobody waits for it."""

    async def _poison(self, io: Port, limit: int) -> list[Poisoned]:
        _positive("limit", limit)
        return list(await io.call(self._store.poison, self._shards[0].place, limit))

    async def _status(self, io: Port, item: Any, user: Any) -> LikeStatus:
        key, number = self._find(item)
        who = None if user is None else self._store.user_key(user)
        if self._tap is not None:
            self._tap.see(key)
        known = await self._opened(io, number)
        result, self._known[number] = await protocol.status(
            io, self._shards[number], known, key, who
        )
        return result

    async def _status_many(
        self, io: Port, items: Iterable[ItemT], user: Any
    ) -> dict[ItemT, LikeStatus]:
        who = None if user is None else self._store.user_key(user)
        wanted = {item: self._find(item) for item in items}
        if self._tap is not None:
            for key, _ in wanted.values():
                self._tap.see(key)
        open_now = [(item, key, n, await self._opened(io, n)) for item, (key, n) in wanted.items()]
        found: dict[ItemT, LikeStatus] = {}
        missing: set[ItemT] = set()
        try:
            replies = await io.all(
                [protocol.peek(self._shards[n], known, key, who) for _, key, n, known in open_now]
            )
        except OtherServer:
            replies = []
        for (item, key, _, known), fields in zip(open_now, replies, strict=False):
            try:
                status = protocol.read_header(fields, known, key)
            except UnknownItem:
                missing.add(item)
                continue
            if status is not None:
                found[item] = status
        for item, (key, n) in wanted.items():
            if item not in found and item not in missing:
                with contextlib.suppress(UnknownItem):
                    found[item], self._known[n] = await protocol.status(
                        io, self._shards[n], self._known[n], key, who
                    )
        return {item: found[item] for item in wanted if item in found}

    async def _likers(self, io: Port, item: Any, limit: int, after: str | None) -> Page[Id]:
        key, number = self._find(item)
        return await lists.likers(
            io, self._shards[number], key, limit, lists.read_cursor(after, limit)
        )

    async def _liked_by(self, io: Port, user: Any, limit: int, after: str | None) -> Page[Id]:
        cursor = lists.read_cursor(after, limit)
        who = self._store.user_key(user)
        new: list[Id] = []
        if after is None and self.options.hints:  # before the rows, as in ``lists``
            new = await self._owed_likes(io, who, limit)
        mine = self._store.user_id(who)
        listed = await io.call(self._store.liked_by, mine, limit + 1, cursor, new)
        found, rows, following = lists.first_new(new, listed, limit)
        candidates: list[Any] = [*found, *(row.id for row in rows)]
        statuses = await self._status_many(io, candidates, user)
        liked = [item for item in candidates if item in statuses and statuses[item].liked]
        return Page(liked, following)

    async def _owed_likes(self, io: Port, who: str, limit: int) -> list[Id]:
        """Items that a user's hint names and whose journal still holds the like, the newest first."""
        items = [self._store.item_id(key) for key in await lists.hinted(io, self._hint(who), limit)]
        places = [self._find(item) for item in items]
        versions = await io.all(
            [
                commands.hmget(self._shards[number].keys.journal(key), keys.field_of(who))
                for key, number in places
            ]
        )
        return [
            item
            for item, (version,) in zip(items, versions, strict=True)
            if version is not None and read_version(version)[0]
        ]

    def _hint(self, user: str) -> str:
        return keys.like_hint(self._namespace, self.name, user)

    async def _forget_item(self, io: Port, item: Any, remove: Callable[[], Any] | None) -> None:
        key, number = self._find(item)
        self._known[number] = await lifecycle.forget_item(
            io, self._shards[number], self._known[number], key, remove
        )
        await lifecycle.forget_refused(io, self._shards[number], key)

    async def _forget_user(self, io: Port, user: Any) -> int:
        return await lifecycle.forget_user(
            io, self._shards, self._known, self._store.user_key(user)
        )

    async def _audit(
        self,
        io: Port,
        sample: int | None,
        repair: bool,
        progress: Callable[[int], None] | None,
    ) -> AuditReport:
        if sample is not None:
            _positive("sample", sample)
        seen, found = 0, []
        owed = dict.fromkeys(await self._owed(io, sample))
        page: list[Id] = [*owed]
        after, more = None, True
        while True:
            for item in page:
                key, number = self._find(item)
                differences, self._known[number] = await audit.audit_item(
                    io, self._shards[number], self._known[number], key, repair=repair
                )
                found += differences
                self._counters.differences += len(differences)
                seen += 1
                if progress is not None:
                    progress(seen)
            if not more:
                return AuditReport(seen, tuple(found))
            if sample is None:
                rows = await io.call(self._store.items, 200, after)
                after, more = rows[-1] if rows else None, len(rows) == 200
            else:
                rows, more = await io.call(self._store.sample, sample), False
            page = [item for item in rows if item not in owed]

    async def _owed(self, io: Port, sample: int | None) -> list[Id]:
        """Items that wait for SQL: all, or about as many as a sample has."""
        found: list[Id] = []
        for shard in self._shards:
            if sample is None:
                items = await all_dirty(io, shard)
            else:
                items = await dirty_items(io, shard, -(-sample // len(self._shards)))
            found += map(self._store.item_id, items)
        return found

    async def _backlog(self, io: Port) -> Backlog:
        sizes = await io.all([commands.read("ZCARD", one.keys.due) for one in self._shards])
        firsts = await io.all(
            [commands.read("ZRANGE", one.keys.since, 0, 0, "WITHSCORES") for one in self._shards]
        )
        changes = 0
        for shard, size in zip(self._shards, sizes, strict=True):
            if size:
                items = await dirty_items(io, shard)
                journals = [commands.read("HLEN", shard.keys.journal(item)) for item in items]
                changes += sum(await io.all(journals))
        seconds, micros = await io.run(commands.read("TIME"))
        now = int(seconds) + int(micros) / 1e6
        since = [float(score_of(first)) / 1000 for first in firsts if first]
        return Backlog(sum(sizes), max(0.0, now - min(since)) if since else 0.0, changes)


def _positive(name: str, number: Any) -> None:
    if not isinstance(number, int) or number < 1:
        raise Refused(f"{name} is a whole number from 1, got {number!r}")
