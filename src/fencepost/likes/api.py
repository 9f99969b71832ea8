"""The two faces of the like cache, side by side; the docstrings stand on the async one."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from fencepost._core.aio import AsyncPort
from fencepost._core.group_commit import AsyncGroupCommit, GroupCommit
from fencepost._core.port import run_sync
from fencepost.errors import Unavailable
from fencepost.journal.background import in_a_task, in_a_thread
from fencepost.journal.flusher import FlushStats, drain_all, log_unflushed
from fencepost.journal.protocol import ShardEpoch
from fencepost.likes.base import AuditReport, Backlog, Durability, ItemT, LikesBase
from fencepost.likes.options import LikeOptions
from fencepost.likes.protocol import lifecycle
from fencepost.likes.protocol.durable import ChangeRequest, ChangeResult
from fencepost.likes.protocol.lists import Page
from fencepost.likes.protocol.state import FlushReport, LikeResult, LikeStatus
from fencepost.likes.store import Id, LikeStore, Poisoned

if TYPE_CHECKING:
    from fencepost.client import AsyncClient, Client

_GROUP_MAX: Final = 1000  # callers who share a transaction
_OPEN: Final = 3600.0  # seconds that a thread waits for an opening: as long as the database takes
_PATIENCE: Final = 0.25
"""Of a transaction's time: how long the next one waits for callers who come back."""


class _Asking(AsyncPort):
    """The port of callers: a database that hangs keeps nobody longer than a load may take.

    Only what is read before a change is asked for by it, so that nothing was applied.
    """

    def __init__(self, port: AsyncPort, limit: float) -> None:
        super().__init__(port._run, port._all, port._server_ms)  # noqa: SLF001
        self._limit = limit

    async def call(self, fn: Callable[..., Any], /, *args: Any) -> Any:
        try:
            async with asyncio.timeout(self._limit) as time:
                return await super().call(fn, *args)
        except TimeoutError:
            if not time.expired():
                raise
            raise _late(self._limit) from None


def _late(limit: float) -> Unavailable:
    return Unavailable(
        f"the database did not answer within load_limit, {limit:g} s; nothing was applied"
    )


