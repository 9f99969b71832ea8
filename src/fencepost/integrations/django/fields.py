"""Model fields."""

from __future__ import annotations

from typing import Any, Final

from django.db import models

__all__ = ["LikeCountField"]

_DEFAULTS: Final = {"default": 0, "editable": False}


class LikeCountField(models.PositiveIntegerField):
    """A like count that ``save()``, forms and the admin never overwrite.

    It starts at 0 and is not editable. To set it deliberately, use ``QuerySet.update()``.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **{**_DEFAULTS, **kwargs})

    def pre_save(self, model_instance: Any, add: bool) -> Any:
        """Make an UPDATE keep the stored count, and make a copy of an object start at 0."""
        if not add:
            return models.F(self.attname)
        if model_instance._state.db is not None:  # noqa: SLF001
            setattr(model_instance, self.attname, 0)
        return super().pre_save(model_instance, add)

    def deconstruct(self) -> Any:
        """Describe the field for migrations, which otherwise omit ``editable=True``."""
        name, path, args, kwargs = super().deconstruct()
        return name, path, args, {**kwargs, "editable": self.editable}
