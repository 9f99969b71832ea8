"""The like store for Django models. It describes them as SQLAlchemy tables."""

# Django documents Model._meta as public API.
# ruff: noqa: SLF001

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import sqlalchemy as sa
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, models, transaction
from django.db.backends.utils import split_identifier

from fencepost.integrations.django.database import get_engine
from fencepost.integrations.django.like_models import LikeModels
from fencepost.integrations.django.likes import queries
from fencepost.journal.protocol import ShardId
from fencepost.likes import SqlLikes
from fencepost.likes.store import Cursor, Id, Listed

_COLUMN_TYPES: Final = (  # Subclasses precede their bases.
    (models.BigIntegerField, sa.BigInteger()),
    (models.SmallIntegerField, sa.SmallInteger()),
    (models.IntegerField, sa.Integer()),
    (models.UUIDField, sa.Uuid()),
    (models.TextField, sa.Text()),
    (models.DateTimeField, sa.DateTime(timezone=True)),
)


class ModelStore(SqlLikes):
    """Loads and flushes on connections of its own, and deletes items through the ORM."""

    write_through = False
    """True for the test helper's store, which saves each change in the caller's transaction."""

    def __init__(self, schema: LikeModels) -> None:
        self.schema = schema
        item, user, count, liked_at = schema.item, schema.user, schema.count, schema.liked_at
        written = [field for field in (item, user, liked_at) if field is not None]
        defaults = [
            _default_column(field, schema.using)
            for field in schema.model._meta.concrete_fields
            if field not in written and not _database_fills(field)
        ]
        items = _table(count.model, _column(schema.item_id, primary_key=True), _column(count))
        unique = sa.UniqueConstraint(item.column, user.column)
        super().__init__(
            get_engine(schema.using),
            item=items.c[schema.item_id.column],
            count=items.c[count.column],
            likes=_table(schema.model, *map(_column, written), *defaults, unique),
            like_item=item.column,
            like_user=user.column,
            liked_at=None if liked_at is None else liked_at.column,
            preserve_onupdate=schema.config.get("PRESERVE_ONUPDATE"),
        )

    def in_transaction(self) -> bool:
        """Return whether the caller is in a transaction that this store does not take part in."""
        return not self.write_through and bool(self.schema.connection.in_atomic_block)

    def excluded(self) -> bool:
        """Return whether the caller's transaction can block even reads, as it can on SQLite."""
        return self.engine.dialect.name == "sqlite" and self.in_transaction()

    def can_lock(self, items: Sequence[Id]) -> bool:
        """Return whether another connection finds all the items and can lock them at once."""
        column = self._tables.item
        query = sa.select(column).where(column.in_(items)).with_for_update(skip_locked=True)
        return len(self._write(lambda connection: connection.execute(query).all())) == len(items)

    def likers(
        self, item: Id, limit: int, after: Cursor | None, among: Sequence[Id] = ()
    ) -> Listed:
        """List an item's likers, newest first, and look up the users in ``among``."""
        if not (self.write_through or self.excluded()):
            return super().likers(item, limit, after, among)
        after = after and Cursor(self.user_id(self.user_key(after.id)), after.at_us)
        schema = self.schema
        return queries.page(schema, schema.likes([item]), schema.user, limit, after, among)

    def liked_by(
        self, user: Id, limit: int, after: Cursor | None, among: Sequence[Id] = ()
    ) -> Listed:
        """List a user's liked items, newest first, and look up the items in ``among``."""
        if not (self.write_through or self.excluded()):
            return super().liked_by(user, limit, after, among)
        after = after and Cursor(self.item_id(self.item_key(after.id)), after.at_us)
        schema = self.schema
        return queries.page(schema, schema.likes(users=[user]), schema.item, limit, after, among)

    def remove_item(self, place: ShardId, item: Id) -> int:
        """Delete an item's likes and then the item, with ``on_delete``. Return the likes deleted."""
        schema = self.schema
        rows = schema.objects(schema.item.related_model)
        with transaction.atomic(schema.using):
            schema.lock_items([item])
            _, deleted = schema.likes([item]).delete()
            rows.filter((schema.item.target_field.attname, item)).delete()
        return int(deleted.get(schema.model._meta.label, 0))


def _table(model: Any, *contents: Any) -> sa.Table:
    schema, name = split_identifier(model._meta.db_table)
    return sa.Table(name, sa.MetaData(), *contents, schema=schema or None)


def _column(field: Any, primary_key: bool = False) -> sa.Column[Any]:
    return sa.Column(field.column, _type(field), nullable=field.null, primary_key=primary_key)


def _type(field: Any) -> Any:
    if isinstance(field, models.ForeignKey):
        return _type(field.target_field)
    if isinstance(field, models.CharField):
        return sa.String(field.max_length, field.db_collation)
    for field_type, column_type in _COLUMN_TYPES:
        if isinstance(field, field_type):
            return column_type
    raise ImproperlyConfigured(f"likes cannot use {field}, which is a {type(field).__name__}")


def _database_fills(field: Any) -> bool:
    if isinstance(field, models.AutoField) or field.generated:
        return True
    return not _has_python_default(field) and bool(field.null or field.has_db_default())


def _has_python_default(field: Any) -> bool:
    is_timestamp = getattr(field, "auto_now", False) or getattr(field, "auto_now_add", False)
    return bool(is_timestamp or field.has_default())


def _default_column(field: Any, using: str) -> sa.Column[Any]:
    """Return a column that receives the value that ``save()`` would give a new row."""
    if not _has_python_default(field) and field.get_default() is None:
        raise ImproperlyConfigured(
            f"{field} needs a default or null=True, since likes do not set it"
        )
    return sa.Column(field.column, default=partial(_default_value, field, using))


def _default_value(field: Any, using: str, _context: object = None) -> Any:
    return field.get_db_prep_save(field.pre_save(field.model(), add=True), connections[using])
