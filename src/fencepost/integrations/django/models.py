"""An abstract base for like models. Django sends ``post_migrate`` only to apps with this module."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from django.db import models, router

from fencepost.integrations.django.like_signals import changing_like, changing_likes

__all__ = ["AbstractLike", "LikeQuerySet"]


class LikeQuerySet(models.QuerySet):
    """The queryset of ``AbstractLike``. Build a custom manager on it."""

    def delete(self) -> Any:
        """Delete the likes and recount their items."""
        with changing_likes(self.model, self._db or router.db_for_write(self.model), rows=self):
            return super().delete()

    vars(delete).update(alters_data=True, queryset_only=True)  # Managers must not have delete().

    def bulk_create(self, objs: Iterable[Any], *args: Any, **kwargs: Any) -> Any:
        """Insert the likes and recount their items."""
        objs = list(objs)
        with changing_likes(self.model, self._db or router.db_for_write(self.model), objs):
            return super().bulk_create(objs, *args, **kwargs)


class AbstractLike(models.Model):
    """A like model whose own ``save()`` and ``delete()`` keep counts and Redis right.

    It adds no fields. Unlike signal receivers, it leaves cascading deletes at one statement.
    """

    objects = LikeQuerySet.as_manager()

    class Meta:
        """This model has no table."""

        abstract = True

    def save(self, *args: Any, **kwargs: Any) -> None:
        """Save the like and recount its item."""
        with self._changing_likes(kwargs.get("using")):
            super().save(*args, **kwargs)

    def delete(self, using: str | None = None, keep_parents: bool = False) -> Any:
        """Delete the like and recount its item."""
        with self._changing_likes(using):
            return super().delete(using, keep_parents)

    def _changing_likes(self, using: str | None) -> Any:
        return changing_like(self, using)
