"""Synchronous SQL access to activities. Call it from a worker thread."""

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from itertools import islice
from typing import Any, Final, Self

from sqlalchemy import Connection, Engine, Row, Select, delete, func, insert, or_, select, update

from fencepost.campus.domain import seats
from fencepost.campus.domain.detail_tables import descriptions
from fencepost.campus.domain.end_tables import VALID_END, ends
from fencepost.campus.domain.search import Search
from fencepost.campus.domain.tables import activities, once
from fencepost.campus.problems import invalid
from fencepost.sql import guards
from fencepost.sql.dialects import insert_if_absent, upsert
from fencepost.sql.transactions import reading, transact

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_CURSOR: Final = re.compile(r"([0-9]{1,16})_(-?[0-9]{1,16})_(?=.{1,18}$)(0{1,2})([0-9]+)")


# -- The board's order.
#
# Ongoing activities come first, by their end. Upcoming ones follow, soonest first, and then past
# ones, most recent first.
#
# A cursor is three numbers, with times in microseconds. Zeros before the last one mark its ``Order``.
# The text is ``NOW_START_0ID``, or ``NOW_(NOW+ID)_00END`` among the ongoing activities.


class Order(StrEnum):
    """How the list continues from a cursor."""

    BY_END = "00"
    """The page begins among the ongoing activities."""
    BY_START = "0"
    """Earlier pages have shown the ongoing activities."""


