"""Seats and reminders in SQL: plain, synchronous, each function within a transaction that the caller has.

A seat is held for ten minutes, then confirmed or free again. Every row counts against the capacity,
whatever its age, and rows are added and counted under the lock of the activity's row: so there are
never more than fit, and no clock has a say in it. What releases a hold is a job, which compares the
hold it was made for in the same statement that deletes it: a seat that was confirmed, or given back and
held again, is not its seat any more.
"""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import and_, delete, func, select, union, update

from fencepost.campus.domain.tables import activities, notices, reminders, seats
from fencepost.campus.problems import Problem, invalid
from fencepost.errors import UnknownItem
from fencepost.jobs.cron.expression import zone_of
from fencepost.sql.dialects import insert_ignoring, upsert

if TYPE_CHECKING:
    from sqlalchemy import Connection

HELD, TAKEN = "held", "taken"
_LATELY: Final = timedelta(hours=12)
_MOST: Final = 100


@dataclass(frozen=True)
class Seat:
    """A user's seat: ``held`` until about then, or ``taken`` for good."""

    state: str
    until: datetime | None


@dataclass(frozen=True)
class Room:
    """How many seats an activity has, and what has become of them."""

    capacity: int
    held: int
    taken: int

    @property
    def free(self) -> int:
        return max(self.capacity - self.held - self.taken, 0)


@dataclass(frozen=True)
class Rule:
    """When somebody is reminded: at a time of the clock in a zone, some days before."""

    zone: str
    days: int
    at: str

    def due(self, starts_at: datetime) -> datetime:
        """When that is: at the start at the latest, be it that the activity was moved."""
        return min(self.meant(starts_at), starts_at)

    def meant(self, starts_at: datetime) -> datetime:
        """What the clock says; a time that it jumps over comes as much later as it jumps."""
        zone = zone_of(self.zone)
        day = starts_at.astimezone(zone).date() - timedelta(days=self.days)
        return datetime.combine(day, time.fromisoformat(self.at), zone).astimezone(UTC)


def _mine(activity_id: int, user: str) -> Any:
    return and_(seats.c.activity_id == activity_id, seats.c.user_id == user)


def _locked(connection: Connection, activity_id: int) -> Any:
    """An activity's capacity and start; nobody else adds to it or changes it until the commit.

    Raises:
        UnknownItem: There is none.
    """
    query = select(activities.c.capacity, activities.c.starts_at)
    row = connection.execute(query.where(activities.c.id == activity_id).with_for_update()).first()
    if row is None:
        raise UnknownItem(f"there is no activity {activity_id}")
    return row


def _to_come(starts_at: datetime) -> None:
    if starts_at <= datetime.now(UTC):
        raise Problem("begun", "The activity has begun.")


def find(connection: Connection, activity_id: int, user: str) -> Seat | None:
    """A user's seat."""
    query = select(seats.c.state, seats.c.until).where(_mine(activity_id, user))
    row = connection.execute(query).first()
    return None if row is None else Seat(*row)


def room(connection: Connection, activity_id: int) -> Room:
    """How many seats there are.

    Raises:
        UnknownItem: There is no such activity.
    """
    capacity = connection.execute(
        select(activities.c.capacity).where(activities.c.id == activity_id)
    ).scalar()
    if capacity is None:
        raise UnknownItem(f"there is no activity {activity_id}")
    query = select(seats.c.state, func.count()).where(seats.c.activity_id == activity_id)
    rows = connection.execute(query.group_by(seats.c.state))
    counts = {row[0]: row[1] for row in rows}
    return Room(capacity, counts.get(HELD, 0), counts.get(TAKEN, 0))


