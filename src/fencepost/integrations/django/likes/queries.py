"""Lists likes through the ORM, on the caller's own connection. The results are never cached.

The store's statements cannot replace these. They bypass the conversions and lookups of custom fields
and a model's base manager, and they would change a view's number of queries.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any

from django.conf import settings
from django.db.models import Exists, F, OuterRef, Q

from fencepost._core.iterables import batches
from fencepost.integrations.django.like_models import LikeModels
from fencepost.likes.sql.mapping.times import MICROSECONDS, UNIX_EPOCH, unix_time
from fencepost.likes.store import NO_TIME, Cursor, Id, Like, Listed


def page(
    schema: LikeModels, field: Any, owner: Id, limit: int, after: Cursor | None, among: Sequence[Id]
) -> Listed:
    """List ``field`` of a user's or an item's likes, with the order and cursors of ``SqlLikes``."""
    rows = schema.likes(users=[owner]) if field is schema.item else schema.likes([owner])
    key = field.attname
    ids = rows.filter((f"{key}__isnull", False)).values_list(key, flat=True)
    ids = ids if schema.is_unique else ids.distinct()
    convert = (schema.target if field is schema.item else field).to_python
    there = [convert(each) for part in batches(among) for each in ids.filter((f"{key}__in", part))]
    rest = Q() if after is None else Q((f"{key}__lt", after.id))
    if schema.liked_at is None:
        untimed = ids.filter(rest).order_by(f"-{key}")[:limit]
        return Listed([Like(convert(each), NO_TIME) for each in untimed], there)
    at = schema.liked_at.attname
    if after is not None and after.at_us == NO_TIME:
        rest &= Q((at, None))
    elif after is not None:
        moment = _field_value(schema, after.at_us)
        rest = rest & Q((at, moment)) | Q((f"{at}__lt", moment)) | Q((at, None))
    if not schema.is_unique:  # List duplicate rows once, at their latest time.
        later = rows.filter((key, OuterRef(key)), (f"{at}__gt", OuterRef(at)))
        ids = ids.exclude(Exists(later))
    timed = ids.filter(rest).order_by(F(at).desc(nulls_last=True), f"-{key}").values_list(key, at)
    listed = [Like(convert(each), _microseconds(schema, time)) for each, time in timed[:limit]]
    return Listed(listed, there)


def _field_value(schema: LikeModels, microseconds: int) -> datetime | int:
    if schema.liked_at_unit:
        return microseconds // MICROSECONDS[schema.liked_at_unit]
    moment = UNIX_EPOCH + timedelta(microseconds=microseconds)
    return moment if settings.USE_TZ else moment.astimezone(schema.time_zone).replace(tzinfo=None)


def _microseconds(schema: LikeModels, time: Any) -> int:
    if time is None:
        return NO_TIME
    if schema.liked_at_unit:
        return int(time) * MICROSECONDS[schema.liked_at_unit]
    return unix_time(time.replace(tzinfo=time.tzinfo or schema.time_zone), "us")
