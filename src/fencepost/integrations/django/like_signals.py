"""Keeps likes right when the ORM deletes items and users.

Django applies ``on_delete`` as usual. The receivers lock rows and adjust counts in the same
transaction, and Redis is updated only after the commit. The like model itself has no receiver, so
Django still deletes an item's likes with one statement.
"""

# Django documents Model._meta as public API.
# ruff: noqa: SLF001

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, models
from django.db.models.signals import post_delete, post_save, pre_delete

from fencepost.integrations.django.clients import project_settings
from fencepost.integrations.django.like_models import LikeModels

_CASCADES: Final = (models.CASCADE, getattr(models, "DB_CASCADE", models.CASCADE))
_receivers: Final = contextlib.ExitStack()


@dataclass
class Deletions:
    """An ``on_commit`` callback that updates Redis for a transaction's deletions.

    Attributes:
        name: The like cache.
        items: Deleted items.
        users: Deleted users.
        changed: Items that the deleted users liked.
    """

    name: str
    items: set[Any] = field(default_factory=set)
    users: set[Any] = field(default_factory=set)
    changed: set[Any] = field(default_factory=set)

    def __call__(self) -> None:
        """Update Redis now, or in the background if it is unreachable."""
        from fencepost.integrations.django.likes import get_likes

        get_likes(self.name)._cleanup.submit(self)


def connect(setting: str = "FENCEPOST", **_: object) -> None:
    """Connect receivers for the configured models, in place of any earlier ones."""
    if setting != "FENCEPOST":
        return
    _receivers.close()
    with contextlib.suppress(ImproperlyConfigured):  # The system check reports it.
        for schema in map(LikeModels, project_settings().get("LIKES", ())):
            _listen(pre_delete, schema, schema.item, _before_item_delete)
            _listen(post_delete, schema, schema.item, _after_item_delete)
            if not schema.user.is_relation:
                continue
            _listen(post_save, schema, schema.user, _after_user_save)
            if schema.user.remote_field.on_delete is not models.DO_NOTHING:
                _listen(pre_delete, schema, schema.user, _before_user_delete)
                _listen(post_delete, schema, schema.user, _after_user_delete)


def _listen(signal: Any, schema: LikeModels, key: Any, handler: Callable[..., None]) -> None:
    """Call ``handler`` for the model that a foreign key refers to, and for its proxies."""

    def receiver(instance: Any, using: str, created: bool = True, **_: object) -> None:
        if created and using == schema.using:
            handler(schema, instance)

    target = key.related_model._meta.concrete_model
    for model in apps.get_models():
        # Deleting a child model sends a signal for its parent too, but saving it does not.
        if model._meta.concrete_model is target or (
            signal is post_save and issubclass(model, target)
        ):
            signal.connect(receiver, model, weak=False)
            _receivers.callback(signal.disconnect, receiver, model)


def _id(key: Any, instance: Any) -> Any:
    return key.to_python(getattr(instance, key.target_field.attname))


def _before_item_delete(schema: LikeModels, instance: Any) -> None:
    # Otherwise a flush could insert a like between the deletion of the likes and that of the item.
    schema.lock_items([_id(schema.item, instance)])


def _after_item_delete(schema: LikeModels, instance: Any) -> None:
    after_commit(schema, items=[_id(schema.item, instance)])


def _before_user_delete(schema: LikeModels, instance: Any) -> None:
    items = lock_liked_items(schema, _id(schema.user, instance))
    if schema.user.remote_field.on_delete in _CASCADES:
        schema.add_to_counts(items, -1)
    vars(instance)[f"_liked_{schema.name}"] = items


def _after_user_delete(schema: LikeModels, instance: Any) -> None:
    items = vars(instance).pop(f"_liked_{schema.name}", ())
    after_commit(schema, users=[_id(schema.user, instance)], changed=items)


def lock_liked_items(schema: LikeModels, user: Any) -> set[Any]:
    """Return the items that a user likes in SQL. No flush can change that until the commit."""
    rows = schema.likes(users=[user]).values_list(schema.item.attname, flat=True)
    if not schema.connection.features.has_select_for_update:
        # SQLite waits for its write lock only if the transaction has not read anything yet.
        rows.update(**{schema.user.attname: user})
        return set(rows) - {None}
    # A flush locks items before it checks their users. The same order avoids a deadlock.
    schema.lock_items(set(rows) - {None})
    if schema.user.is_relation and schema.user.db_constraint:
        users = schema.objects(schema.user.related_model).select_for_update()
        list(users.filter((schema.user.target_field.attname, user)).values_list("pk"))
    return set(rows.select_for_update()) - {None}


def after_commit(
    schema: LikeModels,
    items: Iterable[Any] = (),
    users: Iterable[Any] = (),
    changed: Iterable[Any] = (),
) -> None:
    """Update Redis for these deletions when the current transaction commits."""
    deletions = Deletions(schema.name, set(items), set(users), set(changed))
    schedule(schema.connection, deletions)


def schedule(connection: Any, deletions: Deletions) -> None:
    """Register a callback, or merge it into a recent one that the same rollbacks would drop."""
    for savepoints, recent, _ in connection.run_on_commit[-20:]:
        same_cache = isinstance(recent, Deletions) and recent.name == deletions.name
        if same_cache and savepoints == set(connection.savepoint_ids):
            recent.items |= deletions.items
            recent.users |= deletions.users
            recent.changed |= deletions.changed
            return
    connection.on_commit(deletions)


def new_users(connection: Any) -> deque[tuple[str, Any]]:
    """Return the (like cache, user) pairs that the connection's transaction may have created."""
    users: deque[tuple[str, Any]] = vars(connection).setdefault("_new_likers", deque(maxlen=1000))
    return users


def _after_user_save(schema: LikeModels, instance: Any) -> None:
    if schema.connection.in_atomic_block:
        new_users(schema.connection).append((schema.name, _id(schema.user, instance)))


def forget_new_users(**_: object) -> None:
    """Start a request without the new users of earlier transactions."""
    for connection in connections.all(initialized_only=True):
        new_users(connection).clear()
