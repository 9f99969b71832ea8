"""Keeps likes right when the ORM deletes items and users, or changes like rows.

Django applies ``on_delete`` as usual. The receivers lock rows and adjust counts in the same
transaction, and Redis is updated only after the commit. An ``AbstractLike`` model has no
receiver for deletions, so Django still deletes an item's likes with one statement. The targets of its
other foreign keys have receivers instead.
"""

# Django documents Model._meta as public API.
# ruff: noqa: SLF001

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from functools import partial, wraps
from typing import Any, Final, TypeVar

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, models, router, transaction
from django.db.models.signals import m2m_changed, post_delete, post_save, pre_delete, pre_save

from fencepost._core.iterables import batches
from fencepost.integrations.django import undocumented
from fencepost.integrations.django.clients import project_settings
from fencepost.integrations.django.orm.like_deletions import (
    CASCADES,
    Deletions,
    after_commit,
    item_of,
    lock_liked_items,
    noted_in_deletion,
)
from fencepost.integrations.django.orm.like_models import LikeModels
from fencepost.integrations.django.receivers import deletion_batches, third_keys

T = TypeVar("T")
_receivers: Final = contextlib.ExitStack()
_schemas: Final[list[LikeModels]] = []


def _submit(deletions: Deletions) -> None:
    from fencepost.integrations.django.likes import base, cache_of  # It needs the sql extra.

    base.submit_deletions(cache_of(deletions.name), deletions)


def connect(setting: str = "FENCEPOST", **_: object) -> None:
    """Connect receivers for the configured models, in place of any earlier ones."""
    if setting != "FENCEPOST":
        return
    _receivers.close()
    _schemas.clear()
    deletion_batches.postponing_models.clear()
    with contextlib.suppress(ImproperlyConfigured):  # The system check reports it.
        for schema in map(LikeModels, project_settings().get("LIKES", ())):
            _schemas.append(schema)
            deletion_batches.install()
            _prepare_recounts(schema)
            _listen(schema, schema.item_model, pre_delete, _batched(_before_item_delete))
            _listen(schema, schema.item_model, post_delete, _batched(_after_item_delete))
            _listen(schema, schema.item_model, post_save, _after_item_save)
            _watch_like_rows(schema)
            if _follows_users(schema):
                _listen(
                    schema, schema.user.related_model, pre_delete, _batched(_before_user_delete)
                )
                _listen(
                    schema, schema.user.related_model, post_delete, _batched(_after_user_delete)
                )


def _follows_users(schema: LikeModels) -> bool:
    return schema.user.is_relation and schema.user.remote_field.on_delete is not models.DO_NOTHING


def _prepare_recounts(schema: LikeModels) -> None:
    """Let deletions recount for third keys. These receivers must precede those that lock items."""
    keys = third_keys.keys_of(schema)
    if not (keys and schema.recounts_cascades):
        return
    if _follows_users(schema):
        keys.append(schema.user)
    targets = [key.related_model._meta.concrete_model for key in keys]
    deletion_batches.postponing_models.extend(targets)
    for model in {schema.item_model, *targets}:
        _listen(schema, model, pre_delete, partial(third_keys.lock_in_one_order, keys))


def _watch_like_rows(schema: LikeModels) -> None:
    model = schema.model
    if not model._meta.auto_created:
        if schema.user.is_relation:
            _listen(schema, model, m2m_changed, _on_m2m_change)
        _listen(schema, model, pre_save, _before_like_save)
        _listen(schema, model, post_save, _after_like_save)
        if not schema.is_abstract_like:
            _listen(schema, model, pre_delete, _batched(_before_like_delete))
            _listen(schema, model, post_delete, _after_like_delete)
        for key in third_keys.keys_of(schema):
            _listen(
                schema, key.related_model, pre_delete, _batched(partial(third_keys.note_items, key))
            )
            _listen(schema, key.related_model, post_delete, _batched(partial(_after_cascade, key)))
        return
    # Django sends no signals for a many-to-many field's own model, so it is made to behave like an
    # AbstractLike. The field's add() and remove() use this manager too.
    undocumented.set_queryset_class(model, LikeQuerySet)
    for name in {"save", "delete"} - vars(model).keys():
        setattr(model, name, _watched(getattr(model, name)))
        _receivers.callback(delattr, model, name)


