"""Locks and recounts the items whose like rows the ORM writes, and updates Redis after the commit."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from django.db import connections, models, router, transaction

from fencepost._core.iterables import batches
from fencepost.integrations.django import undocumented
from fencepost.integrations.django.orm.like_deletions import (
    Deletions,
    after_commit,
)
from fencepost.integrations.django.orm.like_models import LikeModels

T = TypeVar("T")
watched_schemas: Final[list[LikeModels]] = []


def submit(deletions: Deletions) -> None:
    """Pass a committed transaction's changes to their like cache."""
    from fencepost.integrations.django.likes import base, cache_of  # It needs the sql extra.

    base.submit_deletions(cache_of(deletions.name), deletions)


def before_write(schema: LikeModels, objects: Sequence[Any], rows: Any) -> set[Any]:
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


def after_write(schema: LikeModels, objects: Sequence[Any], rows: Any) -> set[Any]:
    """Return the items of rows that became likes unexpectedly, as through a ``pre_save`` receiver."""
    if not (schema.where and objects):
        return set()
    likes = None if rows is None else rows.filter(schema.is_like())
    return schema.items_of(filter(schema.may_be_like, objects), likes)


def lock_for_recount(schema: LikeModels, items: set[Any]) -> None:
    """Lock items that will be recounted before their likes are written, as a flush does."""
    if schema.recounts and undocumented.in_atomic_block(schema.connection):
        schema.lock_items(items)


def record_change(schema: LikeModels, items: set[Any], recount: bool = True) -> None:
    """Recount items now, and invalidate them after the commit."""
    if not items:
        return
    with transaction.atomic(schema.using, savepoint=False):
        if recount:  # Otherwise the project's own code adjusts the count.
            schema.recount(items)
        after_commit(schema, submit, changed=items)


def stored_row(like: Any) -> Any:
    """Return a queryset of the row that saving ``like`` overwrites, or None for a new object."""
    return None if like.pk is None else models.QuerySet(type(like)).filter(pk=like.pk)


class LikeQuerySet(models.QuerySet):
    """The queryset of ``AbstractLike``. Build a custom manager on it."""

    # Migrations and cached querysets store this path, and earlier releases must find it too.
    __module__ = "fencepost.integrations.django.like_signals"

    def delete(self) -> Any:
        """Delete the likes and recount their items, unless ``KEEP_TOTALS`` is set."""
        using = undocumented.write_alias(self)
        rows = undocumented.written_rows(self)
        return _change_likes(self.model, using, super().delete, rows=rows)

    vars(delete).update(alters_data=True, queryset_only=True)  # Managers must not have delete().

    def bulk_create(self, objs: Iterable[Any], *args: Any, **kwargs: Any) -> Any:
        """Insert the likes and recount their items, unless ``KEEP_TOTALS`` is set."""
        objs = list(objs)
        using = undocumented.write_alias(self)
        overwrites = any(args[2:3]) or kwargs.get("update_conflicts", False)
        write = partial(super().bulk_create, objs, *args, **kwargs)
        return _change_likes(self.model, using, write, objs, overwrites=overwrites)

    def update(self, **kwargs: Any) -> Any:
        """Update the rows. If they are reactions, as in a switch of votes, recount their items.

        The rows are found by primary key just before the write. Call ``repair()`` if the update
        changes that key, or may have matched a row that was saved in between. Totals with pruned or
        imported likes need ``KEEP_TOTALS``, which turns both recounts off.
        """
        schemas = [
            each
            for each in watched_schemas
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
                lock_for_recount(schema, items)
            updated = super().update(**kwargs)
            for schema, items in before.items():
                record_change(schema, items | _items_of_keys(schema, keys))
        return updated


def _affects(schema: LikeModels, names: Iterable[str]) -> bool:
    """Return whether an update of the named fields can change a reaction."""
    if schema.kinds is None:
        return False
    fields = {schema.item, schema.user, schema.kinds.field, schema.content_type, *schema.where}
    return any(
        field.generated or name in (field.name, field.attname)
        for field in filter(None, fields)
        for name in names
    )


def _items_of_keys(schema: LikeModels, keys: list[Any]) -> set[Any]:
    rows = schema.objects(schema.model)
    return {
        item for part in batches(keys) for item in schema.items_of((), rows.filter(pk__in=part))
    }


def _schemas_of(model: Any, using: str) -> list[LikeModels]:
    return [
        each for each in watched_schemas if issubclass(model, each.model) and using == each.using
    ]


def change_like(like: Any, using: str | None, write: Callable[[], T]) -> T:
    """Lock the old and the new item of a like object, call ``write``, and recount them."""
    using = using or router.db_for_write(type(like), instance=like)
    return _change_likes(type(like), using, write, [like], stored_row(like))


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
            schema: schema.items_of(objects) if overwrites else before_write(schema, objects, rows)
            for schema in schemas
        }

    # SQLite waits for its write lock only if the transaction has not read anything yet.
    found = find() if connections[using].vendor == "sqlite" else None
    with transaction.atomic(using):
        affected = found or find()
        for schema, items in affected.items():
            lock_for_recount(schema, items)
        result = write()
        for schema, items in affected.items():
            record_change(schema, items or after_write(schema, objects, rows))
    return result
