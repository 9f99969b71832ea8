"""An abstract base for like models. Django sends ``post_migrate`` only to apps with this module."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.db import models

from fencepost.integrations.django.like_signals import LikeQuerySet, changing_like

__all__ = ["AbstractLike", "LikeQuerySet"]


class AbstractLike(models.Model):
    """A like model whose own ``save()`` and ``delete()`` keep counts and Redis right.

    It adds no fields. Unlike signal receivers, it leaves cascading deletes at one statement.
    """

    # Type checkers would require a subclass's manager and Meta to extend these two.
    if not TYPE_CHECKING:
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
