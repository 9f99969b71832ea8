"""The models that ``FENCEPOST["LIKES"]`` names. Reading them does not need the ``sql`` extra."""

# Django documents Model._meta and Model._base_manager as public API.
# ruff: noqa: SLF001

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, TypeVar

from django.apps import apps
from django.core.exceptions import FieldDoesNotExist, ImproperlyConfigured
from django.db import connections, models, router
from django.db.models.functions import Coalesce

from fencepost.integrations.django.clients import project_settings, reject_unknown
from fencepost.integrations.django.transactions import open_transaction

T = TypeVar("T")
_SETTINGS: Final = ("MODEL", "ITEM", "USER", "COUNT", "LIKED_AT", "PRESERVE_ONUPDATE", "OPTIONS")
_BATCH: Final = 500


class LikeModels:
    """The fields of one like cache, and queries on the caller's own connection.

    Raises:
        ImproperlyConfigured: The setting does not match the models.
    """

    def __init__(self, name: str) -> None:
        config, model = _config(name), _model(name)
        item, user = _field(model, config["ITEM"]), _field(model, config.get("USER", "user"))
        if not isinstance(item, models.ForeignKey):
            raise ImproperlyConfigured(f"ITEM must name a ForeignKey, got {item}")
        if {item, user} not in _unique_sets(model):
            raise ImproperlyConfigured(
                f"{model.__name__} needs a UniqueConstraint on ({item.name}, {user.name}) "
                "that is neither conditional nor deferrable"
            )
        self.name, self.config, self.model, self.using = name, config, model, database_of(name)
        self.item, self.user = item, user
        self.count = _field(item.related_model, config.get("COUNT", "like_count"))
        # With multi-table inheritance, the count may be in a parent's table.
        target = item.target_field
        self.item_id = self.count.model._meta.pk if target.primary_key else target
        self.liked_at = _field(model, config["LIKED_AT"]) if config.get("LIKED_AT") else None

    @property
    def connection(self) -> Any:
        """The calling thread's connection."""
        return connections[self.using]

    def objects(self, model: Any) -> Any:
        """Return all rows of a model, whatever its default manager hides."""
        return model._base_manager.using(self.using).order_by()

    def items(self, ids: Iterable[Any]) -> Any:
        """Return the rows that hold the items' counts."""
        return self.objects(self.count.model).filter((f"{self.item_id.attname}__in", ids))

    def likes(self, items: Iterable[Any] | None = None, users: Iterable[Any] | None = None) -> Any:
        """Return the like rows of the given items and users. None matches all."""
        filters = (f"{self.item.attname}__in", items), (f"{self.user.attname}__in", users)
        return self.objects(self.model).filter(*(pair for pair in filters if pair[1] is not None))

    def user_is_missing(self, user: Any) -> bool:
        """Return whether a like would refer to a user that does not exist."""
        if not (self.user.is_relation and self.user.db_constraint):
            return False
        users = self.objects(self.user.related_model)
        return not users.filter((self.user.target_field.attname, user)).exists()

    def has_uncommitted_users(self) -> bool:
        """Return whether the caller's transaction has created users, which a flush cannot see."""
        current = open_transaction(self.connection)
        if current is None or not current.inserted or not self.user.is_relation:
            return False
        table = self.user.related_model._meta.db_table
        return self.connection.ops.quote_name(table) in current.inserted

    def lock_items(self, ids: Iterable[Any]) -> None:
        """Exclude flushes of the items. The rows are locked in the order that flushes use."""
        if self.connection.features.has_select_for_update:
            for batch in batches(sorted(ids)):
                rows = self.items(batch).order_by(self.item_id.attname)
                list(rows.select_for_update().values_list("pk"))

    def recount(self, ids: Iterable[Any]) -> None:
        """Set the counts of locked items to their numbers of rows."""
        rows = self.likes().filter((self.item.attname, models.OuterRef(self.item_id.attname)))
        for batch in batches(ids):
            self.items(batch).update(**{self.count.attname: count_of(rows)})

    def add_to_counts(self, ids: Iterable[Any], change: int) -> None:
        """Add 1 or -1 to the items' counts, which stop at 0."""
        name = self.count.attname
        for batch in batches(ids):
            rows = self.items(batch).filter((f"{name}__gt", 0)) if change < 0 else self.items(batch)
            rows.update(**{name: Coalesce(name, 0) + change})


def count_of(rows: Any) -> Any:
    """Return a subquery that counts a queryset."""
    return models.Subquery(rows.values_list(models.Func(models.Value(1), function="COUNT")))


def batches(values: Iterable[T]) -> Iterator[list[T]]:
    """Split values into lists that fit in one query or pipeline."""
    listed = list(values)
    return (listed[start : start + _BATCH] for start in range(0, len(listed), _BATCH))


def database_of(name: str) -> str:
    """Return the alias of the database to which the routers write these likes."""
    return str(router.db_for_write(_model(name)))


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