def hold(connection: Connection, activity_id: int, user: str, seconds: float) -> tuple[Seat, str]:
    """Hold a seat; the one that the user has, if there is one.

    Returns:
        The seat; and what names this hold, empty if none was made.

    Raises:
        UnknownItem: There is no such activity.
        Problem: It has begun, or no seat is free (409).
    """
    _, starts_at = _locked(connection, activity_id)
    if mine := find(connection, activity_id, user):
        return mine, ""
    _to_come(starts_at)
    # Counted under the lock: two that counted before either inserted would both fit.
    if not room(connection, activity_id).free:
        raise Problem("full", "All seats are taken or held.")
    name = secrets.token_hex(8)
    until = (datetime.now(UTC) + timedelta(seconds=seconds)).replace(microsecond=0)
    row = {"activity_id": activity_id, "user_id": user, "state": HELD, "hold": name}
    connection.execute(seats.insert().values(**row, until=until))
    return Seat(HELD, until), name


def fit(connection: Connection, activity_id: int) -> None:
    """Refuse a capacity that is too small for the seats that people have; called under the lock of its row.

    Raises:
        Problem: There are more held and taken than would fit (422).
    """
    now = room(connection, activity_id)
    if now.held + now.taken > now.capacity:
        raise invalid(
            {"capacity": f"must be at least {now.held + now.taken}: people have so many seats"}
        )


def confirm(connection: Connection, activity_id: int, user: str) -> bool:
    """Take the seat that is held for good; again is harmless. False if none is held."""
    done = connection.execute(
        update(seats).where(_mine(activity_id, user)).values(state=TAKEN, until=None)
    )
    return done.rowcount == 1


def give_back(connection: Connection, activity_id: int, user: str) -> bool:
    """Let a seat go, held or taken; whether there was one."""
    return connection.execute(delete(seats).where(_mine(activity_id, user))).rowcount == 1


def release(connection: Connection, activity_id: int, user: str, name: str) -> bool:
    """Let a hold go whose time is over, if it is still that hold."""
    mine = and_(_mine(activity_id, user), seats.c.state == HELD, seats.c.hold == name)
    return connection.execute(delete(seats).where(mine)).rowcount == 1


def expired_holds(connection: Connection, before: datetime, limit: int) -> list[Any]:
    """Return the activity id, user and hold id of holds that ended before a given time."""
    query = select(seats.c.activity_id, seats.c.user_id, seats.c.hold).where(seats.c.until < before)
    return list(connection.execute(query.order_by(seats.c.until).limit(limit)))


def seats_of(connection: Connection, user: str) -> list[Any]:
    """What a user has a seat or a reminder for and has not begun long ago, the next first.

    Of each: the activity's columns, ``state`` and ``until`` of the seat, ``zone``, ``days`` and ``at`` of
    the reminder; None where there is none.
    """
    table = activities.c
    reserved = union(
        select(seats.c.activity_id).where(seats.c.user_id == user),
        select(reminders.c.activity_id).where(reminders.c.user_id == user),
    ).subquery()
    query = (
        select(table.id, table.title, table.place, table.starts_at, table.capacity)
        .add_columns(seats.c.state, seats.c.until, reminders.c.zone, reminders.c.days)
        .add_columns(reminders.c.at)
        .outerjoin(seats, and_(seats.c.activity_id == table.id, seats.c.user_id == user))
        .outerjoin(
            reminders, and_(reminders.c.activity_id == table.id, reminders.c.user_id == user)
        )
        .where(table.id.in_(select(reserved)))
        .where(table.starts_at > datetime.now(UTC) - _LATELY)
        .order_by(table.starts_at, table.id)
        .limit(_MOST)
    )
    return list(connection.execute(query))


# -- reminders


def _asked(activity_id: int, user: str) -> Any:
    return and_(reminders.c.activity_id == activity_id, reminders.c.user_id == user)


def rule_of(connection: Connection, activity_id: int, user: str) -> Rule | None:
    """When a user is reminded of an activity; None if that was not asked for."""
    query = select(reminders.c.zone, reminders.c.days, reminders.c.at)
    row = connection.execute(query.where(_asked(activity_id, user))).first()
    return None if row is None else Rule(*row)


