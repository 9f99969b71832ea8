"""Entries of ``VALUES`` that depend on a like's item or user. The ORM computes them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from django.core.exceptions import FieldError, ImproperlyConfigured
from django.db import models

from fencepost._core.iterables import batches
from fencepost.integrations.django.orm.like_models import LikeModels, Pairs
from fencepost.likes.sql.mapping.values import takes_pair

Compute = Callable[[Pairs], list[Any]]


def per_like(schema: LikeModels) -> dict[Any, Compute]:
    """Return, by field, the functions that give a value for each (item, user) pair."""
    found: dict[Any, Compute] = {}
    for field, value in schema.values.items():
        if isinstance(value, models.F):
            found[field] = _copier(schema, value.name)
        elif takes_pair(value):
            found[field] = partial(_call, field, value)
    return found


def _call(field: Any, function: Callable[[Any, Any], Any], pairs: Pairs) -> list[Any]:
    results = [function(item, user) for item, user in pairs]
    return [
        getattr(each, field.target_field.attname) if isinstance(each, models.Model) else each
        for each in results
    ]


def _copier(schema: LikeModels, path: str) -> Compute:
    """Follow a path such as ``post__thread``, with one query per batch."""
    first, _, rest = path.partition("__")
    if first == schema.config["ITEM"]:
        position = 0
        model = schema.item_model
        key = schema.target.attname
    elif first == schema.user.name and schema.user.is_relation:
        position = 1
        model = schema.user.related_model
        key = schema.user.target_field.attname
    else:
        raise ImproperlyConfigured(
            f"F({path!r}) in VALUES must start with the ITEM or the USER field"
        )
    try:
        rows = schema.objects(model).values_list(key, rest or "pk")
    except FieldError as error:
        raise ImproperlyConfigured(f"F({path!r}) in VALUES is invalid: {error}") from None

    def copy(pairs: Pairs) -> list[Any]:
        ids = [pair[position] for pair in pairs]
        found: dict[Any, Any] = {}
        for batch in batches(set(ids)):
            found.update(rows.filter((f"{key}__in", batch)))
        return [found.get(each) for each in ids]

    return copy
