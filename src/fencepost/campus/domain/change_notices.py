"""SQL for the notices that seat holders get when an activity's time or place changes.

Each function runs in the caller's transaction.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from datetime import datetime

from sqlalchemy import Connection, and_, delete, insert, or_, select

from fencepost.campus.domain.detail_tables import changes
from fencepost.campus.domain.tables import activities, seats


@dataclass(frozen=True)
class ChangeNotice:
    """An activity's current time and place, and those that the seat holder last knew."""

    activity_id: int
    change_id: str
    title: str
    place: str
    starts_at: datetime
    old_place: str
    old_starts_at: datetime


def record(
    connection: Connection, activity_id: int, old_place: str, old_starts_at: datetime
) -> None:
    """Notify the seat holders of a locked activity.

    A notice that was not dismissed is replaced, but keeps its old values. Otherwise a change of the
    place would hide an earlier change of the time.
    """
    moved = or_(
        changes.c.old_place != activities.c.place, changes.c.old_starts_at != activities.c.starts_at
    )
    query = select(changes).join(activities).where(activities.c.id == activity_id, moved)
    unseen = {
        (row.user_id, row.hold): {"old_place": row.old_place, "old_starts_at": row.old_starts_at}
        for row in connection.execute(query)
    }
    connection.execute(delete(changes).filter_by(activity_id=activity_id))
    notice = {
        "activity_id": activity_id,
        "change_id": secrets.token_hex(8),
        "old_place": old_place,
        "old_starts_at": old_starts_at,
    }
    holders = select(seats.c.user_id, seats.c.hold).filter_by(activity_id=activity_id)
    rows = [
        {**notice, "user_id": user, "hold": hold, **unseen.get((user, hold), {})}
        for user, hold in connection.execute(holders)
    ]
    if rows:
        connection.execute(insert(changes), rows)


def of_user(connection: Connection, user: str, since: datetime, limit: int) -> list[ChangeNotice]:
    """Return a user's notices whose old or new start is after ``since``, soonest first."""
    same_seat = and_(
        changes.c.activity_id == seats.c.activity_id,
        changes.c.user_id == seats.c.user_id,
        changes.c.hold == seats.c.hold,
    )
    query = (
        select(changes.c.activity_id, changes.c.change_id)
        .add_columns(activities.c.title, activities.c.place, activities.c.starts_at)
        .add_columns(changes.c.old_place, changes.c.old_starts_at)
        .select_from(seats.join(activities).join(changes, same_seat))
        .where(seats.c.user_id == user)
        .where(or_(activities.c.starts_at > since, changes.c.old_starts_at > since))
        .order_by(activities.c.starts_at, activities.c.id)
        .limit(limit)
    )
    return [ChangeNotice(**row) for row in connection.execute(query).mappings()]


def dismiss(connection: Connection, activity_id: int, user: str, change_id: str) -> None:
    """Delete a notice, unless a later change that the user has not seen has replaced it."""
    query = delete(changes).filter_by(activity_id=activity_id, user_id=user, change_id=change_id)
    connection.execute(query)
