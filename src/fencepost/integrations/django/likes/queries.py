"""Reads likes through the ORM, on the caller's own connection. The results are never cached."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any

from django.conf import settings
from django.db.models import Exists, F, OuterRef, Q, Value

from fencepost._core.iterables import batches
from fencepost.integrations.django.like_models import LikeModels
from fencepost.likes import LikeStatus
from fencepost.likes.pending import after as _after
from fencepost.likes.pending import count_after
from fencepost.likes.protocol.layout import status_of
from fencepost.likes.sql.times import MICROSECONDS, UNIX_EPOCH, unix_time
from fencepost.likes.store import NO_TIME, Cursor, Id, Like, Listed

Pending = Mapping[Id, Mapping[Id, bool]]
"""For each item, the states of users that may not be in SQL yet."""


def statuses(schema: LikeModels, pending: Pending, user: Id | None) -> dict[Id, LikeStatus]:
    """Return the status of each item in ``pending`` that exists, with its changes applied."""
    key = schema.item_id.attname
    found = {}

    def likes_by(users: Sequence[Id]) -> Any:
        return schema.of_outer_item(schema.likes(users=users))

    has_row = Value(False) if user is None else Exists(likes_by([user]))
    for batch in batches(item for item, changes in pending.items() if not changes):
        for item, count, liked in schema.items(batch).values_list(
            key, schema.count_or_zero(), has_row
        ):
            found[item] = status_of(liked, count or 0)
    for item, changes in pending.items():
        if not changes:
            continue
        # One statement reads the count and the rows, so a concurrent flush is not counted twice.
        saved = schema.count_of(likes_by([*changes]))
        for count, rows, liked in schema.items([item]).values_list(
            schema.count_or_zero(), saved, has_row
        ):
            of_others = max(0, (count or 0) - rows)
            state = user is not None and _after(changes.get(user), liked)
            found[item] = status_of(state, count_after(of_others, changes, {}))
    return found


def page(
    schema: LikeModels, rows: Any, field: Any, limit: int, after: Cursor | None, among: Sequence[Id]
) -> Listed:
    """List ``field`` of like rows, in the order and with the cursors of ``SqlLikes``."""
    key = field.attname
    ids = rows.filter((f"{key}__isnull", False)).values_list(key, flat=True)
    ids = ids if schema.is_unique else ids.distinct()
    convert = (schema.target if field is schema.item else field).to_python
    there = [
        convert(each) for batch in batches(among) for each in ids.filter((f"{key}__in", batch))
    ]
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
