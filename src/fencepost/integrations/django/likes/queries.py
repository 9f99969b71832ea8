"""Lists likes through the ORM, on the caller's own connection. The results are never cached.

The store's statements cannot replace these. They bypass the conversions and lookups of custom fields
and a model's base manager, and they would change a view's number of queries.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any, Final

from django.conf import settings
from django.db import DataError
from django.db.models import Exists, F, IntegerField, OuterRef, Q, Value

from fencepost._core.iterables import batches, grouped
from fencepost.integrations.django.orm.like_models import LikeModels
from fencepost.likes.sql.mapping import times
from fencepost.likes.store import NO_TIME, Cursor, Id, Like, Listed

_LISTS_PER_QUERY: Final = 100  # A list takes two parts of a UNION, and SQLite allows 500.
_READ_ERRORS: Final = (*times.CONVERSION_ERRORS, DataError)


def page(
    schema: LikeModels, field: Any, rows: Any, limit: int, after: Cursor | None, among: Sequence[Id]
) -> Listed:
    """List ``field`` of a user's or an item's rows, with the order and cursors of ``SqlLikes``."""
    key = field.attname
    ids = _ids(schema, key, rows)
    convert = (schema.target if field is schema.item else field).to_python
    there = [convert(each) for part in batches(among) for each in ids.filter((f"{key}__in", part))]
    entries = _entries(schema, key, rows, after)
    if schema.liked_at is None:
        return Listed([Like(convert(each), NO_TIME) for each in entries[:limit]], there)
    try:
        timed = list(entries.values_list(key, schema.liked_at.attname)[:limit])
    except _READ_ERRORS as error:
        list(entries[:limit])  # If the time is not the cause, this raises the same error.
        raise times.unreadable(schema.liked_at, error) from error
    return Listed([Like(convert(each), _microseconds(schema, time)) for each, time in timed], there)


def first_pages(schema: LikeModels, lists: Sequence[tuple[Any, int, Sequence[Id]]]) -> list[Listed]:
    """Return the first ``page`` of users for each (rows, limit, among), with one query per 100."""
    convert = schema.user.to_python
    pages: list[Listed] = []
    for batch in batches(lists, _LISTS_PER_QUERY):
        parts = [
            part for number, each in enumerate(batch) for part in _parts(schema, number, *each)
        ]
        query = parts[0].union(*parts[1:], all=True) if parts[1:] else parts[0]
        if parts[1:] or not query.ordered:
            query = query.order_by(F("fencepost_at").desc(nulls_last=True), "-fencepost_user")
        try:
            found = grouped((number, (convert(user), time)) for number, user, time in query)
        except _READ_ERRORS:  # A single page names an unreadable time.
            pages += [
                page(schema, schema.user, rows, size, None, among) for rows, size, among in batch
            ]
            continue
        for number in range(len(batch)):
            rows = [Like(user, _microseconds(schema, at)) for user, at in found.get(2 * number, ())]
            pages.append(Listed(rows, [user for user, _ in found.get(2 * number + 1, ())]))
    return pages


def _parts(
    schema: LikeModels, number: int, rows: Any, limit: int, among: Sequence[Id]
) -> list[Any]:
    """Return the queries for a list's page, tagged with an even number, and for ``among``."""
    key = schema.user.attname
    time = Value(None, IntegerField()) if schema.liked_at is None else F(schema.liked_at.attname)
    entries = _entries(schema, key, rows, None)

    def tagged(query: Any, tag: int) -> Any:
        columns = {"fencepost_tag": Value(tag), "fencepost_user": F(key), "fencepost_at": time}
        return query.annotate(**columns).values_list(*columns)

    first = tagged(entries, 2 * number)[:limit]
    if not schema.connection.features.supports_slicing_ordering_in_compound:
        first = tagged(entries.filter((f"{key}__in", entries[:limit])).order_by(), 2 * number)
    if not among:
        return [first]
    return [first, tagged(rows.filter((f"{key}__in", among)), 2 * number + 1)]


def _ids(schema: LikeModels, key: str, rows: Any) -> Any:
    ids = rows.filter((f"{key}__isnull", False)).values_list(key, flat=True)
    return ids if schema.is_unique else ids.distinct()


def _entries(schema: LikeModels, key: str, rows: Any, after: Cursor | None) -> Any:
    """Return the ids that follow a cursor, in the order of the list."""
    ids = _ids(schema, key, rows)
    rest = Q() if after is None else Q((f"{key}__lt", after.id))
    if schema.liked_at is None:
        return ids.filter(rest).order_by(f"-{key}")
    at = schema.liked_at.attname
    if after is not None and after.at_us == NO_TIME:
        rest &= Q((at, None))
    elif after is not None:
        moment = _field_value(schema, after.at_us)
        rest = rest & Q((at, moment)) | Q((f"{at}__lt", moment)) | Q((at, None))
    if not schema.is_unique:  # List duplicate rows once, at their latest time.
        timed = rows.filter((key, OuterRef(key)), (f"{at}__isnull", False))
        later = timed.filter((f"{at}__gt", OuterRef(at)))
        ids = ids.exclude(Exists(later)).exclude(Q((at, None)) & Exists(timed))
    return ids.filter(rest).order_by(F(at).desc(nulls_last=True), f"-{key}")


def _field_value(schema: LikeModels, microseconds: int) -> datetime | int:
    if schema.liked_at_unit:
        return microseconds // times.MICROSECONDS[schema.liked_at_unit]
    moment = times.UNIX_EPOCH + timedelta(microseconds=microseconds)
    return moment if settings.USE_TZ else moment.astimezone(schema.time_zone).replace(tzinfo=None)


def _microseconds(schema: LikeModels, time: Any) -> int:
    if time is None:
        return NO_TIME
    return times.microseconds(time, schema.liked_at, schema.liked_at_unit, schema.time_zone)
