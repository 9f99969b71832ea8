"""The like APIs for Django models."""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, TypeVar

from asgiref.sync import sync_to_async
from django.db import models, transaction

from fencepost._context import SyncContext
from fencepost._core.port import run_sync
from fencepost._core.text import printable
from fencepost.errors import Refused, UnknownItem
from fencepost.integrations.django import like_deletions
from fencepost.integrations.django.likes import queries
from fencepost.integrations.django.likes.atomic import AtomicBlock
from fencepost.integrations.django.likes.store import ModelStore
from fencepost.likes import AsyncLikes, LikeOptions, Likes, LikeStatus
from fencepost.likes.base import LikesBase, engine_of
from fencepost.likes.engine.assembly import LikeEngine
from fencepost.likes.engine.fallback import FAILURES
from fencepost.likes.store import Id
from fencepost.observe import LogLimit

M = TypeVar("M")
log = logging.getLogger("fencepost.likes")
_fallback_log: Final = LogLimit(interval=60.0)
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
        engine = LikeEngine.for_threads(client, name, store, options, AtomicBlock(store))
        LikesBase.__init__(self, engine)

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
            return page.attach_from_sql(error)

    def forget_item(self, item: Id, remove: Callable[[], Any] | None = None) -> None:
        """Delete an item's likes, and then delete the item as ``Model.delete()`` does.

        Args:
            item: The item id.
            remove: A function that deletes the item and its like rows instead.
        """
        store = self._store
        if not store.in_transaction():
            super().forget_item(item, remove)
            return
        item = store.item_id(store.item_key(item))
        (remove or partial(store.remove_item, self._shards[0].shard_id, item))()
        like_deletions.after_commit(store.schema, partial(submit_deletions, self), items=[item])

    def forget_user(self, user: Id) -> int:
        """Remove a user's likes and dead letters, but keep the user. Return the likes removed."""
        store = self._store
        schema = store.schema
        caller = self._engine.transaction
        if caller is None or not store.in_transaction():
            return super().forget_user(user)
        user = store.user_id(store.user_key(user))
        removed = caller.blocked_likes_of(user, schema.item_ids(schema.likes(users=[user])))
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
            return await sync_to_async(page.attach_from_sql)(error)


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
        self._schema = schema = store.schema
        if hasattr(schema.item_model, to_attr):
            raise Refused(
                f"to_attr={to_attr!r} is already an attribute of the model; choose another"
            )
        self._objects, self._to_attr = list(objects), to_attr
        self._ids = [_id_of(schema.item_model, schema.target, each) for each in self._objects]
        self.items = [each for each in self._ids if each is not None]
        if isinstance(user, models.Model):
            user = (
                _id_of(schema.user.related_model, schema.user.target_field, user)
                if schema.user.is_relation
                else schema.user.to_python(user.pk)
            )
        elif getattr(user, "is_anonymous", False):
            user = None
        self.user = None if user is None else store.user_id(store.user_key(user))

    def attach(self, statuses: Mapping[Any, LikeStatus]) -> list[Any]:
        for instance, item in zip(self._objects, self._ids, strict=True):
            setattr(instance, self._to_attr, statuses.get(item, _NO_LIKES))
        return self._objects

    def attach_from_sql(self, error: Exception) -> list[Any]:
        for item in self.items:
            with contextlib.suppress(UnknownItem):
                self._store.item_key(item)  # An invalid id is the caller's error.
        name = self._schema.name
        if _fallback_log.due(time.monotonic(), (name, type(error))):
            message = "likes %r: attach() is reading SQL without the pending changes: %s"
            log.warning(message, name, printable(error))
        return self.attach(
            queries.statuses(self._schema, {item: {} for item in self.items}, self.user)
        )


def _id_of(model: Any, target: Any, instance: Any) -> Any:
    model = model._meta.concrete_model  # noqa: SLF001
    if not isinstance(instance, model):
        raise Refused(f"attach() expected a {model.__name__}, got {type(instance).__name__}")
    return getattr(instance, target.attname)
