"""SQL for seats, reminders and notices. Each function runs in the caller's transaction.

A seat is first held, and then confirmed or released. Every row counts against the capacity
regardless of its age, and rows are counted and inserted while the activity's row is locked. An
activity therefore cannot be overbooked, whatever the clocks show.

A release compares the hold id in its DELETE statement. It cannot remove a seat that has since been
confirmed, or cancelled and held again.
"""

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from typing import Any, Final

from sqlalchemy import Connection, Select, and_, delete, func, insert, or_, select, union, update

from fencepost._core.iterables import batches
from fencepost._core.keys import unescape
from fencepost.campus.domain.authors import erase_authorship, unquotable
from fencepost.campus.domain.booking_tables import cancellations, people
from fencepost.campus.domain.detail_tables import changes
from fencepost.campus.domain.end_tables import VALID_END, ends
from fencepost.campus.domain.tables import activities, notices, reminders, seats
from fencepost.campus.problems import Problem, invalid
from fencepost.errors import UnknownItem
from fencepost.jobs.cron.expression import zone_of
from fencepost.jobs.encoding.record import unpack_for_display
from fencepost.jobs.outbox import outbox
from fencepost.sql.dialects import insert_ignoring, upsert

HELD, TAKEN = "held", "taken"
_LISTED_AFTER_START: Final = timedelta(hours=12)
_LIST_LIMIT: Final = 100
_ELSEWHERE: Final = "another place"
"""Stored instead of a replaced place, which may have been offensive."""
_NOTICE_APPLIES: Final = or_(
    select(seats)
    .filter_by(activity_id=changes.c.activity_id, user_id=changes.c.user_id, hold=changes.c.hold)
    .exists(),
    select(reminders)
    .filter_by(activity_id=changes.c.activity_id, user_id=changes.c.user_id)
    .exists(),
)
"""A change notice lasts while its user has the same seat, or a reminder."""


@dataclass(frozen=True)
class Seat:
    """A seat that is ``held`` until a given time, or ``taken`` once confirmed."""

    state: str
    until: datetime | None


@dataclass(frozen=True)
class Occupancy:
    """An activity's capacity and its numbers of held and confirmed seats."""

    capacity: int
    held: int
    taken: int

    @property
    def free(self) -> int:
        return max(self.capacity - self.held - self.taken, 0)


@dataclass(frozen=True)
class Reservation:
    """An activity with a user's seat, or with a reminder that is ``due``, or with both."""

    id: int
    title: str
    place: str
    starts_at: datetime
    ends_at: datetime | None
    capacity: int
    state: str | None
    until: datetime | None
    due: datetime | None


@dataclass(frozen=True)
class ReminderNotice:
    """A delivered reminder. Its title is empty while the author is blocked."""

    activity_id: int
    title: str
    starts_at: datetime
    sent_at: datetime


@dataclass(frozen=True)
class ReminderRule:
    """A reminder ``days`` before an activity, ``at`` a wall-clock time in ``zone``."""

    zone: str
    days: int
    at: str

    def due(self, starts_at: datetime) -> datetime:
        """Return when the reminder is due, which is never after the activity starts."""
        return min(self.requested(starts_at), starts_at)

    def requested(self, starts_at: datetime) -> datetime:
        """Return the requested instant. A time in a DST gap moves later by the gap's length."""
        zone = zone_of(self.zone)
        day = starts_at.astimezone(zone).date() - timedelta(days=self.days)
        return datetime.combine(day, time.fromisoformat(self.at), zone).astimezone(UTC)


def _lock_activity(connection: Connection, activity_id: int) -> Any:
    """Lock an activity's row until commit, and return its capacity and start time.

    Raises:
        UnknownItem: The activity does not exist.
    """
    query = select(activities.c.capacity, activities.c.starts_at)
    row = connection.execute(query.where(activities.c.id == activity_id).with_for_update()).first()
    if row is None:
        raise UnknownItem(f"there is no activity {activity_id}")
    return row


def _require_upcoming(starts_at: datetime) -> None:
    if starts_at <= datetime.now(UTC):
        raise Problem("begun", "The activity has started.")


def find(connection: Connection, activity_id: int, user: str) -> Seat | None:
    """Return the user's seat, if any."""
    query = select(seats.c.state, seats.c.until).filter_by(activity_id=activity_id, user_id=user)
    row = connection.execute(query).first()
    return None if row is None else Seat(*row)


