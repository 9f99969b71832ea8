"""The like APIs for Django models. Every call takes model instances as well as their keys."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cached_property, partial
from typing import Any, Final, TypeVar

from asgiref.sync import sync_to_async
from django.db import transaction

from fencepost._context import SyncContext
from fencepost._core.port import run_sync
from fencepost.errors import Refused
from fencepost.integrations.django import like_deletions
from fencepost.integrations.django.likes.arguments import (
    Arguments,
    Item,
    User,
    by_argument,
    id_of,
    resolve,
)
from fencepost.integrations.django.likes.atomic import AtomicBlock
from fencepost.integrations.django.likes.store import ModelStore
from fencepost.likes import AsyncLikes, Durability, LikeOptions, LikeResult, Likes, LikeStatus, Page
from fencepost.likes.base import LikesBase, engine_of
from fencepost.likes.engine.assembly import LikeEngine
from fencepost.likes.engine.fallback import FAILURES

M = TypeVar("M")
_NO_LIKES: Final = LikeStatus(False, 0)


class ModelLikes(Likes):
    """``Likes`` for Django models, which also works inside transactions. Use ``get_likes``."""

    _store: ModelStore

    def __init__(
        self,
        client: SyncContext,
        name: str,
        *,
        store: ModelStore,
        options: LikeOptions | None = None,
    ) -> None:
        self.caller = AtomicBlock(store)
        engine = LikeEngine.for_threads(client, name, store, options, self.caller)
        LikesBase.__init__(self, engine)

    def blocked_likes_of(self, user: Any, saved: Iterable[Any]) -> int | None:
        """Count a user's likes if removing them could wait for the caller. Otherwise return None.

        ``saved`` are the items of the user's rows.
        """
        in_transaction = self._engine.transaction
        return None if in_transaction is None else in_transaction.blocked_likes_of(user, saved)

    @cached_property
    def _ids(self) -> Arguments:
        return Arguments(self._store.schema)

    def set(
        self, item: Item, user: User, *, liked: bool, durability: Durability | None = None
    ) -> LikeResult:
        """Set whether a user likes an item. Return the new state and count."""
        user_id = self._ids.user(user)
        return super().set(self._ids.item(item), user_id, liked=liked, durability=durability)

    def like(self, item: Item, user: User, *, durability: Durability | None = None) -> LikeResult:
        """Add a user's like to an item, unless it exists. Return the new state and count."""
        user_id = self._ids.user(user)
        return super().like(self._ids.item(item), user_id, durability=durability)

    def unlike(self, item: Item, user: User, *, durability: Durability | None = None) -> LikeResult:
        """Remove a user's like from an item, if it exists. Return the new state and count."""
        user_id = self._ids.user(user)
        return super().unlike(self._ids.item(item), user_id, durability=durability)

    def status(self, item: Item, user: User | None = None) -> LikeStatus:
        """Return an item's like count and whether ``user``, who may be anonymous, likes it."""
        user_id = self._ids.viewer(user)
        return super().status(self._ids.item(item), user_id)

    def status_many(self, items: Iterable[M], user: User | None = None) -> dict[M, LikeStatus]:
        """Return the status of each item that exists, keyed by the instances or ids in ``items``."""
        given = self._ids.items(items)
        user_id = self._ids.viewer(user)
        return by_argument(given, super().status_many([key for _, key in given], user_id))

    def preload(
        self,
        items: Iterable[Item] | None = None,
        *,
        progress: Callable[[int, int], None] | None = None,
    ) -> int:
        """Cache the given items, or the whole table, now. Return the number of items cached."""
        if items is None:
            return super().preload(progress=progress)
        given = self._ids.items(items)
        return super().preload([key for _, key in given], progress=progress)

    def likers(self, item: Item, limit: int = 50, after: str | None = None) -> Page[Any]:
        """Return a page with the ids of the users who like an item, newest first."""
        return super().likers(self._ids.item(item), limit, after)

    def liked_by(
        self, user: User, limit: int = 50, after: str | None = None, *, pending: bool | None = None
    ) -> Page[Any]:
        """Return a page with the ids of the items that a user likes, newest first."""
        user_id = self._ids.user(user)
        return super().liked_by(user_id, limit, after, pending=pending)

    def likers_many(self, items: Iterable[M], limit: int = 3) -> dict[M, list[Any]]:
        """Return the ids of each item's newest likers, keyed by the instances or ids in ``items``."""
        given = self._ids.items(items)
        return by_argument(given, super().likers_many([key for _, key in given], limit))

    def count_liked_by(self, user: User) -> int:
        """Return the number of items that a user likes, including pending changes."""
        user_id = self._ids.user(user)
        return super().count_liked_by(user_id)

    def invalidate(self, item: Item) -> None:
        """Drop an item from the cache. Call this after changing its rows directly in SQL."""
        super().invalidate(self._ids.item(item))

    def replay_dead_letters(self, item: Item | None = None, user: User | None = None) -> int:
        """Save all dead letters, or those of an item or a user. Return how many were saved."""
        user_id = self._ids.user(user)
        return super().replay_dead_letters(self._ids.item(item), user_id)

    def discard_dead_letters(self, item: Item | None = None, user: User | None = None) -> int:
        """Delete all dead letters, or those of an item or a user. Return how many there were."""
        user_id = self._ids.user(user)
        return super().discard_dead_letters(self._ids.item(item), user_id)

    def attach(
        self, objects: Iterable[M], user: Any = None, *, to_attr: str = "like_status"
    ) -> list[M]:
        """Give each object a ``LikeStatus`` with its count and the user's like. Return the objects.

        Cached items take one round trip in total. While Redis cannot be used, the statuses come from
        SQL and lack the pending changes.

        Args:
            objects: A queryset, a paginator's page or a list of the item model's instances.
            user: A user, its id, an anonymous user or None.
            to_attr: The attribute to set. The model must not have one of this name.
        """
        page = _Page(self._store, objects, user, to_attr)
        try:
            return page.attach(self.status_many(page.items, page.user))
        except FAILURES as error:
            return page.attach_from_sql(self._engine, error)

    def forget_item(self, item: Item, remove: Callable[[], Any] | None = None) -> None:
        """Delete an item's likes, and then delete the item as ``Model.delete()`` does.

        Args:
            item: The item or its id.
            remove: A function that deletes the item and its like rows instead.
        """
        store = self._store
        item = store.item_id(store.item_key(self._ids.item(item)))
        if not store.in_transaction():
            super().forget_item(item, remove)
            return
        (remove or partial(store.remove_item, self._shards.home.shard_id, item))()
        like_deletions.after_commit(store.schema, partial(submit_deletions, self), items=[item])

    def forget_user(self, user: User) -> int:
        """Remove a user's likes and dead letters, but keep the user. Return the likes removed."""
        store = self._store
        schema = store.schema
        user = store.user_id(store.user_key(self._ids.user(user)))
        if not store.in_transaction():
            return super().forget_user(user)
        removed = self.blocked_likes_of(user, schema.item_ids(schema.likes(users=[user])))
        if removed is None:
            return super().forget_user(user)
        saved = like_deletions.lock_liked_items(schema, [user])
        schema.add_to_counts(saved, -1)
        schema.remove(schema.likes(users=[user]))
        like_deletions.after_commit(schema, partial(submit_deletions, self), changed=saved)
        transaction.on_commit(partial(super().forget_user, user), schema.using)
        return removed


