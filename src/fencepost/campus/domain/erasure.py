"""SQL for erasing a user, except for likes. Each function runs in the caller's transaction."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import Connection, delete, select, union, update

from fencepost._core.iterables import batches
from fencepost._core.keys import unescape
from fencepost.campus.domain.booking_tables import cancellations, people
from fencepost.campus.domain.detail_tables import changes
from fencepost.campus.domain.tables import activities, notices, reminders, seats
from fencepost.jobs.encoding.record import unpack_for_display
from fencepost.jobs.outbox import outbox


def erase_rows(connection: Connection, user: str) -> None:
    """Delete a user's rows, and leave their activities without an organiser."""
    _lock_activities(connection, user)
    connection.execute(update(activities).filter_by(organiser=user).values(organiser=None))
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