class AsyncLikes(LikesBase):
    """Likes of one kind of item. Make it with ``AsyncClient.likes``.

    Args:
        client: Whose server and namespace to use.
        name: Names this like cache on the server and in the database.
        store: The database side, ``fencepost.likes.SqlLikes`` or your own ``LikeStore``.
        options: See ``LikeOptions``.
    """

    _merges = True

    def __init__(
        self,
        client: AsyncClient,
        name: str,
        *,
        store: LikeStore,
        options: LikeOptions | None = None,
    ) -> None:
        super().__init__(client, name, store=store, options=options)
        self._io, self._client = client.port, client
        self._request_io = _Asking(client.port, self.options.load_limit)
        self._commit_groups = [
            AsyncGroupCommit(partial(self._commit_group, self._io, number), _GROUP_MAX, _PATIENCE)
            for number in range(self.options.shards)
        ]
        self._openings = [
            AsyncGroupCommit(partial(self._open_group, self._request_io, number), _GROUP_MAX)
            for number in range(self.options.shards)
        ]
        self._lookups: AsyncGroupCommit[str, bool] = AsyncGroupCommit(
            partial(self._look_up, self._io), _GROUP_MAX
        )

    async def _open_together(self, number: int) -> ShardEpoch | None:
        limit = self.options.load_limit
        try:
            return await self._openings[number].join(None, limit)
        except TimeoutError:
            raise _late(limit) from None

    async def _is_there(self, item: str) -> bool:
        return await self._lookups.join(item, self.options.load_limit)

    async def check(self) -> None:
        """Find out when a service starts, and not at its first like, whether this can work.

        Nothing is sent when a client or a like cache is made, so this is where what can't be done
        is refused: an eviction policy that takes what is not in SQL yet, another number of shards
        than the database knows, ``replicated="aof"`` on a server without an append-only file or
        WAITAOF (Redis 7.2, Valkey).

        Raises:
            Refused, ConfigMismatch: It can't work; the message says what to change.
            Unavailable: Server or database can't be reached.
        """
        await self._check(self._request_io)

    async def set(
        self,
        item: Id,
        user: Id,
        *,
        liked: bool,
        durability: Durability = "behind",
    ) -> LikeResult:
        """Like (or unlike) an item; absolute, so repeating it is harmless.

        Args:
            item: The item's id, of the type of its column.
            user: The user's id likewise.
            liked: What shall be.
            durability: When to answer. ``behind``: when the server has it; the flusher brings it
                into SQL. ``replicated``: when its replicas (or disks, see ``LikeOptions``) have it
                too. ``committed``: when it is in SQL; all who wait are applied together and share
                one transaction. What changes nothing waits likewise.

        Returns:
            ``LikeResult(liked, count, changed)``, as of this change.

        Raises:
            UnknownItem: There is no such item; nothing was written.
            Refused: An id is not of its column's type, empty, or longer than 200 bytes; or the
                database refuses the like and was waited for: then it was undone in the cache.
            Unavailable: Nothing was applied.
            OutcomeUnknown: The reply was lost, or what was waited for did not come in time; repeating
                it is harmless.
            Overloaded: Nothing was applied: the server is out of memory, the shard kept changing, or
                too much waits for SQL already.
        """
        return await self._set(self._request_io, item, user, liked, durability, self._together.put)

    async def like(self, item: Id, user: Id, *, durability: Durability = "behind") -> LikeResult:
        """``set(item, user, liked=True)``."""
        return await self._set(self._request_io, item, user, True, durability, self._together.put)

    async def unlike(self, item: Id, user: Id, *, durability: Durability = "behind") -> LikeResult:
        """``set(item, user, liked=False)``."""
        return await self._set(self._request_io, item, user, False, durability, self._together.put)

    def _in_sql(self, number: int, verdicts: Sequence[ChangeResult | None]) -> None:
        self._commit_groups[number].answer(verdicts)

    def _reopened(self, number: int) -> None:
        task = self._io.spawn(self._report(self._io, number))
        self._reports.add(task)
        task.add_done_callback(self._reports.discard)

    async def _can_replicate(self, number: int) -> None:
        key = self._shards[number].keys.barrier
        await self._client.barrier(self._copies, key).ready(key)

    async def _replicated(self, number: int, server: str) -> None:
        key = self._shards[number].keys.barrier
        await self._client.barrier(self._copies, key).confirm(server, key)

    def _joined(self, number: int, wanted: ChangeRequest) -> Awaitable[ChangeResult]:
        return self._commit_groups[number].join(wanted, self.options.commit_wait)

    async def poison(self, limit: int = 100) -> list[Poisoned]:
        """Changes that the database refuses, set aside with its words, the newest first.

        They stopped nobody else and left the journal; the cache shows what SQL has. Nobody tries them
        again, and they stay listed: mend the cause, like again, then delete the rows of
        ``fencepost_like_poison``. The log tells of them once a minute at most, and ``fencepost likes
        poison`` shows them.
        """
        return await self._poison(self._io, limit)

    async def status(self, item: Id, user: Id | None = None) -> LikeStatus:
        """One user's state of one item, and its count. What the cache does not know is loaded.

        Returns:
            ``LikeStatus(liked, count)``; ``liked`` is False without a user.

        Raises:
            UnknownItem: There is no such item.
            Refused, Unavailable, OutcomeUnknown, Overloaded: As for ``set``; no like was changed.
        """
        return await self._status(self._request_io, item, user)

    async def status_many(
        self, items: Iterable[ItemT], user: Id | None = None
    ) -> dict[ItemT, LikeStatus]:
        """The same of many items, in their order: one write and one round trip when all are warm.

        Items that do not exist are left out.
        """
        return await self._status_many(self._request_io, items, user)

    async def likers(self, item: Id, limit: int = 50, after: str | None = None) -> Page[Id]:
        """Who likes an item, the newest first.

        What is not in SQL yet leads the first page, so that one may be longer than ``limit``. Where more
        than 2,000 changes of the item wait, the rows are shown as they are. Where the rows have no time
        (``liked_at=None``) the list goes by id, and what led the first page may stand on a later one again.

        Args:
            item: The item's id.
            limit: 1 to 1,000 rows.
            after: The cursor of the page before; None begins.

        Returns:
            ``Page(items, after)``; ``after`` is None on the last page. Rows that come meanwhile
            move nothing below the cursor.

        Raises:
            Refused: The limit or the cursor is wrong.
            Unavailable: The database or the server can't be reached.
        """
        return await self._likers(self._request_io, item, limit, after)

    async def liked_by(self, user: Id, limit: int = 50, after: str | None = None) -> Page[Id]:
        """What a user likes, the newest first; each is verified, so none is shown that is not liked.

        What is not in SQL yet is shown where a hint tells of it (``LikeOptions(hints=True)``), and
        after its flush otherwise. Args, Returns and Raises as for ``likers``; a page may be shorter
        than ``limit`` where likes were just taken back.
        """
        return await self._liked_by(self._request_io, user, limit, after)

    async def invalidate(self, item: Id) -> None:
        """Call this after somebody wrote an item's rows past fencepost: they are read anew.

        What is owed to SQL is kept, and flushed before the item is read.
        """
        key, number = self._find(item)
        await lifecycle.invalidate(self._io, self._shards[number], key)

    async def forget_item(self, item: Id, remove: Callable[[], Any] | None = None) -> None:
        """Delete an item with its likes, and what the database refused of it, so that nothing brings them back.

        Args:
            item: The item's id.
            remove: Deletes the item's row and its likes in your own way (a plain or a coroutine
                function); None lets the store do it.

        Raises:
            Unavailable, Overloaded: Nothing was applied.
            OutcomeUnknown: It may be half done; call it again, that is harmless.
        """
        await self._forget_item(self._io, item, remove)

    async def forget_user(self, user: Id) -> int:
        """Take back all likes of a user who leaves, in the cache and in SQL; how many there were.

        What the database refused of the user (``poison()``) is deleted, too. A like of this user that
        comes meanwhile stays: stop those first.

        Raises:
            Refused: The database refuses to delete some; the message says how many, and all others are gone.
            Unavailable, OutcomeUnknown, Overloaded: It may be half done; call it again, that is harmless,
                and counts what was left.
        """
        return await self._forget_user(self._io, user)

    async def audit(
        self, sample: int | None = None, *, progress: Callable[[int], None] | None = None
    ) -> AuditReport:
        """Compare cache, journal, rows and counts, each item at one moment, while traffic runs.

        Args:
            sample: How many items, chosen by chance, and about as many of those that are owed to
                SQL; None is all.
            progress: Called after each item with how many were compared.

        Returns:
            ``AuditReport(items, differences)``; each ``Difference`` says where it comes from, as far
            as that shows.

        Raises:
            Unavailable: The database or the server can't be reached.
            Overloaded: Flushers kept coming between.
        """
        return await self._audit(self._io, sample, False, progress)

    async def repair(
        self, sample: int | None = None, *, progress: Callable[[int], None] | None = None
    ) -> AuditReport:
        """The same, and mend what is found: counts are set to their rows, wrong headers are dropped.

        Each is mended in the transaction that found it, so no flusher comes between. The report says
        what was found.
        """
        return await self._audit(self._io, sample, True, progress)

    async def backlog(self) -> Backlog:
        """How many items wait for their flush, and for how many seconds the oldest does."""
        return await self._backlog(self._io)

    async def drain(self, within: float = 10.0) -> int:
        """Flush everything now; how many items are left after ``within`` seconds.

        A database that hangs is not waited for any longer; by the sync face it is, as long as its
        driver waits.
        """
        until = self._io.now() + within

        async def flush(number: int, items: Sequence[str]) -> FlushReport:
            try:
                async with asyncio.timeout(until - self._io.now()):
                    return await self._flush(self._io, number, items)
            except TimeoutError:
                raise Unavailable(f"not flushed within {within:g} s") from None

        return await drain_all(self._io, self._shards, flush, self._flushing, within)

    @contextlib.asynccontextmanager
    async def flusher(self, *, drain: float = 5.0) -> AsyncIterator[FlushStats[FlushReport]]:
        """Flush in the background while the block runs; any number of processes may.

        Args:
            drain: Seconds that the end of the block may take to flush what is left; what is left
                then is logged, safe in the journal, and taken by the next flusher.
        """
        try:
            async with in_a_task(self.name, self._work(self._io)):
                yield self._flushing
        finally:
            await log_unflushed(self._shards[0], self.drain(drain))