def set_rule(connection: Connection, activity_id: int, user: str, rule: Rule) -> datetime:
    """Remind a user; when that will be. Who was reminded and asks for a later time is reminded again.

    Raises:
        UnknownItem: There is no such activity.
        Problem: It has begun (409), or will have by then (422).
    """
    _, starts_at = _locked(connection, activity_id)
    _to_come(starts_at)
    if rule.meant(starts_at) > starts_at:
        raise invalid({"at": "the activity has begun by then; choose an earlier one"})
    values = {"activity_id": activity_id, "user_id": user, **vars(rule)}
    key = ["activity_id", "user_id"]
    connection.execute(upsert(connection, reminders, key, ["zone", "days", "at"]), values)
    when = rule.due(starts_at)
    if when > datetime.now(UTC):  # else the same request, sent again, would remind again
        had = and_(notices.c.activity_id == activity_id, notices.c.user_id == user)
        connection.execute(delete(notices).where(had, notices.c.starts_at == starts_at))
    return when


def drop_rule(connection: Connection, activity_id: int, user: str) -> bool:
    """Remind a user no more; whether that was asked for."""
    return connection.execute(delete(reminders).where(_asked(activity_id, user))).rowcount == 1


def _waiting(connection: Connection, activity_id: int) -> list[tuple[datetime, str, datetime]]:
    """Who is still to be reminded of an activity's present time: when, whom, and that time."""
    query = select(activities.c.starts_at).where(activities.c.id == activity_id)
    starts_at = connection.execute(query.with_for_update()).scalar()
    if starts_at is None:
        return []
    had = and_(
        notices.c.activity_id == reminders.c.activity_id,
        notices.c.user_id == reminders.c.user_id,
        notices.c.starts_at == starts_at,
    )
    rows = connection.execute(
        select(reminders.c.user_id, reminders.c.zone, reminders.c.days, reminders.c.at)
        .outerjoin(notices, had)
        .where(reminders.c.activity_id == activity_id, notices.c.user_id.is_(None))
    )
    return [(Rule(*rule).due(starts_at), user, starts_at) for user, *rule in rows]


def update_next_due(connection: Connection, activity_id: int) -> datetime | None:
    """Store and return the time of an activity's next reminder, or None if it has none."""
    due = min((when for when, *_ in _waiting(connection, activity_id)), default=None)
    connection.execute(
        update(activities).where(activities.c.id == activity_id).values(remind_at=due)
    )
    return due


def overdue(connection: Connection, before: datetime, limit: int) -> list[int]:
    """Return the activities whose next reminder was due before a given time."""
    query = select(activities.c.id).where(activities.c.remind_at < before)
    return list(connection.scalars(query.order_by(activities.c.remind_at).limit(limit)))


def upcoming(connection: Connection) -> list[int]:
    """Return the activities that have reminders and did not start more than a day ago."""
    query = select(activities.c.id).where(
        activities.c.starts_at > datetime.now(UTC) - timedelta(days=1),
        select(reminders).where(reminders.c.activity_id == activities.c.id).exists(),
    )
    return list(connection.scalars(query))


def remind(connection: Connection, activity_id: int) -> tuple[int, datetime | None]:
    """Leave a notice for everybody whose time has come, once for each time that the activity starts at.

    Returns:
        How many; and when the next one is to be reminded, None if nobody is.
    """
    now = datetime.now(UTC)
    waiting = _waiting(connection, activity_id)
    sent = now.replace(microsecond=0)
    rows = [
        {"activity_id": activity_id, "user_id": user, "starts_at": starts_at, "sent_at": sent}
        for when, user, starts_at in waiting
        if when <= now
    ]
    if rows:
        connection.execute(insert_ignoring(connection, notices), rows)
    return len(rows), update_next_due(connection, activity_id)


def notices_of(connection: Connection, user: str, most: int) -> list[Any]:
    """What a user was reminded of, the newest first: activity, title, its start, when."""
    query = (
        select(notices.c.activity_id, activities.c.title, notices.c.starts_at, notices.c.sent_at)
        .join(activities, activities.c.id == notices.c.activity_id)
        .where(notices.c.user_id == user)
        .order_by(notices.c.sent_at.desc(), notices.c.activity_id.desc())
        .limit(most)
    )
    return list(connection.execute(query))
