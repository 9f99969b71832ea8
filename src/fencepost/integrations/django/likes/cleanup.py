"""Updates Redis after the ORM has committed deletions.

SQL is already right at that point. If the update never happens, a cached item is out of date until
it expires or Redis restarts, and a flush drops or dead-letters the pending changes.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import contextlib
import logging
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import compress
from typing import Any

from fencepost._core import commands
from fencepost._core.background import BackgroundThread, FailureLog
from fencepost._core.keys import shard_number, user_of
from fencepost._core.port import run_sync
from fencepost.errors import ClientClosed, FencepostError, Refused
from fencepost.integrations.django.like_deletions import Deletions
from fencepost.integrations.django.like_models import batches
from fencepost.journal.protocol import TRANSIENT_ERRORS, all_dirty
from fencepost.likes import Likes
from fencepost.likes.protocol import lifecycle
from fencepost.likes.store import MAX_DEAD_LETTERS


class Cleanup:
    """Applies deletions to one like cache, and retries them in a thread during an outage."""

    def __init__(self, likes: Likes) -> None:
        self._likes, self._io, self._store = likes, likes._io, likes._store
        self._failed: deque[Deletions] = deque()
        self._log = FailureLog(
            f"likes {likes.name!r}: updating the cache after an ORM change",
            logging.getLogger("fencepost.likes"),
        )
        self.thread = BackgroundThread("fencepost-deletions", self._retry, failure_log=self._log)

    def submit(self, deletions: Deletions) -> None:
        """Apply the deletions. A failure is only logged, because the caller has committed."""
        try:
            run_sync(self._apply(deletions))
        except FencepostError as error:
            self._log.failed(error)
            if isinstance(error, TRANSIENT_ERRORS):
                # By the time of a retry, a new item may have the same id. It must keep its likes.
                changed = deletions.items | deletions.changed
                self._failed.append(replace(deletions, items=set(), changed=changed))
                self.thread.start()

    def _retry(self) -> float | None:
        if not self._failed:
            return None
        with contextlib.suppress(Refused, ClientClosed):
            run_sync(self._apply(self._failed[0]))
        self._failed.popleft()
        return 0

    async def _apply(self, deletions: Deletions) -> None:
        likes, io, store = self._likes, self._io, self._store
        items, users = (
            _keys(store.item_key, deletions.items),
            _keys(store.user_key, deletions.users),
        )
        # Pending likes go first. Once their item is uncached, a read would try to flush them.
        for user in await self._with_pending_changes(users):
            await likes._forget_user(io, store.user_id(user))
        for batch in batches(items | _keys(store.item_key, deletions.changed)):
            await self._invalidate(batch, items)
        if not items and not users:
            return
        shard_id = likes._shards[0].shard_id
        letters = await io.call(store.poison, shard_id, MAX_DEAD_LETTERS)
        for item_id in deletions.items & {letter.item for letter in letters}:
            await io.call(store.forget_poison, shard_id, item_id, None)
        for user_id in deletions.users & {letter.user for letter in letters}:
            await io.call(store.forget_poison, shard_id, None, user_id)

    async def _with_pending_changes(self, users: set[str]) -> set[str]:
        """Search the journals once, however many users were deleted."""
        found: set[str] = set()
        for shard in self._likes._shards if users else ():
            for batch in batches(await all_dirty(self._io, shard)):
                calls = [commands.read("HKEYS", shard.keys.journal(item)) for item in batch]
                for fields in await self._io.all(calls):
                    found |= users.intersection(user_of(field.decode()) for field in fields)
        return found

    async def _invalidate(self, items: list[str], deleted: set[str]) -> None:
        likes, io = self._likes, self._io
        shards = {item: likes._shards[shard_number(item, len(likes._shards))] for item in items}
        if gone := [item for item in items if item in deleted]:
            calls = [commands.read("EXISTS", shards[item].keys.journal(item)) for item in gone]
            for item in compress(gone, await io.all(calls)):
                number = shards[item].shard_id.shard
                likes._known[number] = await lifecycle.write_tombstone(
                    io, shards[item], likes._known[number], item
                )
        # This removes the tombstones too, so that an id can be used again at once.
        await io.all([shard.invalidate_call(item) for item, shard in shards.items()])


def _keys(convert: Callable[[Any], str], ids: Iterable[Any]) -> set[str]:
    keys = set()
    for each in ids:
        with contextlib.suppress(Refused):  # Redis has nothing under an id that likes reject.
            keys.add(convert(each))
    return keys