class Likes(LikesBase):
    """The sync face of ``AsyncLikes``, for threads. Make it with ``Client.likes``."""

    def __init__(
        self, client: Client, name: str, *, store: LikeStore, options: LikeOptions | None = None
    ) -> None:
        super().__init__(client, name, store=store, options=options)
        self._io, self._client = client.port, client
        self._commit_groups = [
            GroupCommit(partial(self._commit_now, number), _GROUP_MAX, _PATIENCE)
            for number in range(self.options.shards)
        ]
        self._openings: list[GroupCommit[None, ShardEpoch | None]] = [
            GroupCommit(partial(self._open_now, number), _GROUP_MAX)
            for number in range(self.options.shards)
        ]
        self._lookups: GroupCommit[str, bool] = GroupCommit(
            lambda items: run_sync(self._look_up(self._io, items)), _GROUP_MAX
        )

    def _open_now(self, number: int, callers: Sequence[None]) -> list[ShardEpoch | None]:
        return run_sync(self._open_group(self._io, number, callers))

    async def _open_together(self, number: int) -> ShardEpoch | None:
        return self._openings[number].join(None, _OPEN)

    async def _is_there(self, item: str) -> bool:
        return self._lookups.join(item, self.options.load_limit)

    def _commit_now(self, number: int, wanted: Sequence[ChangeRequest]) -> Sequence[ChangeResult]:
        return run_sync(self._commit_group(self._io, number, wanted))

    def _reopened(self, number: int) -> None:
        self._io.spawn(self._report(self._io, number))

    async def _can_replicate(self, number: int) -> None:
        key = self._shards[number].keys.barrier
        self._client.barrier(self._copies, key).ready(key)

    async def _replicated(self, number: int, server: str) -> None:
        key = self._shards[number].keys.barrier
        self._client.barrier(self._copies, key).confirm(server, key)

    async def _joined(self, number: int, wanted: ChangeRequest) -> ChangeResult:
        return self._commit_groups[number].join(wanted, self.options.commit_wait)

    def check(self) -> None:
        """See ``AsyncLikes.check``."""
        run_sync(self._check(self._io))

    def set(
        self,
        item: Id,
        user: Id,
        *,
        liked: bool,
        durability: Durability = "behind",
    ) -> LikeResult:
        """See ``AsyncLikes.set``."""
        return run_sync(self._set(self._io, item, user, liked, durability))

    def like(self, item: Id, user: Id, *, durability: Durability = "behind") -> LikeResult:
        """See ``AsyncLikes.like``."""
        return run_sync(self._set(self._io, item, user, True, durability))

    def unlike(self, item: Id, user: Id, *, durability: Durability = "behind") -> LikeResult:
        """See ``AsyncLikes.unlike``."""
        return run_sync(self._set(self._io, item, user, False, durability))

    def poison(self, limit: int = 100) -> list[Poisoned]:
        """See ``AsyncLikes.poison``."""
        return run_sync(self._poison(self._io, limit))

    def status(self, item: Id, user: Id | None = None) -> LikeStatus:
        """See ``AsyncLikes.status``."""
        return run_sync(self._status(self._io, item, user))

    def status_many(
        self, items: Iterable[ItemT], user: Id | None = None
    ) -> dict[ItemT, LikeStatus]:
        """See ``AsyncLikes.status_many``."""
        return run_sync(self._status_many(self._io, items, user))

    def likers(self, item: Id, limit: int = 50, after: str | None = None) -> Page[Id]:
        """See ``AsyncLikes.likers``."""
        return run_sync(self._likers(self._io, item, limit, after))

    def liked_by(self, user: Id, limit: int = 50, after: str | None = None) -> Page[Id]:
        """See ``AsyncLikes.liked_by``."""
        return run_sync(self._liked_by(self._io, user, limit, after))

    def invalidate(self, item: Id) -> None:
        """See ``AsyncLikes.invalidate``."""
        key, number = self._find(item)
        run_sync(lifecycle.invalidate(self._io, self._shards[number], key))

    def forget_item(self, item: Id, remove: Callable[[], Any] | None = None) -> None:
        """See ``AsyncLikes.forget_item``."""
        run_sync(self._forget_item(self._io, item, remove))

    def forget_user(self, user: Id) -> int:
        """See ``AsyncLikes.forget_user``."""
        return run_sync(self._forget_user(self._io, user))

    def audit(
        self, sample: int | None = None, *, progress: Callable[[int], None] | None = None
    ) -> AuditReport:
        """See ``AsyncLikes.audit``."""
        return run_sync(self._audit(self._io, sample, False, progress))

    def repair(
        self, sample: int | None = None, *, progress: Callable[[int], None] | None = None
    ) -> AuditReport:
        """See ``AsyncLikes.repair``."""
        return run_sync(self._audit(self._io, sample, True, progress))

    def backlog(self) -> Backlog:
        """See ``AsyncLikes.backlog``."""
        return run_sync(self._backlog(self._io))

    def drain(self, within: float = 10.0) -> int:
        """See ``AsyncLikes.drain``."""
        return run_sync(self._drain(within))

    def _drain(self, within: float) -> Awaitable[int]:
        flush = partial(self._flush, self._io)
        return drain_all(self._io, self._shards, flush, self._flushing, within)

    @contextlib.contextmanager
    def flusher(self, *, drain: float = 5.0) -> Iterator[FlushStats[FlushReport]]:
        """See ``AsyncLikes.flusher``; here it is a thread."""
        try:
            with in_a_thread(self.name, self._work(self._io)):
                yield self._flushing
        finally:
            run_sync(log_unflushed(self._shards[0], self._drain(drain)))
