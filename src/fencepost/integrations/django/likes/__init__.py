"""The likes and reactions that ``FENCEPOST["LIKES"]`` configures. They need the ``sql`` extra.

``api`` has the classes, which share ``base``. ``store`` saves to ``tables``, and ``checks`` examines them.
"""

from collections.abc import Callable
from typing import Any, Final, cast

from django.core.exceptions import ImproperlyConfigured

from fencepost.integrations.django.clients import get_async_client, get_client, get_guard
from fencepost.integrations.django.db.database import get_engine
from fencepost.integrations.django.likes.api import (
    AsyncModelLikes,
    AsyncModelReactions,
    ModelLikes,
    ModelReactions,
)
from fencepost.integrations.django.likes.store import ModelStore
from fencepost.integrations.django.orm.like_models import LikeModels, watched_schemas
from fencepost.integrations.django.orm.like_settings import database_of, has_kinds, is_configured
from fencepost.likes import LikeOptions
from fencepost.likes.engine.shards import forget_rows

__all__ = [
    "AsyncModelLikes",
    "AsyncModelReactions",
    "ModelLikes",
    "ModelReactions",
    "get_async_likes",
    "get_async_reactions",
    "get_likes",
    "get_reactions",
]

_instances: Final[dict[object, Any]] = {}


def get_likes(name: str) -> ModelLikes:
    """Return the process's like cache for an entry of ``FENCEPOST["LIKES"]``. This does no I/O."""
    return _instance(ModelLikes, get_client(), name)


def get_async_likes(name: str) -> AsyncModelLikes:
    """Return the async like cache for an entry of ``FENCEPOST["LIKES"]``. This does no I/O."""
    return _instance(AsyncModelLikes, get_async_client(), name)


def get_reactions(name: str) -> ModelReactions:
    """Return the process's cache for an entry of ``LIKES`` that has a ``KIND``. This does no I/O."""
    return _instance(ModelReactions, get_client(), name)


def get_async_reactions(name: str) -> AsyncModelReactions:
    """Return the async cache for an entry of ``LIKES`` that has a ``KIND``. This does no I/O."""
    return _instance(AsyncModelReactions, get_async_client(), name)


def cache_of(name: str) -> ModelLikes | ModelReactions:
    """Return the sync cache for any entry of ``FENCEPOST["LIKES"]``."""
    return get_reactions(name) if has_kinds(name) else get_likes(name)


def store_of(name: str) -> ModelStore:
    """Return a store for the configured models, or raise ``ImproperlyConfigured``."""
    return ModelStore(LikeModels(name))


def _instance[T](api: Callable[..., T], client: Any, name: str) -> T:
    # A router's answer can change with each request, but the cache's keys belong to one database.
    using = next((each.using for each in watched_schemas if each.name == name), None)
    identity = (api, client, name, get_engine(using or database_of(name)))
    if identity not in _instances:
        if has_kinds(name) != (api in (ModelReactions, AsyncModelReactions)):
            has, right = ("a", "reactions") if has_kinds(name) else ("no", "likes")
            raise ImproperlyConfigured(
                f"FENCEPOST['LIKES'][{name!r}] has {has} KIND; use get_{right}() or get_async_{right}()"
            )
        for other in [*_instances.values()]:
            if not is_configured(other.name):  # A test has overridden the settings.
                forget_rows(other)
        store = ModelStore(LikeModels(name, using))
        options = LikeOptions(**store.schema.config.get("OPTIONS", {}))
        likes = api(get_guard().wrap(client), name, store=store, options=options)
        client._components.add(likes)
        _instances.setdefault(identity, likes)
    return cast("T", _instances[identity])
