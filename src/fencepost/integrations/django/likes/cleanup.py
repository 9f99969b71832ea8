"""Updates Redis after the ORM has committed deletions.

SQL is already right at that point. If the update never happens, a cached item is out of date until
it expires or Redis restarts, and a flush drops or dead-letters the pending changes.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterable
from itertools import compress
from typing import Any

from fencepost._core import commands
from fencepost._core.iterables import batches
from fencepost._core.keys import shard_number, user_of
from fencepost._core.port import Port, run_sync
from fencepost.errors import FencepostError, Refused
from fencepost.integrations.django.like_deletions import Deletions
from fencepost.journal.protocol import TRANSIENT_ERRORS, all_dirty
from fencepost.likes import Likes
from fencepost.likes.protocol import layout, lifecycle
from fencepost.likes.store import MAX_DEAD_LETTERS
from fencepost.wire.owed import Entries, Owed
from fencepost.wire.retry import with_fallback

log = logging.getLogger("fencepost.likes")


class Cleanup:
    """Applies deletions to one like cache, and owes them during an outage."""

    def __init__(self, likes: Likes) -> None:
        self._likes, self._store = likes, likes._store
        self._owed = Owed(f"likes {likes.name!r}", log, self._retry, lambda _: None)

    def submit(self, deletions: Deletions) -> None:
        """Apply the deletions. A failure is only logged, because the caller has committed."""
        try:
            with with_fallback():
                run_sync(self._apply(self._likes._io, deletions))
        except FencepostError as error:
            if not isinstance(error, TRANSIENT_ERRORS):
                self._owed.log_loss(error)
                return
            entries = [("item", each) for each in deletions.items | deletions.changed]
            entries += [("user", each) for each in deletions.users]
            self._likes._client.health.owe(self._owed, dict.fromkeys(entries), error)

    def forget_all(self) -> None:
        """Drop the cached state, pending changes and dead letters of a database that was emptied."""
        likes, io = self._likes, self._likes._io
        try:
            likes.check()  # It fails if the pending changes belong to another database.
            pending = [key for shard in likes._shards for key in run_sync(all_dirty(io, shard))]
            rejected = {letter.item for letter in likes.dead_letters(MAX_DEAD_LETTERS)}
            items = {*map(self._store.item_id, pending), *rejected}
            run_sync(self._apply(io, Deletions(likes.name, self.submit, items)))
            likes.invalidate_all()
        except FencepostError as error:
            log.warning("the like cache %r could not be emptied: %s", likes.name, error)

    async def _retry(self, io: Port, entries: Entries) -> None:
        # By now, a new item may have the id of a deleted one. It must keep its likes.
        changed = {each for kind, each in entries if kind == "item"}
        users = {each for kind, each in entries if kind == "user"}
        await self._apply(
            io, Deletions(self._likes.name, self.submit, changed=changed, users=users)
        )

    async def _apply(self, io: Port, deletions: Deletions) -> None:
        likes, store = self._likes, self._store
        items, users = (
            _keys(store.item_key, deletions.items),
            _keys(store.user_key, deletions.users),
        )
        # Pending likes go first. Once their item is uncached, a read would try to flush them.
        for user in await self._with_pending_changes(io, users):
            await likes._forget_user(io, store.user_id(user))
        for batch in batches(items | _keys(store.item_key, deletions.changed)):
            await self._invalidate(io, batch, items)
        if not items and not users:
            return
        shard_id = likes._shards[0].shard_id
        letters = await io.call(store.poison, shard_id, MAX_DEAD_LETTERS)
        for item_id in deletions.items & {letter.item for letter in letters}:
            await io.call(store.forget_poison, shard_id, item_id, None)
        for user_id in deletions.users & {letter.user for letter in letters}:
            await io.call(store.forget_poison, shard_id, None, user_id)

    async def _with_pending_changes(self, io: Port, users: set[str]) -> set[str]:
        """Search the journals once, however many users were deleted."""
        found: set[str] = set()
        for shard in self._likes._shards if users else ():
            for batch in batches(await all_dirty(io, shard)):
                calls = [commands.read("HKEYS", shard.keys.journal(item)) for item in batch]
                for fields in await io.all(calls):
                    found |= users.intersection(user_of(field.decode()) for field in fields)
        return found

    async def _invalidate(self, io: Port, items: list[str], deleted: set[str]) -> None:
        likes = self._likes
        shards = {item: likes._shards[shard_number(item, len(likes._shards))] for item in items}
        if gone := [item for item in items if item in deleted]:
            calls = [commands.read("EXISTS", shards[item].keys.journal(item)) for item in gone]
            for item in compress(gone, await io.all(calls)):
                await lifecycle.discard(io, shards[item], item)
        await layout.drop(io, [(shard, item) for item, shard in shards.items()])


def _keys(convert: Callable[[Any], str], ids: Iterable[Any]) -> set[str]:
    keys = set()
    for each in ids:
        with contextlib.suppress(Refused):  # Redis has nothing under an id that likes reject.
            keys.add(convert(each))
    return keys
