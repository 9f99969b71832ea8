"""The settings that make an entry of ``FENCEPOST["LIKES"]`` a reaction cache."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from enum import Enum
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.db import models

from fencepost._core.surplus import SurplusRule

KIND_SETTINGS: Final = ("KIND", "KINDS", "MULTIPLE", "COUNTS", "SCORE", "WEIGHTS")
_TYPES: Final = (models.IntegerField, models.CharField, models.TextField, models.BooleanField)


class ModelKinds:
    """The kind field of a reaction model. ``item_field`` finds a field of the item by its name.

    Attributes:
        removed: The value that ``ON_UNLIKE`` writes to the field, or None.
        counts: The item's count field for each kind that has one.
        score: The item's field for the sum of the kinds, or None.
        weights: What each kind adds to the score, or None if a kind adds itself.

    Raises:
        ImproperlyConfigured: The setting does not match the models.
    """

    def __init__(
        self, config: Mapping[str, Any], field: Any, removed: Any, item_field: Callable[[str], Any]
    ) -> None:
        stored = field.target_field if isinstance(field, models.ForeignKey) else field
        if not isinstance(stored, _TYPES):
            raise ImproperlyConfigured(
                f"KIND must name an integer, text or boolean field, but {field} is a "
                f"{type(stored).__name__}"
            )
        counts = config.get("COUNTS") or {}
        if not isinstance(counts, Mapping):
            raise ImproperlyConfigured(
                f"COUNTS must be a dict of kinds and field names, got {counts!r}"
            )
        weights = config.get("WEIGHTS")
        if weights is not None and not _maps_to_integers(weights):
            raise ImproperlyConfigured(
                f"WEIGHTS must be a dict of kinds and integers, got {weights!r}"
            )
        self._config = config
        self.weights: Mapping[Any, int] | None = weights
        self.field = field
        self.removed = removed
        self.multiple = config.get("MULTIPLE", False)
        self.counts = {kind: item_field(name) for kind, name in counts.items()}
        self.score = item_field(config["SCORE"]) if config.get("SCORE") else None

    def listed(self) -> Collection[Any] | None:
        """Return the kinds that a user may choose, or None for any."""
        listed = self._config["KINDS"] if "KINDS" in self._config else self._choices()
        is_list = isinstance(listed, Collection) and not isinstance(listed, str)
        if listed is not None and not (is_list and listed):
            raise ImproperlyConfigured(
                f"KINDS must list the values of {self.field} that a user may choose, such as "
                "[1, -1], or be None to accept any value"
            )
        addends = (listed or ()) if self.weights is None else self.weights.values()
        has_negative = any(isinstance(each, int) and each < 0 for each in addends)
        if has_negative and self.score is not None and is_unsigned(self.score):
            raise ImproperlyConfigured(
                f"SCORE names {self.score}, which cannot be negative; if your own view keeps it, omit "
                "SCORE. Otherwise make it a fencepost.integrations.django.fields.ScoreField"
            )
        return listed

    def stored(self, value: Any) -> Any:
        """Return a kind as its column holds it. A custom field may have converted it."""
        value = self.field.get_prep_value(value)
        return value.value if isinstance(value, Enum) else value

    def weight_of(self, field: Any) -> int:
        """Return what 1 in a count field adds to the score, or 0 if its kinds do not agree on that."""
        kinds = [self.stored(kind) for kind, its_field in self.counts.items() if its_field is field]
        if self.weights is None:
            return SurplusRule.weight(map(int, kinds))
        weights = {self.stored(kind): weight for kind, weight in self.weights.items()}
        return SurplusRule.weight(int(weights.get(kind, 0)) for kind in kinds)

    def _choices(self) -> list[Any]:
        values = [self.stored(value) for value, _ in self.field.flatchoices if value != ""]
        if not values and isinstance(self.field, models.BooleanField):
            values = [True, False]
        return [value for value in values if value not in (None, self.removed)]


def _maps_to_integers(weights: object) -> bool:
    return isinstance(weights, Mapping) and all(isinstance(each, int) for each in weights.values())


def is_unsigned(field: Any) -> bool:
    """Return whether the database rejects a negative value of a field."""
    return bool(field.get_internal_type().startswith("Positive"))
