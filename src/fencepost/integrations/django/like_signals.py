"""Keeps likes right when the ORM deletes items and users, or changes like rows.

Django applies ``on_delete`` as usual. The receivers lock rows and adjust counts in the same
transaction, and Redis is updated only after the commit. The like model itself has no receiver, so
Django still deletes an item's likes with one statement.
"""

# Django documents Model._meta as public API.
# ruff: noqa: SLF001

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import models, transaction
from django.db.models.signals import m2m_changed, post_delete, pre_delete

from fencepost.integrations.django.clients import project_settings
from fencepost.integrations.django.fields import LikeCountField
from fencepost.integrations.django.like_deletions import Deletions, after_commit, lock_liked_items
from fencepost.integrations.django.like_models import LikeModels

_CASCADES: Final = (models.CASCADE, getattr(models, "DB_CASCADE", models.CASCADE))
_receivers: Final = contextlib.ExitStack()
_schemas: Final[list[LikeModels]] = []


def _submit(deletions: Deletions) -> None:
    from fencepost.integrations.django.likes import get_likes  # It needs the sql extra.

    get_likes(deletions.name)._cleanup.submit(deletions)


def connect(setting: str = "FENCEPOST", **_: object) -> None:
    """Connect receivers for the configured models, in place of any earlier ones."""
    if setting != "FENCEPOST":
        return
    _receivers.close()
    _schemas.clear()
    with contextlib.suppress(ImproperlyConfigured):  # The system check reports it.
        for schema in map(LikeModels, project_settings().get("LIKES", ())):
            _schemas.append(schema)
            _listen(pre_delete, schema, schema.item, _before_item_delete)
            _listen(post_delete, schema, schema.item, _after_item_delete)
            if not schema.user.is_relation:
                continue
            if isinstance(schema.count, LikeCountField):  # Other projects adjust counts themselves.
                receiver = partial(_on_m2m_change, schema)
                m2m_changed.connect(receiver, schema.model, weak=False)
                _receivers.callback(m2m_changed.disconnect, receiver, schema.model)
            if schema.user.remote_field.on_delete is not models.DO_NOTHING:
                _listen(pre_delete, schema, schema.user, _before_user_delete)
                _listen(post_delete, schema, schema.user, _after_user_delete)


def _listen(signal: Any, schema: LikeModels, key: Any, handler: Callable[..., None]) -> None:
    """Call ``handler`` for the model that a foreign key refers to, and for its proxies."""

    def receiver(instance: Any, using: str, **_: object) -> None:
        if using == schema.using:
            handler(schema, instance)

    target = key.related_model._meta.concrete_model
    for model in apps.get_models():
        if model._meta.concrete_model is target:  # Deleting a child model signals its parent too.
            signal.connect(receiver, model, weak=False)
            _receivers.callback(signal.disconnect, receiver, model)


def _id(key: Any, instance: Any) -> Any:
    return key.to_python(getattr(instance, key.target_field.attname))


def _before_item_delete(schema: LikeModels, instance: Any) -> None:
    # Otherwise a flush could insert a like between the deletion of the likes and that of the item.
    schema.lock_items([_id(schema.item, instance)])


def _after_item_delete(schema: LikeModels, instance: Any) -> None:
    after_commit(schema, _submit, items=[_id(schema.item, instance)])


def _before_user_delete(schema: LikeModels, instance: Any) -> None:
    items = lock_liked_items(schema, _id(schema.user, instance))
    if schema.user.remote_field.on_delete in _CASCADES:
        schema.add_to_counts(items, -1)
    vars(instance)[f"_liked_{schema.name}"] = items


def _after_user_delete(schema: LikeModels, instance: Any) -> None:
    items = vars(instance).pop(f"_liked_{schema.name}", ())
    after_commit(schema, _submit, users=[_id(schema.user, instance)], changed=items)


@contextlib.contextmanager
def changing_likes(
    model: Any, using: str, objects: Sequence[Any] = (), rows: Any = None
) -> Iterator[None]:
    """Lock the items of like objects and of a queryset, and recount them after the block."""
    affected = []
    for schema in _schemas:
        if issubclass(model, schema.model) and using == schema.using:
            key = schema.item.attname
            items = {schema.item.to_python(getattr(each, key)) for each in objects}
            if rows is not None:
                items.update(rows.using(using).values_list(key, flat=True))
            affected.append((schema, items - {None}))
    with transaction.atomic(using):
        for schema, items in affected:
            schema.lock_items(items)
        yield
        for schema, items in affected:
            schema.recount(items)
            after_commit(schema, _submit, changed=items)


def _on_m2m_change(
    schema: LikeModels, instance: Any, action: str, pk_set: Any, using: str, **_: object
) -> None:
    if using != schema.using:
        return
    if action.startswith("post_"):
        items = vars(instance).pop(f"_liked_{schema.name}")
        schema.recount(items)
        after_commit(schema, _submit, changed=items)
        return
    items = set()
    if isinstance(instance, schema.item.related_model):
        items.add(_id(schema.item, instance))
    if isinstance(instance, schema.user.related_model):
        items |= lock_liked_items(schema, _id(schema.user, instance)) if pk_set is None else pk_set
    schema.lock_items(items)
    vars(instance)[f"_liked_{schema.name}"] = items
