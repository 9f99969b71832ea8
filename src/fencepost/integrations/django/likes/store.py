"""The like store for Django models. It describes them as SQLAlchemy tables."""

# Django documents Model._meta as public API.
# ruff: noqa: SLF001

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar, TypeVarTuple
from uuid import UUID

import sqlalchemy as sa
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, models
from django.db.backends.utils import split_identifier

from fencepost._core.iterables import batches
from fencepost.integrations.django.database import get_engine
from fencepost.integrations.django.like_models import LikeModels, Pairs
from fencepost.integrations.django.likes import orm, queries
from fencepost.journal.protocol import ShardId
from fencepost.likes import SqlLikes
from fencepost.likes.store import Cursor, Id, Listed

T = TypeVar("T")
Args = TypeVarTuple("Args")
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
        engine, count, liked_at = get_engine(schema.using), schema.count, schema.liked_at
        items = _table(schema.item_id.model, _column(schema.item_id, primary_key=True))
        if count is not None:
            items.append_column(_column(count))
        where = _by_column(schema.where)
        if schema.content_type is not None:
            where[schema.content_type.column] = _content_type_id(schema)
        has_hook = schema.config.get("ON_FLUSH") is not None
        if schema.has_dependents:
            self._before_delete = self._delete_dependents
        uses_orm = has_hook or schema.has_dependents
        self._orm_engine = orm.engine_like(engine, schema.using) if uses_orm else None
        super().__init__(
            engine,
            item=items.c[schema.item_id.column],
            count=None if count is None else items.c[count.column],
            likes=_like_table(schema),
            like_item=schema.item.column,
            like_user=schema.user.column,
            liked_at=None if liked_at is None else liked_at.column,
            where=where,
            values=_by_column(schema.values),
            on_unlike=_by_column(schema.on_unlike) or None,
            on_flush=self._call_hook if has_hook else None,
            preserve_onupdate=schema.config.get("PRESERVE_ONUPDATE"),
        )

    def item_key(self, item: Any) -> str:
        """Return an item id as it appears in Redis keys. As in the ORM, "1" and 1 are the same."""
        ids = self._tables.item_ids
        return ids.key(item if type(item) is ids.kind else _converted(item, ids.kind))

    def user_key(self, user: Any) -> str:
        """Return a user id as it appears in Redis keys. As in the ORM, "1" and 1 are the same."""
        ids = self._tables.user_ids
        return ids.key(user if type(user) is ids.kind else _converted(user, ids.kind))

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

        def remove() -> int:
            schema.lock_items([item])
            removed = schema.pairs(schema.likes([item]))
            _, deleted = schema.likes([item]).delete()
            if schema.where and schema.item.is_relation:  # Its downvotes cannot outlive it.
                schema.objects(schema.model).filter((schema.item.attname, item)).delete()
            schema.call_hook([], removed)
            schema.objects(schema.item_model).filter((schema.target.attname, item)).delete()
            return int(deleted.get(schema.model._meta.label, 0))

        return orm.atomically(self.engine, schema.using, remove)

    def _write(self, work: Callable[[sa.Connection, *Args], T], *args: *Args) -> T:
        if self._orm_engine is None:
            return super()._write(work, *args)
        return orm.transact(self._orm_engine, lambda connection: work(connection, *args))

    def _call_hook(self, connection: sa.Connection, added: Pairs, removed: Pairs) -> None:
        with orm.lent(connection):
            self.schema.call_hook(added, removed)

    def _delete_dependents(self, connection: sa.Connection, pairs: Pairs) -> None:
        users: dict[Id, list[Id]] = {}
        for item, user in pairs:
            users.setdefault(item, []).append(user)
        with orm.lent(connection):
            for item, of_item in users.items():
                for batch in batches(of_item):
                    self.schema.delete_dependents(self.schema.likes([item], batch))


class _FieldValue(sa.TypeDecorator[Any]):
    """The type of a column that the store only writes and compares. Its field converts the values."""

    impl = sa.types.NullType
    cache_ok = True

    def __init__(self, field: Any, using: str) -> None:
        super().__init__()
        self.field, self.using = field, using

    def process_bind_param(self, value: Any, dialect: sa.Dialect) -> Any:
        return self.field.get_db_prep_save(value, connections[self.using])


def _converted(value: Any, kind: type[Any]) -> Any:
    """Convert between an id and its text. The caller rejects anything else."""
    if kind is int and isinstance(value, str):
        with contextlib.suppress(ValueError):
            return int(value)
    return str(value) if kind is str and type(value) in (int, UUID) else value


def _by_column(values: dict[Any, Any]) -> dict[str, Any]:
    return {field.column: value for field, value in values.items()}


def _content_type_id(schema: Any) -> Any:
    """Return a subquery, because building a store does no I/O and a test database has other ids."""
    columns = (
        sa.Column("id", sa.Integer),
        sa.Column("app_label", sa.Text),
        sa.Column("model", sa.Text),
    )
    types, meta = _table(schema.content_type.related_model, *columns).c, schema.item_model._meta
    named = types.app_label == meta.app_label, types.model == meta.model_name
    return sa.select(types.id).where(*named).scalar_subquery()


def _like_table(schema: LikeModels) -> sa.Table:
    written = [field for field in (schema.item, schema.user, schema.liked_at) if field is not None]
    given = {*schema.where, *schema.values, schema.content_type}
    columns = [*map(_column, written)]
    for field in schema.model._meta.concrete_fields:
        if field not in written and (
            field in {*given, *schema.on_unlike} or not _database_fills(field)
        ):
            default = None if field in given or _database_fills(field) else _default(field)
            column = sa.Column(
                field.column,
                _FieldValue(field, schema.using),
                primary_key=field.primary_key,
                default=default,
                onupdate=default if getattr(field, "auto_now", False) else None,
            )
            columns.append(column)
    keys = [key for key in schema.unique_sets if key <= {*written, *given}]
    unique = [sa.UniqueConstraint(*(field.column for field in key)) for key in keys]
    # ON CONFLICT cannot use a deferrable key, so the store must know that there is one.
    if any(getattr(each, "deferrable", None) for each in schema.model._meta.constraints):
        unique.append(sa.UniqueConstraint(deferrable=True))
    return _table(schema.model, *columns, *unique)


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


def _default(field: Any) -> Any:
    """Return the value that ``save()`` would give a new row, or a function that computes it."""
    if not _has_python_default(field) and field.get_default() is None:
        raise ImproperlyConfigured(
            f"{field} needs a default or null=True, or a value in WHERE or VALUES"
        )
    if field.has_default() and isinstance(field.default, bool | int | str):
        return field.default
    return lambda: field.pre_save(field.model(), add=True)