@dataclass(frozen=True)
class ScheduleCursor:
    """The position at which a page of the board begins.

    Args:
        now: Separates upcoming from past activities. All pages use the first page's value, so an
            activity that starts or ends in the meantime is neither repeated nor skipped.
        first: The time and id of the page's first activity, or None for the first page.
        order: With ``BY_END`` that time is the activity's end, and otherwise its start.
    """

    now: datetime
    first: tuple[datetime, int] | None = None
    order: Order = Order.BY_END

    @classmethod
    def parse(cls, text: str) -> Self:
        """Decode the result of ``str(cursor)``, or raise a 422 problem."""
        if not text:
            return cls(datetime.now(UTC))
        match = _CURSOR.fullmatch(text)
        if match is None:
            raise invalid({"after": "must come from the link on the previous page"})
        now, time, activity_id = map(int, match.group(1, 2, 4))
        order = Order(match[3])
        if order is Order.BY_END:
            time, activity_id = activity_id, time - now
        return cls(_EPOCH + now * _MICROSECOND, (_EPOCH + time * _MICROSECOND, activity_id), order)

    def __str__(self) -> str:
        if self.first is None:
            return ""
        now, time = ((moment - _EPOCH) // _MICROSECOND for moment in (self.now, self.first[0]))
        if self.order is Order.BY_END:
            return f"{now}_{now + self.first[1]}_{self.order}{time}"
        return f"{now}_{time}_{self.order}{self.first[1]}"

    def at(self, activity_id: int, start: datetime, end: datetime | None) -> ScheduleCursor:
        """Return the position of an activity in the same list."""
        if end is not None and start < self.now < end:
            return ScheduleCursor(self.now, (end, activity_id), Order.BY_END)
        return ScheduleCursor(self.now, (start, activity_id), Order.BY_START)

    def rank(self, activity: Activity) -> tuple[int, float, int]:
        """Return a key that sorts activities as ``ranges`` does."""
        start, end = activity.starts_at, activity.ends_at
        if end is not None and start < self.now < end:
            return 0, end.timestamp(), activity.id
        if start >= self.now:
            return 1, start.timestamp(), activity.id
        return 2, -start.timestamp(), -activity.id

    def ranges(self, query: Select[Any]) -> Iterator[Select[Any]]:
        """Yield ``query`` for each index range that remains from this position, in order.

        The query must have an outer join to the ends.
        """
        start, id_ = activities.c.starts_at, activities.c.id
        end, end_id = ends.c.ends_at, ends.c.activity_id
        if self.order is Order.BY_END:
            time, first_id = self.first or (self.now + _MICROSECOND, 0)
            begun = query.where(start < self.now).order_by(end, end_id)
            yield begun.where(end >= time, or_(end > time, end_id >= first_id))
            yield from ScheduleCursor(self.now, order=Order.BY_START).ranges(query)
            return
        time, first_id = self.first or (self.now, 0)
        past = query.where(or_(end.is_(None), end <= self.now)).order_by(start.desc(), id_.desc())
        if time >= self.now:
            upcoming = query.order_by(start, id_)
            yield upcoming.where(start >= time, or_(start > time, id_ >= first_id))
            yield past.where(start < self.now)
        else:
            yield past.where(start <= time, or_(start < time, id_ <= first_id))


# -- Activities.

Cursor = ScheduleCursor | int | None
"""A position on the board, or in the newest-first list: below an id, or None for the top."""

ID_MAX = 2**63 - 1
TIME_LIMIT = datetime(2200, 1, 1, tzinfo=UTC)
END_TOO_EARLY = "must be after the start"
TIMES: Final = ("starts_at", "ends_at")
_OPTIONAL = {"description": descriptions, "ends_at": ends}
"""The fields that have a table of their own, in which an empty value has no row."""
_COLUMNS = [column for column in activities.c if column.name not in ("like_count", "remind_at")]
_DESCRIPTION = func.coalesce(descriptions.c.description, "").label("description")
_ALL: Select[Any] = select(*_COLUMNS, _DESCRIPTION, VALID_END).select_from(
    activities.outerjoin(ends).outerjoin(descriptions)
)
_SEARCH_BATCH = 500


@dataclass(frozen=True)
class NewActivity:
    """The editable fields of an activity, as validated by ``web.forms``."""

    title: str
    place: str
    starts_at: datetime
    capacity: int
    description: str = field(default="", kw_only=True)
    ends_at: datetime | None = field(default=None, kw_only=True)


@dataclass(frozen=True)
class Activity(NewActivity):
    """A stored activity. It omits ``like_count``, which lags behind the like cache."""

    id: int
    created_at: datetime
    organiser: str | None = None


def _load(connection: Connection, query: Select[Any]) -> list[Activity]:
    return [Activity(**row) for row in connection.execute(query).mappings()]


def _find(connection: Connection, activity_id: int) -> Activity | None:
    return next(iter(_load(connection, _ALL.where(activities.c.id == activity_id))), None)


def _list(connection: Connection, after: Cursor, count: int) -> list[Row[Any]]:
    """Return the rows of the first ``count`` activities from a cursor on."""
    if not isinstance(after, ScheduleCursor):
        newest = _ALL.order_by(activities.c.id.desc()).limit(count)
        if after is not None:
            newest = newest.where(activities.c.id < after)
        return list(connection.execute(newest).all())
    rows: list[Row[Any]] = []
    for query in after.ranges(_ALL.limit(count)):
        rows += connection.execute(query).all()
        if len(rows) >= count:
            break
    return rows[:count]


def _following(after: Cursor, rows: list[Row[Any]], limit: int) -> Cursor:
    """Return the cursor of the rows beyond ``limit``, or None if there are none."""
    if len(rows) <= limit:
        return None
    if isinstance(after, ScheduleCursor):
        return after.at(rows[limit].id, rows[limit].starts_at, rows[limit].ends_at)
    return int(rows[limit - 1].id)


def _matching(
    connection: Connection, after: Cursor, count: int, search: Search, *, bounded: bool
) -> tuple[list[Row[Any]], Cursor]:
    """Return up to ``count`` matching rows from a cursor on, and the cursor of the unread rows."""
    found: list[Row[Any]] = []  # An ``Activity`` for each row would be slow.
    while True:
        rows = _list(connection, after, _SEARCH_BATCH + 1)
        matches = (
            row
            for row in rows[:_SEARCH_BATCH]
            if search.matches(f"{row.title} {row.place} {row.description}")
        )
        found += islice(matches, count - len(found))
        after = _following(after, rows, _SEARCH_BATCH)
        if bounded or after is None or len(found) == count:
            return found, after


def _insert(
    connection: Connection, new: NewActivity, created: datetime, organiser: str | None = None
) -> Activity:
    row = {**vars(new), "created_at": created, "organiser": organiser}
    optional = {name: row.pop(name) for name in _OPTIONAL}
    (new_id,) = connection.execute(insert(activities), row).inserted_primary_key or (None,)
    if new_id is None:
        raise LookupError("the database returned no id for the new activity")
    for name, value in optional.items():
        if value:
            _set_optional(connection, new_id, name, value)
    return Activity(**vars(new), id=int(new_id), created_at=created, organiser=organiser)


def _set_optional(connection: Connection, activity_id: int, name: str, value: object) -> None:
    table = _OPTIONAL[name]
    if value:
        row = {"activity_id": activity_id, name: value}
        connection.execute(upsert(connection, table, ["activity_id"], [name]), row)
    else:
        connection.execute(delete(table).filter_by(activity_id=activity_id))


def _new_end(old: Activity, edited: Mapping[str, Any], *, follows_start: bool) -> datetime | None:
    """Return an activity's end after an edit, or raise a 422 problem."""
    start = edited.get("starts_at", old.starts_at)
    end: datetime | None = edited.get("ends_at", old.ends_at)
    if end is None:
        return None
    if follows_start:
        end += start - old.starts_at
    if end <= start:
        raise invalid({"ends_at": END_TOO_EARLY})
    if end >= TIME_LIMIT:
        raise invalid({"starts_at": f"must not move the end beyond the year {TIME_LIMIT.year - 1}"})
    return end


class Activities:
    """The activities table. Each call uses one connection and one transaction."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.changed: Callable[[Connection, int], None] = lambda connection, activity_id: None
        """Runs after an update, in the same transaction."""
        self.removed: Callable[[Connection, int, str | None], None] = lambda *_: None
        """Runs before a deletion, in the same transaction."""

    def add(self, new: NewActivity, request_id: str = "", organiser: str | None = None) -> Activity:
        """Insert an activity and return it.

        Args:
            new: The activity's fields.
            request_id: An idempotency key. Repeating it returns the first activity, if that still
                exists, has not been edited and has the same organiser.
            organiser: The verified user who may edit the activity, if any.
        """
        created = datetime.now(UTC).replace(microsecond=0)
        key = f"campus:activity:{request_id}"

        def work(connection: Connection) -> Activity:
            if request_id and not (attempt := guards.once(connection, key)):
                first = _find(connection, int(attempt.result or 0))
                same = {**vars(new), "organiser": organiser}
                if first is not None and same.items() <= vars(first).items():
                    return first
            activity = _insert(connection, new, created, organiser)
            if request_id:
                guards.keep_result(connection, key, str(activity.id))
            return activity

        return transact(self._engine, work, write=True)

    def get(self, activity_id: int) -> Activity | None:
        """Return an activity, or None if it does not exist."""
        with reading(self._engine) as connection:
            return _find(connection, activity_id)

    def get_many(self, ids: Iterable[int]) -> dict[int, Activity]:
        """Return each of these activities that exists, by id."""
        query = _ALL.where(activities.c.id.in_(list(ids)))
        with reading(self._engine) as connection:
            return {activity.id: activity for activity in _load(connection, query)}

    def page(
        self, after: Cursor, limit: int, search: str = "", *, bounded: bool = False
    ) -> tuple[list[Activity], int | str | None]:
        """Return a page of the activities that match ``search``, and the next page's cursor, if any.

        A ``bounded`` search reads one batch, so even a short or empty page can have a cursor.
        """
        unread: Cursor = None
        with reading(self._engine) as connection:
            if search:
                words = Search(search)
                rows, unread = _matching(connection, after, limit + 1, words, bounded=bounded)
            else:
                rows = _list(connection, after, limit + 1)
        cursor = _following(after, rows, limit) or unread
        page = [Activity(**row._asdict()) for row in rows[:limit]]
        return page, str(cursor) if isinstance(cursor, ScheduleCursor) else cursor

    def change(
        self, activity_id: int, changes: Mapping[str, Any], shown: Mapping[str, str] | None = None
    ) -> Activity | None:
        """Update an activity and return the result, or None if it does not exist.

        A new start or place gives a notice to each user with a seat or reminder. A start without
        ``ends_at`` moves the end equally. ``shown`` is as in ``merge``.

        Raises:
            Problem: The capacity is below the reserved seats, or the end is invalid (422).
            EditConflict: Somebody else has changed one of the edited fields.
        """
        lock = select(activities.c.id).filter_by(id=activity_id).with_for_update()

        def work(connection: Connection) -> Activity | None:
            # The row stays locked, so the values read below are the ones that get committed.
            old = _find(connection, activity_id) if connection.scalar(lock) else None
            if old is None:
                return None
            edited = merge(changes, shown or {}, vars(old))
            if "starts_at" in edited or "ends_at" in edited:
                # This also deletes an ignored end, which an earlier start would bring back.
                edited["ends_at"] = _new_end(old, edited, follows_start="ends_at" not in changes)
            if columns := {name: value for name, value in edited.items() if name not in _OPTIONAL}:
                connection.execute(update(activities).filter_by(id=activity_id).values(**columns))
            for name in _OPTIONAL:
                if name in edited:
                    _set_optional(connection, activity_id, name, edited[name])
            new = replace(old, **edited)
            if (new.starts_at, new.place) != (old.starts_at, old.place):
                seats.record_change(connection, activity_id, new.place, old.place, old.starts_at)
            if "capacity" in edited:
                seats.check_capacity(connection, activity_id)
            self.changed(connection, activity_id)
            return _find(connection, activity_id)

        return transact(self._engine, work, write=True)

    def remove(self, activity_id: int, by: str | None = None) -> bool:
        """Delete an activity and return whether it existed. Foreign keys delete related rows."""

        def work(connection: Connection) -> bool:
            # Lock the activity before its likes, as the flusher does, to avoid a deadlock.
            self.removed(connection, activity_id, by)
            query = delete(activities).where(activities.c.id == activity_id)
            return connection.execute(query).rowcount > 0

        return transact(self._engine, work, write=True)

    def add_once(self, name: str, batch: Sequence[NewActivity]) -> None:
        """Insert a named batch at most once per database.

        Concurrent calls are safe, because one transaction inserts both the batch and a marker row
        whose primary key is the name.
        """
        created = datetime.now(UTC).replace(microsecond=0)
        with reading(self._engine) as connection:  # Most starts need no write lock.
            if connection.scalar(select(once).where(once.c.name == name)):
                return

        def work(connection: Connection) -> None:
            if insert_if_absent(connection, once, {"name": name}):
                for activity in batch:
                    _insert(connection, activity, created)

        transact(self._engine, work, write=True)


# -- Merging a form into an activity that may have changed since it was shown.


class EditConflict(Exception):
    """Two people changed the same fields differently.

    Args:
        stored: The other person's values of those fields.
        unedited: The current values of the fields that the form's user has not edited.
    """

    def __init__(self, stored: Mapping[str, Any], unedited: Mapping[str, Any]) -> None:
        super().__init__(f"somebody else has changed {', '.join(stored)}")
        self.stored = stored
        self.unedited = unedited


def digest(value: object) -> str:
    """Return a short text that identifies a field's value. A form shows no seconds."""
    text = str(value.timestamp() // 60 if isinstance(value, datetime) else value)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def merge(
    submitted: Mapping[str, Any], shown: Mapping[str, str], stored: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the fields that the form's user has edited. The start and the end count as one.

    Args:
        submitted: The values of the form.
        shown: The digests of the values that it began with. Any other field counts as edited.
        stored: The activity's current values.

    Raises:
        EditConflict: An edit would replace a value that the user has not seen.
    """
    edited = {name: value for name, value in submitted.items() if digest(value) != shown.get(name)}
    if not edited.keys().isdisjoint(TIMES):
        edited |= {name: submitted[name] for name in TIMES if name in submitted}
    unseen = {
        name: stored[name]
        for name, value in edited.items()
        if name in shown and digest(stored[name]) not in (shown[name], digest(value))
    }
    if unseen:
        raise EditConflict(unseen, {name: stored[name] for name in submitted if name not in edited})
    return edited