def _watched(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def watched(like: Any, *args: Any, **kwargs: Any) -> Any:
        return change_like(like, kwargs.get("using"), partial(method, like, *args, **kwargs))

    return watched


def _listen(schema: LikeModels, target: Any, signal: Any, handler: Callable[..., None]) -> None:
    """Call ``handler`` for a model and for its proxies."""

    def receiver(instance: Any, using: str, **details: object) -> None:
        if using == schema.using:
            handler(schema, instance, **details)

    for model in apps.get_models():
        # Deleting a child model signals its parent too.
        if model._meta.concrete_model is target._meta.concrete_model:
            signal.connect(receiver, model, weak=False)
            _receivers.callback(signal.disconnect, receiver, model)


def _batched(handler: Callable[[LikeModels, list[Any]], None]) -> Callable[..., None]:
    """Turn a handler for batches of deleted objects into one for their signals."""

    def handle(schema: LikeModels, instance: Any, **_: object) -> None:
        for batch in batches(deletion_batches.batch_ending_with(instance)):
            handler(schema, batch)

    return handle


def _user(schema: LikeModels, instance: Any) -> Any:
    return schema.user.to_python(getattr(instance, schema.user.target_field.attname))


def _report_cascade(schema: LikeModels, rows: Any) -> None:
    """Call the hook for likes that will be deleted. One deletion can reach a like twice."""
    if pairs := schema.pairs(rows):
        reported = noted_in_deletion(schema, "reported")
        schema.call_hook([], [pair for pair in pairs if pair not in reported])
        reported.update(pairs)


def _before_item_delete(schema: LikeModels, instances: list[Any]) -> None:
    items = [item_of(schema, each) for each in instances]
    # Otherwise a flush could insert a like between the deletion of the likes and that of the item.
    schema.lock_items(items)
    if schema.item.is_relation:
        cascades = schema.item.remote_field.on_delete in CASCADES
    else:  # Only a GenericRelation makes Django delete them.
        cascades = any(f.related_model is schema.model for f in instances[0]._meta.private_fields)
    if cascades:
        _report_cascade(schema, schema.likes(items))


def _after_item_delete(schema: LikeModels, instances: list[Any]) -> None:
    after_commit(schema, _submit, items=[item_of(schema, each) for each in instances])


def _after_item_save(schema: LikeModels, instance: Any, raw: bool, **_: object) -> None:
    if raw:  # A fixture has overwritten the count. Without likes, that value stays.
        items = {item_of(schema, instance)}
        if schema.recounts and schema.likes(items).exists():
            _changed(schema, items)
        else:
            after_commit(schema, _submit, changed=items)


def _before_user_delete(schema: LikeModels, instances: list[Any]) -> None:
    users = [_user(schema, each) for each in instances]
    items = lock_liked_items(schema, users)
    if schema.user.remote_field.on_delete in CASCADES:
        schema.subtract_likes(items, users)
        _report_cascade(schema, schema.likes(users=users))
    vars(instances[0])[f"_liked_{schema.name}"] = items


def _after_user_delete(schema: LikeModels, instances: list[Any]) -> None:
    items = [item for each in instances for item in vars(each).pop(f"_liked_{schema.name}", ())]
    after_commit(schema, _submit, users=[_user(schema, each) for each in instances], changed=items)


def _after_cascade(key: Any, schema: LikeModels, instances: list[Any]) -> None:
    if items := third_keys.recount_noted_items(key, schema, instances):
        after_commit(schema, _submit, changed=items)


def _before_like_save(schema: LikeModels, like: Any, raw: bool, **_: object) -> None:
    if raw or not schema.is_abstract_like:  # A fixture bypasses AbstractLike.save().
        items = vars(like)[f"_liked_{schema.name}"] = _before_write(schema, [like], _stored(like))
        _lock(schema, items)


def _after_like_save(schema: LikeModels, like: Any, raw: bool, created: bool, **_: object) -> None:
    if (items := vars(like).pop(f"_liked_{schema.name}", None)) is not None:
        items = items or _after_write(schema, [like], None if created else _stored(like))
        _changed(schema, items, raw or schema.recounts_edits)


def _before_like_delete(schema: LikeModels, likes: list[Any]) -> None:
    others = [like.pk for like in likes if not schema.may_be_like(like)]  # They may be outdated.
    rows = schema.objects(schema.model).filter(pk__in=others) if others else None
    items = _before_write(schema, likes, rows)
    _lock(schema, items)
    noted_in_deletion(schema, "items").update(items)


def _after_like_delete(schema: LikeModels, like: Any, **_: object) -> None:
    # Django has deleted all of the model's rows by now, so the first call covers them.
    noted = noted_in_deletion(schema, "items")
    _changed(schema, noted, schema.recounts_edits)
    noted.clear()


def _on_m2m_change(
    schema: LikeModels, instance: Any, action: str, pk_set: Any, **_: object
) -> None:
    if action.startswith("post_"):
        _changed(schema, vars(instance).pop(f"_liked_{schema.name}"))
        return
    items = set()
    if isinstance(instance, schema.item_model):
        items.add(item_of(schema, instance))
    if isinstance(instance, schema.user.related_model):
        items |= lock_liked_items(schema, [_user(schema, instance)]) if pk_set is None else pk_set
    items = vars(instance)[f"_liked_{schema.name}"] = set(map(schema.target.to_python, items))
    _lock(schema, items)


def _before_write(schema: LikeModels, objects: Sequence[Any], rows: Any) -> set[Any]:
    """Return the items whose likes may change when ``objects`` are written over ``rows``."""
    items = schema.items_of(filter(schema.may_be_like, objects))
    if rows is None:
        return items
    if schema.converts_rows:
        # A flush can turn these rows into likes at any time, unless their items are locked.
        items_of_rows = schema.items_of((), rows)
        if not undocumented.in_atomic_block(schema.connection):
            return items | items_of_rows
        schema.lock_items(items | items_of_rows)
    return items | schema.items_of((), rows.filter(schema.is_like()))


def _after_write(schema: LikeModels, objects: Sequence[Any], rows: Any) -> set[Any]:
    """Return the items of rows that became likes unexpectedly, as through a ``pre_save`` receiver."""
    if not (schema.where and objects):
        return set()
    likes = None if rows is None else rows.filter(schema.is_like())
    return schema.items_of(filter(schema.may_be_like, objects), likes)


def _lock(schema: LikeModels, items: set[Any]) -> None:
    """Lock items that will be recounted before their likes are written, as a flush does."""
    if schema.recounts and undocumented.in_atomic_block(schema.connection):
        schema.lock_items(items)


def _changed(schema: LikeModels, items: set[Any], recount: bool = True) -> None:
    if not items:
        return
    with transaction.atomic(schema.using, savepoint=False):
        if recount:  # Otherwise the project's own code adjusts the count.
            schema.recount(items)
        after_commit(schema, _submit, changed=items)


def _stored(like: Any) -> Any:
    return None if like.pk is None else models.QuerySet(type(like)).filter(pk=like.pk)


class LikeQuerySet(models.QuerySet):
    """The queryset of ``AbstractLike``. Build a custom manager on it."""

    # Migrations and cached querysets store this path, and earlier releases must find it too.
    __module__ = "fencepost.integrations.django.like_signals"

    def delete(self) -> Any:
        """Delete the likes and recount their items."""
        using = undocumented.write_alias(self)
        rows = undocumented.written_rows(self)
        return _change_likes(self.model, using, super().delete, rows=rows)

    vars(delete).update(alters_data=True, queryset_only=True)  # Managers must not have delete().

    def bulk_create(self, objs: Iterable[Any], *args: Any, **kwargs: Any) -> Any:
        """Insert the likes and recount their items."""
        objs = list(objs)
        using = undocumented.write_alias(self)
        overwrites = any(args[2:3]) or kwargs.get("update_conflicts", False)
        write = partial(super().bulk_create, objs, *args, **kwargs)
        return _change_likes(self.model, using, write, objs, overwrites=overwrites)

    def update(self, **kwargs: Any) -> Any:
        """Update the rows. If they are reactions, as in a switch of votes, recount their items."""
        schemas = [
            each
            for each in _schemas
            if issubclass(self.model, each.model)
            and _affects(each, kwargs)
            and each.using == undocumented.write_alias(self)  # This may call the site's router.
        ]
        if not schemas:
            return super().update(**kwargs)
        using = schemas[0].using
        # Afterwards the rows may no longer match the filter, and may belong to other items.
        rows = undocumented.written_rows(self.using(using))
        keys = list(rows.values_list("pk", flat=True))
        before = {schema: _items_of_keys(schema, keys) for schema in schemas}
        with transaction.atomic(using, savepoint=False):
            for schema, items in before.items():
                _lock(schema, items)
            updated = super().update(**kwargs)
            for schema, items in before.items():
                _changed(schema, items | _items_of_keys(schema, keys))
        return updated


def _affects(schema: LikeModels, names: Iterable[str]) -> bool:
    """Return whether an update of the named fields can change a reaction."""
    if schema.kinds is None:
        return False
    fields = {schema.item, schema.user, schema.kinds.field, schema.content_type, *schema.where}
    return any(
        field.generated or name in (field.name, field.attname)
        for field in fields - {None}
        for name in names
    )


def _items_of_keys(schema: LikeModels, keys: list[Any]) -> set[Any]:
    rows = schema.objects(schema.model)
    return {
        item for part in batches(keys) for item in schema.items_of((), rows.filter(pk__in=part))
    }


def _schemas_of(model: Any, using: str) -> list[LikeModels]:
    return [each for each in _schemas if issubclass(model, each.model) and using == each.using]


def change_like(like: Any, using: str | None, write: Callable[[], T]) -> T:
    """Lock the old and the new item of a like object, call ``write``, and recount them."""
    using = using or router.db_for_write(type(like), instance=like)
    return _change_likes(type(like), using, write, [like], _stored(like))


def _change_likes(
    model: Any,
    using: str,
    write: Callable[[], T],
    objects: Sequence[Any] = (),
    rows: Any = None,
    *,
    overwrites: bool = False,
) -> T:
    """Lock the items of like objects and of a queryset, call ``write``, and recount them.

    With ``overwrites``, even an object that is no like may replace one.
    """
    schemas = _schemas_of(model, using)

    def find() -> dict[LikeModels, set[Any]]:
        return {
            schema: schema.items_of(objects) if overwrites else _before_write(schema, objects, rows)
            for schema in schemas
        }

    # SQLite waits for its write lock only if the transaction has not read anything yet.
    found = find() if connections[using].vendor == "sqlite" else None
    with transaction.atomic(using):
        affected = found or find()
        for schema, items in affected.items():
            _lock(schema, items)
        result = write()
        for schema, items in affected.items():
            _changed(schema, items or _after_write(schema, objects, rows))
    return result