def occupancy(connection: Connection, activity_id: int) -> Occupancy:
    """Return an activity's seat counts, or raise ``UnknownItem``."""
    capacity = connection.scalar(select(activities.c.capacity).filter_by(id=activity_id))
    if capacity is None:
        raise UnknownItem(f"there is no activity {activity_id}")
    query = select(seats.c.state, func.count()).where(seats.c.activity_id == activity_id)
    rows = connection.execute(query.group_by(seats.c.state))
    counts = {row[0]: row[1] for row in rows}
    return Occupancy(capacity, counts.get(HELD, 0), counts.get(TAKEN, 0))


def hold(connection: Connection, activity_id: int, user: str, seconds: float) -> tuple[Seat, str]:
    """Hold a seat unless the user already has one.

    Returns:
        The seat, and the new hold's id. The id is empty if the seat already existed.

    Raises:
        UnknownItem: The activity does not exist.
        Problem: The activity has started or is full (409).
    """
    _, starts_at = _lock_activity(connection, activity_id)
    if existing := find(connection, activity_id, user):
        return existing, ""
    _require_upcoming(starts_at)
    # Without the lock, two requests could both count before either inserts.
    if not occupancy(connection, activity_id).free:
        raise Problem("full", "All seats are taken or held.")
    hold_id = secrets.token_hex(8)
    until = (datetime.now(UTC) + timedelta(seconds=seconds)).replace(microsecond=0)
    row = {"activity_id": activity_id, "user_id": user, "state": HELD, "hold": hold_id}
    connection.execute(seats.insert().values(**row, until=until))
    return Seat(HELD, until), hold_id


def check_capacity(connection: Connection, activity_id: int) -> None:
    """Raise a 422 problem if reserved seats exceed the capacity. Lock the activity first."""
    counts = occupancy(connection, activity_id)
    if (reserved := counts.held + counts.taken) > counts.capacity:
        raise invalid({"capacity": f"must be at least {reserved}, the number of reserved seats"})


def confirm(connection: Connection, activity_id: int, user: str) -> bool:
    """Confirm the user's seat, and return False if there is none. Repeating this is safe."""
    query = update(seats).filter_by(activity_id=activity_id, user_id=user)
    return connection.execute(query.values(state=TAKEN, until=None)).rowcount == 1


def cancel(connection: Connection, activity_id: int, user: str) -> None:
    """Cancel the user's held or confirmed seat, if any."""
    connection.execute(delete(seats).filter_by(activity_id=activity_id, user_id=user))


def release(connection: Connection, activity_id: int, user: str, hold_id: str) -> bool:
    """Release a seat if it is still unconfirmed and belongs to this hold."""
    held = {"activity_id": activity_id, "user_id": user, "state": HELD, "hold": hold_id}
    return connection.execute(delete(seats).filter_by(**held)).rowcount == 1


def expired_holds(connection: Connection, before: datetime, limit: int) -> list[Any]:
    """Return the activity id, user and hold id of holds that ended before a given time."""
    query = select(seats.c.activity_id, seats.c.user_id, seats.c.hold).where(seats.c.until < before)
    return list(connection.execute(query.order_by(seats.c.until).limit(limit)))


def _reserved_by(user: str) -> Select[Any]:
    """Select the ids of the activities for which a user has a seat or reminder."""
    ids = (select(table.c.activity_id).filter_by(user_id=user) for table in (seats, reminders))
    return select(union(*ids).subquery())


def reservations_of(
    connection: Connection, user: str, due: Mapping[int, datetime]
) -> list[Reservation]:
    """Return a user's current activities, soonest first. ``due`` comes from ``reminders_of``."""
    table = activities.c
    now = datetime.now(UTC)
    query = (
        select(table.id, table.title, table.place, table.starts_at, table.capacity)
        .add_columns(seats.c.state, seats.c.until, VALID_END)
        .select_from(activities.outerjoin(ends))
        .outerjoin(seats, and_(seats.c.activity_id == table.id, seats.c.user_id == user))
        .where(table.id.in_(_reserved_by(user)))
        .where(or_(table.starts_at > now - _LISTED_AFTER_START, ends.c.ends_at > now))
        .order_by(table.starts_at, table.id)
        .limit(_LIST_LIMIT)
    )
    rows = connection.execute(query).mappings()
    return [Reservation(**row, due=due.get(row["id"])) for row in rows]


def reminders_of(connection: Connection, user: str) -> dict[int, datetime]:
    """Return when each of a user's reminders is or was due, by activity."""
    query = (
        select(activities.c.id, activities.c.starts_at)
        .add_columns(reminders.c.zone, reminders.c.days, reminders.c.at)
        .select_from(reminders.join(activities))
        .where(reminders.c.user_id == user)
    )
    rows = connection.execute(query)
    return {item: ReminderRule(*rule).due(starts_at) for item, starts_at, *rule in rows}


