"""The likes and reactions that ``FENCEPOST["LIKES"]`` configures. They need the ``sql`` extra.

``api`` and ``reactions`` share ``base``. ``arguments`` converts instances to ids, ``queries`` lists
likes, and ``atomic`` describes the caller's transaction. ``store`` saves to ``tables``, ``values``
computes further columns, and ``orm`` lets the ORM work inside a flush.
"""

from __future__ import annotations

from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured

from fencepost._core.load_warnings import warn_after_load
from fencepost.integrations.django.clients import get_async_client, get_client, get_guard
from fencepost.integrations.django.db.database import get_engine
from fencepost.integrations.django.likes.api import AsyncModelLikes, ModelLikes
from fencepost.integrations.django.likes.reactions import AsyncModelReactions, ModelReactions
from fencepost.integrations.django.likes.store import ModelStore
from fencepost.integrations.django.orm.like_models import LikeModels
from fencepost.integrations.django.orm.like_settings import database_of, has_kinds
from fencepost.likes import LikeOptions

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
_aliases: Final[dict[object, set[str]]] = {}


def get_likes(name: str) -> ModelLikes:
    """Return the process's like cache for an entry of ``FENCEPOST["LIKES"]``. This does no I/O."""
    likes: ModelLikes = _instance(ModelLikes, get_client(), name)
    return likes


def get_async_likes(name: str) -> AsyncModelLikes:
    """Return the async like cache for an entry of ``FENCEPOST["LIKES"]``. This does no I/O."""
    likes: AsyncModelLikes = _instance(AsyncModelLikes, get_async_client(), name)
    return likes


def get_reactions(name: str) -> ModelReactions:
    """Return the process's cache for an entry of ``LIKES`` that has a ``KIND``. This does no I/O."""
    reactions: ModelReactions = _instance(ModelReactions, get_client(), name)
    return reactions


def get_async_reactions(name: str) -> AsyncModelReactions:
    """Return the async cache for an entry of ``LIKES`` that has a ``KIND``. This does no I/O."""
    reactions: AsyncModelReactions = _instance(AsyncModelReactions, get_async_client(), name)
    return reactions


def cache_of(name: str) -> ModelLikes | ModelReactions:
    """Return the sync cache for any entry of ``FENCEPOST["LIKES"]``."""
    return get_reactions(name) if has_kinds(name) else get_likes(name)


def store_of(name: str) -> ModelStore:
    """Return a store for the configured models, or raise ``ImproperlyConfigured``."""
    return ModelStore(LikeModels(name))


def _instance(api: Any, client: Any, name: str) -> Any:
    identity = (api, client, name, get_engine(database_of(name)))
    if identity not in _instances:
        if has_kinds(name) != (api in (ModelReactions, AsyncModelReactions)):
            has, right = ("a", "reactions") if has_kinds(name) else ("no", "likes")
            raise ImproperlyConfigured(
                f"FENCEPOST['LIKES'][{name!r}] has {has} KIND; use get_{right}() or get_async_{right}()"
            )
        store = store_of(name)
        _warn_of_second_database(client, store.schema)
        options = LikeOptions(**store.schema.config.get("OPTIONS", {}))
        likes = api(get_guard().wrap(client), name, store=store, options=options)
        client.components.add(likes)
        _instances.setdefault(identity, likes)
    return _instances[identity]


def _warn_of_second_database(client: object, schema: LikeModels) -> None:
    """Warn once if views get one entry's cache for each tenant. Those caches share their keys."""
    aliases = _aliases.setdefault((client, schema.name), set())
    earlier = aliases.copy()
    aliases.add(schema.using)
    if len(earlier) == 1 and schema.using not in earlier:
        warn_after_load(
            "like cache %r belongs to database %r, but a router now names %r, so their likes can "
            "get mixed; set DATABASE in this entry of FENCEPOST['LIKES'], and give each other "
            "database its own entry",
            schema.name,
            min(earlier),
            schema.using,
        )
