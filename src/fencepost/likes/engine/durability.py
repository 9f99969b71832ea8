"""The durability of a like for which the program has chosen none.

Such a like is written behind if its server has an append-only file. Otherwise a crash could lose it,
so it is committed before the reply. That commit uses another connection, and must not wait for the
caller's own transaction. In that case the like is written behind, and is flushed when the
transaction ends, whether it commits or rolls back.
"""

import contextlib
import re
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from fencepost import _transactions as transactions
from fencepost._core import sql_limits
from fencepost._core.aio import running_loop
from fencepost._core.port import Port, run_sync
from fencepost._core.text import printable
from fencepost._transactions import Transaction
from fencepost.errors import Denied, FencepostError, ServerError
from fencepost.journal.protocol import ask_server
from fencepost.likes.engine.flushing import Flushing
from fencepost.likes.engine.shards import ShardSet
from fencepost.likes.engine.waits import Waits
from fencepost.likes.protocol.shard import Shard
from fencepost.wire.eviction import EvictionGuard
from fencepost.wire.handshake import fields_of, may_lose_likes
from fencepost.wire.trust import Trust

_TEST_NAMESPACE: Final = re.compile(r"test-[0-9a-f]{16}-")  # On the server of FENCEPOST_TEST_URL.
_SLOWER_MODE: Final = (
    "the server shows no append-only file, so each like waits for its SQL commit, and fails while "
    "the database is down. If you can configure the server, run CONFIG SET appendonly yes, and once "
    "INFO persistence shows that the rewrite has ended, put `appendonly yes` in its configuration. "
    'Otherwise pass durability="committed" to likes() or reactions(), or in Django\'s OPTIONS of this '
    'entry, which ends this warning. durability="behind" is faster, but a crash then loses the likes '
    "that have not been flushed, usually those of the last second"
)


class DefaultDurability:
    """Decides when a like must be committed. ``volatile`` has the servers that could lose one."""

    def __init__(self, shards: ShardSet, flushing: Flushing, trust: Trust, waits: Waits) -> None:
        self._is_exempt = bool(shards.options.durability or _TEST_NAMESPACE.match(shards.namespace))
        self.volatile = set[str]() if self._is_exempt else trust.lose_likes
        self._shards = shards
        self._flushing = flushing
        self._waits = waits
        self._has_warned = False

    def must_commit(self, shard: Shard) -> bool:
        """Return whether a shard's server could lose a like. Log the first time that it could."""
        if (known := shard.known) is None:
            return True
        is_volatile = known.server.partition(":")[0] in self.volatile
        if is_volatile and not self._has_warned:
            self._warn()
        return is_volatile

    def blockers(self, item: str) -> Sequence[Transaction] | None:
        """Return the caller's transactions that could block a commit, or None if nothing could."""
        if (caller := self._waits.caller) is None:
            own = transactions.of_context(self._waits.io)
            return [*filter(_may_block, own + transactions.unclaimed(own))] or None
        found = caller.blockers(own=True)
        # The transaction of a test has no end to wait for.
        return found if found or caller.may_hold_locks([self._shards.store.item_id(item)]) else None

    def may_be_unrelated(self, blockers: Sequence[Transaction]) -> bool:
        """Return whether a brief attempt to commit is worthwhile, because all blockers are unclaimed.

        They may then belong to other requests. On SQLite, they would block it all the same. Nothing
        limits how long a hook or a custom store could wait for them.
        """
        runs_code = getattr(self._shards.adapter.tables, "on_flush", True) is not None
        if runs_code or self._waits.caller is not None:
            return False
        own = transactions.of_context(self._waits.io)
        return not any(each in own or _on_sqlite(each) for each in blockers)

    def blockers_of_hook(self) -> Sequence[Transaction]:
        """Return the caller's transactions in other databases, if the hook could wait for them."""
        caller = self._waits.caller
        return () if caller is None else caller.blockers(own=False)

    def save_after(self, blockers: Sequence[Transaction], number: int, item: str) -> None:
        """Flush an item of a shard as soon as all of the transactions have ended."""
        waits = self._waits
        loop = running_loop()
        flush = partial(self._flush, number, item)

        def save() -> None:
            if waiting := next((each for each in blockers if each.is_open), None):
                waiting.after_end(save)
            elif not waits.is_async:
                run_sync(flush())
            elif not transactions.run_on_loop(loop, flush) and loop and loop is running_loop():
                waits.spawn(flush())  # A sync transaction has ended on the event loop.

        save()

    async def check_servers(self, io: Port, guard: EvictionGuard) -> None:
        """Raise the error that a like would get from any server, and report the slower mode."""
        shards = self._shards
        may_lose = False
        for number in {shards.server_of(n): n for n in range(len(shards))}.values():
            info = {}
            with contextlib.suppress(ServerError, Denied):
                info = fields_of(await ask_server(io, shards[number], "INFO"))
            if policy := info.get("maxmemory_policy"):
                guard.check_feature("likes", "the server", policy)
            may_lose |= may_lose_likes(info)
        if may_lose and not self._is_exempt:
            self._warn()

    async def _flush(self, number: int, item: str) -> None:
        seconds = self._shards.options.commit_wait
        try:
            with sql_limits.within(seconds):
                await self._waits.within(seconds, self._flushing.flush(number, [item]))
        except (FencepostError, TimeoutError) as error:
            self._shards.warn("a like stays pending until the next flush: %s", printable(error))

    def _warn(self) -> None:
        self._has_warned = True
        self._shards.warn(_SLOWER_MODE)


def _may_block(transaction: Any) -> bool:
    """Return whether a transaction may hold a lock. On SQLite, one that has only read does too."""
    return transaction.may_block_others or _on_sqlite(transaction)


def _on_sqlite(transaction: Any) -> bool:
    connections = (each.user() for each in getattr(transaction, "connections", [transaction]))
    autocommits = transactions.sqlalchemy_adapter().autocommits
    return any(c and c.dialect.name == "sqlite" and not autocommits(c) for c in connections)
