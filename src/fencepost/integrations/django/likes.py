"""Likes on Django models, as configured in ``FENCEPOST["LIKES"]``. This needs the ``sql`` extra."""

# Django documents Model._meta as public API.
# ruff: noqa: SLF001

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import sqlalchemy as sa
from django.apps import apps
from django.core.exceptions import FieldDoesNotExist, ImproperlyConfigured
from django.db import connections, models, router
from django.db.backends.utils import split_identifier

from fencepost import AsyncClient, Client
from fencepost.integrations.django.clients import (
    get_async_client,
    get_client,
    project_settings,
    reject_unknown,
)
from fencepost.integrations.django.database import get_engine
from fencepost.likes import AsyncLikes, LikeOptions, Likes, SqlLikes

__all__ = ["get_async_likes", "get_likes"]

_SETTINGS: Final = ("MODEL", "ITEM", "USER", "COUNT", "LIKED_AT", "OPTIONS")
_COLUMN_TYPES: Final = (  # Subclasses precede their bases.
    (models.BigIntegerField, sa.BigInteger()),
    (models.SmallIntegerField, sa.SmallInteger()),
    (models.IntegerField, sa.Integer()),
    (models.UUIDField, sa.Uuid()),
    (models.TextField, sa.Text()),
    (models.DateTimeField, sa.DateTime(timezone=True)),
)
_instances: Final[dict[object, Any]] = {}


def get_likes(name: str) -> Likes:
    """Return the process's like cache for an entry of ``FENCEPOST["LIKES"]``. This does no I/O."""
    likes: Likes = _instance(get_client(), name)
    return likes


def get_async_likes(name: str) -> AsyncLikes:
    """Return the async like cache for an entry of ``FENCEPOST["LIKES"]``. This does no I/O."""
    likes: AsyncLikes = _instance(get_async_client(), name)
    return likes


def _instance(client: Client | AsyncClient, name: str) -> Any:
    identity = (client, name, get_engine(database_of(name)))
    if identity not in _instances:
        options = LikeOptions(**_config(name).get("OPTIONS", {}))
        _instances.setdefault(identity, client.likes(name, store=store_of(name), options=options))
    return _instances[identity]


def database_of(name: str) -> str:
    """Return the alias of the database to which the routers write these likes."""
    return str(router.db_for_write(_model(name)))


def store_of(name: str) -> SqlLikes:
    """Describe the configured models as SQLAlchemy tables, or raise ``ImproperlyConfigured``."""
    config, model, using = _config(name), _model(name), database_of(name)
    item, user = _field(model, config["ITEM"]), _field(model, config.get("USER", "user"))
    if not isinstance(item, models.ForeignKey):
        raise ImproperlyConfigured(f"ITEM must name a ForeignKey, got {item}")
    if {item, user} not in _unique_sets(model):
        raise ImproperlyConfigured(
            f"{model.__name__} needs a UniqueConstraint on ({item.name}, {user.name}) "
            "that is neither conditional nor deferrable"
        )
    count = _field(item.related_model, config.get("COUNT", "like_count"))
    # With multi-table inheritance, the count may be in a parent's table.
    item_id = count.model._meta.pk if item.target_field.primary_key else item.target_field
    liked_at = _field(model, config["LIKED_AT"]) if config.get("LIKED_AT") else None

    written = [field for field in (item, user, liked_at) if field is not None]
    defaults = [
        _default_column(field, using)
        for field in model._meta.concrete_fields
        if field not in written and not _database_fills(field)
    ]
    items = _table(count.model, _column(item_id, primary_key=True), _column(count))
    unique = sa.UniqueConstraint(item.column, user.column)
    return SqlLikes(
        get_engine(using),
        item=items.c[item_id.column],
        count=items.c[count.column],
        likes=_table(model, *map(_column, written), *defaults, unique),
        like_item=item.column,
        like_user=user.column,
        liked_at=None if liked_at is None else liked_at.column,
    )


def _config(name: str) -> Mapping[str, Any]:
    setting = f"FENCEPOST['LIKES'][{name!r}]"
    config: Mapping[str, Any] = project_settings().get("LIKES", {}).get(name, {})
    reject_unknown(setting, config, _SETTINGS)
    if "MODEL" not in config or "ITEM" not in config:
        raise ImproperlyConfigured(f"{setting} must define MODEL and ITEM")
    return config


def _model(name: str) -> Any:
    label = _config(name)["MODEL"]
    try:
        return apps.get_model(label)._meta.concrete_model
    except (LookupError, ValueError):
        raise ImproperlyConfigured(
            f"MODEL must name an installed model as 'app_label.Model', got {label!r}"
        ) from None


def _field(model: Any, name: str) -> Any:
    try:
        return model._meta.get_field(name)
    except FieldDoesNotExist as error:
        raise ImproperlyConfigured(f"{error}; check FENCEPOST['LIKES']") from None


def _unique_sets(model: Any) -> list[set[Any]]:
    meta = model._meta
    groups = [unique.fields for unique in meta.total_unique_constraints if not unique.deferrable]
    groups += meta.unique_together
    return [set(meta.pk_fields), *(set(map(meta.get_field, group)) for group in groups)]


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
