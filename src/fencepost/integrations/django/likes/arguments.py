"""Converts the model instances among a call's arguments to the ids that like rows hold."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from asgiref.sync import sync_to_async
from django.core.paginator import Page
from django.db import models, router
from django.utils.functional import LazyObject

from fencepost._core.load_warnings import warn_after_load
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
        self._asks_routers = bool(router.routers) and schema.config.get("DATABASE") is None

    def check_database(self, item: object = None) -> None:
        """Warn once if a router would send the caller's write to another alias.

        The write is not refused, because two aliases can name one database.
        """
        if not self._asks_routers:
            return
        schema = self._schema
        alias = schema.using
        with contextlib.suppress(Exception):  # A router may need a request, or a sync caller.
            hints = {"instance": item} if isinstance(item, models.Model) else {}
            # If no router answers, Django's own method names the replica that the item came from.
            routers = (each for each in router.routers if hasattr(each, "db_for_write"))
            answers = (each.db_for_write(schema.model, **hints) for each in routers)
            alias = next(filter(None, answers), alias)
        if alias != schema.using:
            self._asks_routers = False
            warn_after_load(
                "like cache %r saves every change in database %r, but a router names %r for this "
                "one; set DATABASE in this entry of FENCEPOST['LIKES'], and give each other "
                "database its own entry",
                schema.name,
                schema.using,
                alias,
            )

    def item_to_change(self, item: Any) -> Any:
        """Return the id of an item whose likes the caller is about to change."""
        self.check_database(item)
        return self.item(item)

    def item(self, item: Any) -> Any:
        """Return an item's id."""
        if not isinstance(item, models.Model):
            return item
        return _saved(item, id_of(self._schema.item_model, self._schema.target, item))

    def items(self, items: Iterable[T]) -> list[tuple[T, Any]]:
        """Return each item with its id."""
        return [(item, self.item(item)) for item in items]

    def viewer(self, user: Any) -> Any:
        """Return a user's id, or None for an anonymous or unsaved user."""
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
    model = model._meta.concrete_model  # noqa: SLF001
    if not isinstance(instance, model):
        raise Refused(f"expected a {model.__name__}, got {instance.__class__.__name__}")
    return getattr(instance, target.attname)


def _saved(instance: Any, key: Any) -> Any:
    if key is None:
        raise Refused(
            f"this {instance.__class__.__name__} is not in the database, so it cannot have likes"
        )
    return key