class AsyncModelLikes(AsyncLikes):
    """``AsyncLikes`` for Django models. Use ``get_async_likes``."""

    _store: ModelStore

    @cached_property
    def _ids(self) -> Arguments:
        return Arguments(self._store.schema)

    async def set(
        self, item: Item, user: User, *, liked: bool, durability: Durability | None = None
    ) -> LikeResult:
        """Set whether a user likes an item. Return the new state and count."""
        user_id = await resolve(self._ids.user, user)
        return await super().set(self._ids.item(item), user_id, liked=liked, durability=durability)

    async def like(
        self, item: Item, user: User, *, durability: Durability | None = None
    ) -> LikeResult:
        """Add a user's like to an item, unless it exists. Return the new state and count."""
        user_id = await resolve(self._ids.user, user)
        return await super().like(self._ids.item(item), user_id, durability=durability)

    async def unlike(
        self, item: Item, user: User, *, durability: Durability | None = None
    ) -> LikeResult:
        """Remove a user's like from an item, if it exists. Return the new state and count."""
        user_id = await resolve(self._ids.user, user)
        return await super().unlike(self._ids.item(item), user_id, durability=durability)

    async def status(self, item: Item, user: User | None = None) -> LikeStatus:
        """Return an item's like count and whether ``user``, who may be anonymous, likes it."""
        user_id = await resolve(self._ids.viewer, user)
        return await super().status(self._ids.item(item), user_id)

    async def status_many(
        self, items: Iterable[M], user: User | None = None
    ) -> dict[M, LikeStatus]:
        """Return the status of each item that exists, keyed by the instances or ids in ``items``."""
        given = await resolve(self._ids.items, items)
        user_id = await resolve(self._ids.viewer, user)
        return by_argument(given, await super().status_many([key for _, key in given], user_id))

    async def preload(
        self,
        items: Iterable[Item] | None = None,
        *,
        progress: Callable[[int, int], None] | None = None,
    ) -> int:
        """Cache the given items, or the whole table, now. Return the number of items cached."""
        if items is None:
            return await super().preload(progress=progress)
        given = await resolve(self._ids.items, items)
        return await super().preload([key for _, key in given], progress=progress)

    async def likers(self, item: Item, limit: int = 50, after: str | None = None) -> Page[Any]:
        """Return a page with the ids of the users who like an item, newest first."""
        return await super().likers(self._ids.item(item), limit, after)

    async def liked_by(
        self, user: User, limit: int = 50, after: str | None = None, *, pending: bool | None = None
    ) -> Page[Any]:
        """Return a page with the ids of the items that a user likes, newest first."""
        user_id = await resolve(self._ids.user, user)
        return await super().liked_by(user_id, limit, after, pending=pending)

    async def likers_many(self, items: Iterable[M], limit: int = 3) -> dict[M, list[Any]]:
        """Return the ids of each item's newest likers, keyed by the instances or ids in ``items``."""
        given = await resolve(self._ids.items, items)
        return by_argument(given, await super().likers_many([key for _, key in given], limit))

    async def count_liked_by(self, user: User) -> int:
        """Return the number of items that a user likes, including pending changes."""
        user_id = await resolve(self._ids.user, user)
        return await super().count_liked_by(user_id)

    async def invalidate(self, item: Item) -> None:
        """Drop an item from the cache. Call this after changing its rows directly in SQL."""
        await super().invalidate(self._ids.item(item))

    async def replay_dead_letters(self, item: Item | None = None, user: User | None = None) -> int:
        """Save all dead letters, or those of an item or a user. Return how many were saved."""
        user_id = await resolve(self._ids.user, user)
        return await super().replay_dead_letters(self._ids.item(item), user_id)

    async def discard_dead_letters(self, item: Item | None = None, user: User | None = None) -> int:
        """Delete all dead letters, or those of an item or a user. Return how many there were."""
        user_id = await resolve(self._ids.user, user)
        return await super().discard_dead_letters(self._ids.item(item), user_id)

    async def forget_item(self, item: Item, remove: Callable[[], Any] | None = None) -> None:
        """Delete an item's likes, and then delete the item as ``Model.delete()`` or ``remove`` does."""
        await super().forget_item(self._ids.item(item), remove)

    async def forget_user(self, user: User) -> int:
        """Remove a user's likes and dead letters, but keep the user. Return the likes removed."""
        user_id = await resolve(self._ids.user, user)
        return await super().forget_user(user_id)

    async def attach(
        self, objects: Iterable[M], user: Any = None, *, to_attr: str = "like_status"
    ) -> list[M]:
        """Give each object a ``LikeStatus`` with its count and the user's like. Return the objects.

        Cached items take one round trip in total. While Redis cannot be used, the statuses come from
        SQL and lack the pending changes.

        Args:
            objects: A queryset, a paginator's page or a list of the item model's instances.
            user: A user, its id, an anonymous user or None.
            to_attr: The attribute to set. The model must not have one of this name.
        """
        # A queryset and request.user are lazy, so reading them may query the database.
        page = await sync_to_async(lambda: _Page(self._store, objects, user, to_attr))()
        try:
            return page.attach(await self.status_many(page.items, page.user))
        except FAILURES as error:
            return await sync_to_async(page.attach_from_sql)(self._engine, error)


