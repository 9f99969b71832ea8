"""Synchronous SQL access to activities. Call it from a worker thread."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import Connection, Engine, Select, delete, insert, select, update

from fencepost.campus.domain import seats
from fencepost.campus.domain.schedule import ScheduleCursor
from fencepost.campus.domain.tables import activities, once
from fencepost.sql import guards
from fencepost.sql.dialects import insert_if_absent
from fencepost.sql.transactions import reading, transact

Cursor = ScheduleCursor | int | None
"""A position on the board, or in the newest-first list: below an id, or None for the top."""

ID_MAX = 2**63 - 1
_COLUMNS = [column for column in activities.c if column.name not in ("like_count", "remind_at")]


@dataclass(frozen=True)
class NewActivity:
    """The editable fields of an activity, as validated by ``web.forms``."""

    title: str
    place: str
    starts_at: datetime
    capacity: int


@dataclass(frozen=True)
class Activity(NewActivity):
    """A stored activity. It omits ``like_count``, which lags behind the like cache."""

    id: int
    created_at: datetime
    organiser: str | None = None


def _load(connection: Connection, query: Select[Any]) -> list[Activity]:
    return [Activity(**row) for row in connection.execute(query).mappings()]


def _find(connection: Connection, activity_id: int) -> Activity | None:
    return next(iter(_load(connection, select(*_COLUMNS).filter_by(id=activity_id))), None)


class Activities:
    """The activities table. Each call uses one connection and one transaction."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.changed: Callable[[Connection, int], None] = lambda connection, activity_id: None
        """Runs after an update, in the same transaction."""
        self.removed: Callable[[Connection, int], None] = lambda connection, activity_id: None
        """Runs before a deletion, in the same transaction."""

    def add(self, new: NewActivity, request_id: str = "", organiser: str | None = None) -> Activity:
        """Insert an activity and return it.

        Args:
            new: The activity's fields.
            request_id: An idempotency key. Repeating it returns the first activity, if that still
                exists.
            organiser: The verified user who may edit the activity, if any.
        """
        created, key = datetime.now(UTC).replace(microsecond=0), f"campus:activity:{request_id}"

        def work(connection: Connection) -> Activity:
            if request_id and not (attempt := guards.once(connection, key)):
                first = _find(connection, int(attempt.result or 0))
                if first is not None:
                    return first
            result = connection.execute(
                insert(activities).values(**vars(new), created_at=created, organiser=organiser)
            )
            (new_id,) = result.inserted_primary_key or (None,)
            if new_id is None:
                raise LookupError("the database returned no id for the new activity")
            if request_id:
                guards.keep_result(connection, key, str(new_id))
            return Activity(**vars(new), id=int(new_id), created_at=created, organiser=organiser)

        return transact(self._engine, work, write=True)

    def get(self, activity_id: int) -> Activity | None:
        """Return an activity, or None if it does not exist."""
        with reading(self._engine) as connection:
            return _find(connection, activity_id)

    def get_many(self, ids: Iterable[int]) -> dict[int, Activity]:
        """Return each of these activities that exists, by id."""
        query = select(*_COLUMNS).where(activities.c.id.in_(list(ids)))
        with reading(self._engine) as connection:
            return {activity.id: activity for activity in _load(connection, query)}

    def page(self, after: Cursor, limit: int) -> tuple[list[Activity], int | str | None]:
        """Return a page of activities, and the next page's cursor if there is one."""
        if isinstance(after, ScheduleCursor):
            return self._upcoming_first(after, limit)
        return self._newest_first(after, limit)

    def _upcoming_first(
        self, cursor: ScheduleCursor, limit: int
    ) -> tuple[list[Activity], str | None]:
        rows: list[Activity] = []
        with reading(self._engine) as connection:
            for query in cursor.ranges(select(*_COLUMNS).limit(limit + 1)):
                rows += _load(connection, query)
                if len(rows) > limit:
                    following = ScheduleCursor(cursor.now, (rows[limit].starts_at, rows[limit].id))
                    return rows[:limit], str(following)
        return rows, None

    def _newest_first(self, after: int | None, limit: int) -> tuple[list[Activity], int | None]:
        query = select(*_COLUMNS).order_by(activities.c.id.desc()).limit(limit + 1)
        if after is not None:
            query = query.where(activities.c.id < after)
        with reading(self._engine) as connection:
            rows = _load(connection, query)
        return rows[:limit], rows[limit - 1].id if len(rows) > limit else None

    def change(self, activity_id: int, changes: Mapping[str, Any]) -> Activity | None:
        """Update an activity and return the result, or None if it does not exist.

        Raises:
            Problem: The new capacity is below the number of reserved seats (422).
        """

        def work(connection: Connection) -> Activity | None:
            # The update locks the row, so the values read below are the ones that get committed.
            connection.execute(update(activities).filter_by(id=activity_id).values(**changes))
            if "capacity" in changes:
                seats.check_capacity(connection, activity_id)
            self.changed(connection, activity_id)
            return _find(connection, activity_id)

        return transact(self._engine, work, write=True)

    def remove(self, activity_id: int) -> bool:
        """Delete an activity and return whether it existed. Foreign keys delete related rows."""

        def work(connection: Connection) -> bool:
            # Lock the activity before its likes, as the flusher does, to avoid a deadlock.
            self.removed(connection, activity_id)
            query = delete(activities).where(activities.c.id == activity_id)
            return connection.execute(query).rowcount > 0

        return transact(self._engine, work, write=True)

    def add_once(self, name: str, new: Iterable[NewActivity]) -> bool:
        """Insert a named batch at most once per database, and return whether this call did.

        Concurrent calls are safe, because one transaction inserts both the batch and a marker row
        whose primary key is the name.
        """
        created = datetime.now(UTC).replace(microsecond=0)
        rows = [{**vars(activity), "created_at": created} for activity in new]
        with reading(self._engine) as connection:  # Most starts need no write lock.
            if connection.scalar(select(once).where(once.c.name == name)):
                return False

        def work(connection: Connection) -> bool:
            first = insert_if_absent(connection, once, {"name": name})
            if first:
                connection.execute(insert(activities), rows)
            return first

        return transact(self._engine, work, write=True)