def set_rule(connection: Connection, activity_id: int, user: str, rule: ReminderRule) -> datetime:
    """Set a reminder and return when it is due. A future time re-arms a delivered reminder.

    Raises:
        UnknownItem: The activity does not exist.
        Problem: The activity has started (409), or starts before the requested time (422).
    """
    _, starts_at = _lock_activity(connection, activity_id)
    _require_upcoming(starts_at)
    if rule.requested(starts_at) > starts_at:
        raise invalid({"at": "the activity starts before then; choose an earlier time"})
    own = delete(changes).filter_by(activity_id=activity_id, user_id=user)
    connection.execute(own.where(~_NOTICE_APPLIES))  # The reminder must not revive an ended notice.
    values = {"activity_id": activity_id, "user_id": user, **vars(rule)}
    key = ["activity_id", "user_id"]
    connection.execute(upsert(connection, reminders, key, ["zone", "days", "at"]), values)
    when = rule.due(starts_at)
    if when > datetime.now(UTC):  # Otherwise a repeated request would deliver the reminder twice.
        delivered = and_(notices.c.activity_id == activity_id, notices.c.user_id == user)
        connection.execute(delete(notices).where(delivered, notices.c.starts_at == starts_at))
    return when


def drop_rule(connection: Connection, activity_id: int, user: str) -> None:
    """Cancel the user's reminder, if any."""
    connection.execute(delete(reminders).filter_by(activity_id=activity_id, user_id=user))


def _pending(connection: Connection, activity_id: int) -> list[tuple[datetime, str, datetime]]:
    """Lock an activity and return its undelivered reminders as (due, user, start time)."""
    query = select(activities.c.starts_at).where(activities.c.id == activity_id)
    starts_at = connection.execute(query.with_for_update()).scalar()
    if starts_at is None:
        return []
    delivered = and_(
        notices.c.activity_id == reminders.c.activity_id,
        notices.c.user_id == reminders.c.user_id,
        notices.c.starts_at == starts_at,
    )
    rows = connection.execute(
        select(reminders.c.user_id, reminders.c.zone, reminders.c.days, reminders.c.at)
        .outerjoin(notices, delivered)
        .where(reminders.c.activity_id == activity_id, notices.c.user_id.is_(None))
    )
    return [(ReminderRule(*rule).due(starts_at), user, starts_at) for user, *rule in rows]


def update_next_due(connection: Connection, activity_id: int) -> datetime | None:
    """Store and return the time of an activity's next reminder, or None if it has none."""
    due = min((when for when, *_ in _pending(connection, activity_id)), default=None)
    connection.execute(update(activities).filter_by(id=activity_id).values(remind_at=due))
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
    """Insert a notice for each due reminder, at most once per user and start time.

    Returns:
        The number of notices, and when the next reminder is due, if there is one.
    """
    now = datetime.now(UTC)
    pending = _pending(connection, activity_id)
    sent = now.replace(microsecond=0)
    rows = [
        {"activity_id": activity_id, "user_id": user, "starts_at": starts_at, "sent_at": sent}
        for when, user, starts_at in pending
        if when <= now
    ]
    if rows:
        connection.execute(insert_ignoring(connection, notices), rows)
    return len(rows), update_next_due(connection, activity_id)


def notices_of(connection: Connection, user: str, limit: int) -> list[ReminderNotice]:
    """Return the reminders delivered to a user, newest first."""
    query = (
        select(notices.c.activity_id, activities.c.title, notices.c.starts_at, notices.c.sent_at)
        .add_columns(activities.c.organiser)
        .join(activities, activities.c.id == notices.c.activity_id)
        .where(notices.c.user_id == user)
        .order_by(notices.c.sent_at.desc(), notices.c.activity_id.desc())
        .limit(limit)
    )
    rows = [dict(row) for row in connection.execute(query).mappings()]
    return [ReminderNotice(**row) for row in _quotable(connection, rows, "title")]


def _quotable(
    connection: Connection, rows: list[dict[str, Any]], *texts: str
) -> list[dict[str, Any]]:
    """Return the rows without their ``organiser``, and with empty ``texts`` if that one is blocked."""
    hidden = unquotable(connection, {row["activity_id"]: row.pop("organiser") for row in rows})
    for row in rows:
        if row["activity_id"] in hidden:
            row.update(dict.fromkeys(texts, ""))
    return rows


# -- Erasing a user, except for likes.


def erase_rows(connection: Connection, user: str) -> None:
    """Delete a user's rows, and leave their activities without an organiser."""
    _lock_activities(connection, user)
    erase_authorship(connection, user)
    for table in (seats, reminders, notices, changes, cancellations, people):
        connection.execute(delete(table).filter_by(user_id=user))


