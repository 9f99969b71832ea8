"""Converts the model instances among a call's arguments to the ids that like rows hold."""

# Django documents Model._meta and Model._state as public API.
# ruff: noqa: SLF001

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from asgiref.sync import sync_to_async
from django.core.paginator import Page
from django.db import models, router
from django.utils.functional import LazyObject

from fencepost.errors import Refused
from fencepost.integrations.django.orm.like_models import LikeModels
from fencepost.likes.store import Id

if TYPE_CHECKING:
    from django.contrib.auth.models import AnonymousUser

T = TypeVar("T")
R = TypeVar("R")
Item: TypeAlias = "Id | models.Model"
User: TypeAlias = "Id | models.Model | AnonymousUser"


class Arguments:
    """The conversions of one like cache. Other values are left for the store to validate."""

    def __init__(self, schema: LikeModels) -> None:
        self._schema = schema
        self._names_database = schema.config.get("DATABASE") is not None

    def check_database(self, item: object = None) -> None:
        """Reject a call whose likes belong in another database than the cache's."""
        schema = self._schema
        source = item._state.db if isinstance(item, models.Model) else None
        if self._names_database and source in (None, schema.using):
            return  # A script uses a tenant's entry outside that tenant's requests.
        alias = source if source in schema.other_databases else self._routed(item)
        if alias != schema.using:
            raise Refused(
                f"like cache {schema.name!r} belongs to database {schema.using!r}, but the likes of "
                f"this call belong in {alias!r}. Give each database its own entry of "
                "FENCEPOST['LIKES'], set DATABASE in each, and use the entry of the item's database"
            )

    def _routed(self, item: object) -> str:
        """Ask about a write once per replica, because a router may then pin the request's reads."""
        using, replicas = self._schema.using, self._schema.replicas
        if (replica := self._ask("db_for_read", item)) in replicas:
            return using
        alias = self._ask("db_for_write", item) or using
        if replica and alias == using:
            replicas.add(replica)
        return alias

    def _ask(self, method: str, item: object) -> str | None:
        """Ask the routers. Without an answer, Django's own method would name an item's replica."""
        for each in router.routers:
            hints = {"instance": item} if isinstance(item, models.Model) else {}
            with contextlib.suppress(Exception):  # A router may need a request, or lack the method.
                if alias := getattr(each, method)(self._schema.model, **hints):
                    return str(alias)
        return None

    def item(self, item: Any) -> Any:
        """Return an item's id."""
        if isinstance(item, models.Model):
            return _saved(item, self.id_of_item(item))
        self.check_database()
        return item

    def id_of_item(self, item: Any) -> Any:
        """Return the id of a model instance, or None if it is unsaved."""
        schema = self._schema
        key = id_of(schema.item_model, schema.target, item)
        model = item._meta.model if schema.types_proxies else item._meta.concrete_model
        if schema.content_type is not None and model is not schema.item_class:
            raise Refused(
                f"{model.__name__} has its own content type, so give it an entry of "
                f'FENCEPOST[\'LIKES\'] with "ITEM_MODEL": "{model._meta.label}"'
            )
        self.check_database(item)
        return key

    def items(self, items: Iterable[T]) -> list[tuple[T, Any]]:
        """Return each item with its id."""
        return [(item, self.item(item)) for item in items]

    def viewer(self, user: Any) -> Any:
        """Return a user's id, or None for an anonymous or unsaved user."""
        self.check_database()
        field = self._schema.user
        if not isinstance(user, models.Model):
            return None if getattr(user, "is_anonymous", False) else user
        if field.is_relation:
            return id_of(field.related_model, field.target_field, user)
        return field.to_python(user.pk)

    def user(self, user: Any) -> Any:
        """Return the id of a user who can have likes."""
        return None if user is None else _saved(user, self.viewer(user))

    def kind(self, kind: Any) -> Any:
        """Return a kind's key, if the kind field is a foreign key."""
        kinds = self._schema.kinds
        if kinds and kinds.field.is_relation and isinstance(kind, models.Model):
            return _saved(kind, id_of(kinds.field.related_model, kinds.field.target_field, kind))
        return kind


async def resolve(convert: Callable[[Any], T], value: Any) -> T:
    """Convert an argument of an async call. ``request.user`` and querysets may query the database."""
    if issubclass(type(value), (LazyObject, models.QuerySet, Page)):
        return await sync_to_async(lambda: convert(value))()
    return convert(value)


def by_argument(items: list[tuple[T, Any]], results: Mapping[Any, R]) -> dict[T, R]:
    """Key results by the objects that the caller has passed."""
    return {item: results[key] for item, key in items if key in results}


def id_of(model: Any, target: Any, instance: Any) -> Any:
    """Return the field ``target`` of an instance, which must belong to ``model``."""
    model = model._meta.concrete_model
    if not isinstance(instance, model):
        raise Refused(f"expected a {model.__name__}, got {instance.__class__.__name__}")
    return getattr(instance, target.attname)


def _saved(instance: Any, key: Any) -> Any:
    if key is None:
        raise Refused(
            f"this {instance.__class__.__name__} is not in the database, so it cannot have likes"
        )
    return key