def submit_deletions(likes: ModelLikes, deletions: like_deletions.Deletions) -> None:
    """Update Redis after the ORM has committed deletions."""
    cleanup = engine_of(likes).deletions
    run_sync(cleanup.submit(deletions.items, deletions.users, deletions.changed))


def forget_all(likes: ModelLikes) -> None:
    """Empty the like cache of a database that was emptied."""
    run_sync(engine_of(likes).deletions.forget_all())


class _Page:
    """The validated arguments of ``attach``."""

    def __init__(self, store: ModelStore, objects: Iterable[Any], user: Any, to_attr: str) -> None:
        self._store = store
        schema = store.schema
        if hasattr(schema.item_model, to_attr):
            raise Refused(
                f"to_attr={to_attr!r} is already an attribute of the model; choose another"
            )
        self._objects, self._to_attr = list(objects), to_attr
        self._ids = [id_of(schema.item_model, schema.target, each) for each in self._objects]
        self.items = [each for each in self._ids if each is not None]
        user = Arguments(schema).viewer(user)
        self.user = None if user is None else store.user_id(store.user_key(user))

    def attach(self, statuses: Mapping[Any, LikeStatus]) -> list[Any]:
        for instance, item in zip(self._objects, self._ids, strict=True):
            setattr(instance, self._to_attr, statuses.get(item, _NO_LIKES))
        return self._objects

    def attach_from_sql(self, engine: LikeEngine, error: Exception) -> list[Any]:
        read = partial(AtomicBlock(self._store).statuses, {i: {} for i in self.items}, self.user)
        return self.attach(
            engine.fallback.on_own_connection(engine.waits.io, self.items, read, error)
        )