def _lock_activities(connection: Connection, user: str) -> None:
    """Wait for the transactions that may be writing a notice for the user.

    A reminder, an edit and a deletion each lock their activity, read its users, and then insert
    notices. Without this lock, one that has already read the user would insert after the erasure.
    """
    involved = union(
        select(seats.c.activity_id).filter_by(user_id=user),
        select(reminders.c.activity_id).filter_by(user_id=user),
        select(activities.c.id).filter_by(organiser=user),
    )
    # The flusher also locks activities in ascending order, which avoids a deadlock.
    for ids in batches(sorted(connection.scalars(involved))):
        query = select(activities.c.id).where(activities.c.id.in_(ids)).order_by(activities.c.id)
        connection.execute(query.with_for_update()).all()


def is_release_of(user: str, args: Sequence[object]) -> bool:
    """Return whether the arguments of a release job name this user."""
    return len(args) > 1 and args[1] == user


def outbox_jobs(connection: Connection, task: str, user: str) -> dict[int, str]:
    """Return the ids of the user's release jobs that are still in the outbox, by row number."""
    query = select(outbox.c.number, outbox.c.id, outbox.c.record).filter_by(task=task)
    return {
        row.number: unescape(row.id)
        for row in connection.execute(query)
        if is_release_of(user, unpack_for_display(row.record).args)
    }


def delete_outbox_row(connection: Connection, number: int) -> None:
    """Delete a row that a relay has left alone, such as one for a former server."""
    connection.execute(delete(outbox).filter_by(number=number))


# -- The notices of a changed time or place.
#
# Each function runs in the caller's transaction.


@dataclass(frozen=True)
class ChangeNotice:
    """An activity's current time and place, and how they differ from what the user last knew.

    The title and the place are empty while the author is blocked.
    """

    activity_id: int
    change_id: str
    title: str
    place: str
    starts_at: datetime
    has_new_place: bool
    old_starts_at: datetime


def users_to_notify(connection: Connection, activity_id: int) -> dict[str, str]:
    """Return the users with a seat or reminder, each with the seat's hold id or an empty string."""
    reminded = select(reminders.c.user_id).filter_by(activity_id=activity_id)
    holders = select(seats.c.user_id, seats.c.hold).filter_by(activity_id=activity_id)
    users = dict.fromkeys(connection.scalars(reminded), "")
    return users | {row.user_id: row.hold for row in connection.execute(holders)}


def record_change(
    connection: Connection, activity_id: int, place: str, old_place: str, old_starts_at: datetime
) -> None:
    """Notify the users with a seat or reminder of a locked activity, which is now at ``place``.

    A notice that was not dismissed is replaced, but keeps its old values. Otherwise a change of the
    place would hide an earlier change of the time.
    """
    moved = or_(changes.c.old_place != place, changes.c.old_starts_at != activities.c.starts_at)
    query = select(changes).join(activities).where(activities.c.id == activity_id, moved)
    unseen = {
        row.user_id: (row.old_place, row.old_starts_at)
        for row in connection.execute(query.where(_NOTICE_APPLIES))
    }
    connection.execute(delete(changes).filter_by(activity_id=activity_id))
    notice = {"activity_id": activity_id, "change_id": secrets.token_hex(8)}
    rows = []
    for user, hold_id in users_to_notify(connection, activity_id).items():
        where, when = unseen.get(user, (old_place, old_starts_at))
        old = {"old_place": place if where == place else _ELSEWHERE, "old_starts_at": when}
        rows.append({**notice, "user_id": user, "hold": hold_id, **old})
    if rows:
        connection.execute(insert(changes), rows)


def changes_of(
    connection: Connection, user: str, since: datetime, limit: int
) -> list[ChangeNotice]:
    """Return a user's notices whose old or new start is after ``since``, soonest first."""
    query = (
        select(changes.c.activity_id, changes.c.change_id)
        .add_columns(activities.c.title, activities.c.place, activities.c.starts_at)
        .add_columns(changes.c.old_place, changes.c.old_starts_at, activities.c.organiser)
        .select_from(changes.join(activities))
        .where(changes.c.activity_id.in_(_reserved_by(user)))  # The changes have no index by user.
        .where(changes.c.user_id == user, _NOTICE_APPLIES)
        .where(or_(activities.c.starts_at > since, changes.c.old_starts_at > since))
        .order_by(activities.c.starts_at, activities.c.id)
        .limit(limit)
    )
    rows = [dict(row) for row in connection.execute(query).mappings()]
    for row in rows:  # MySQL would ignore the case of the letters.
        row["has_new_place"] = row.pop("old_place") != row["place"]
    return [ChangeNotice(**row) for row in _quotable(connection, rows, "title", "place")]
