"""The authors of activities, and the blocks that stop them from posting."""

import hashlib
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from sqlalchemy import Connection, Engine, delete, or_, select, update

from fencepost.campus.domain.booking_tables import cancellations, people
from fencepost.campus.domain.tables import activities, once, reminders, seats
from fencepost.sql.dialects import insert_if_absent
from fencepost.sql.transactions import transact

_LIST_LIMIT: Final = 100
_BLOCKED: Final = "blocked:"
_POSTED_BY: Final = "by:"
_UNQUOTED: Final = "unquoted:"
_SHORT_DIGEST: Final = 16  # A marker has at most 40 characters, and an activity's id up to 19.
_ADDRESS: Final = re.compile(r"\S@\S")


def public_name(name: str | None) -> str:
    """Return a name that others may see, or an empty string if it contains an email address."""
    return name if name and not _ADDRESS.search(name) else ""


@dataclass(frozen=True)
class Author:
    """A user's stored name, the ``id`` and ``title`` of their latest activities, and their block.

    ``is_known`` is whether any table has the user. Likes are not included, as SQL can lack them.
    """

    user: str
    name: str
    posts: list[Any]
    is_blocked: bool
    is_known: bool


class Authors:
    """Reads and blocks authors. Call it from a worker thread.

    Posts are checked against SQL, so a block applies in every process once it is committed.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def get(self, user: str) -> Author:
        """Describe a user. One who is unknown or erased has no name and no activities."""
        name = select(people.c.name).filter_by(user_id=user)
        posts = select(activities.c.id, activities.c.title).filter_by(organiser=user)
        latest = posts.order_by(activities.c.id.desc()).limit(_LIST_LIMIT)
        tables = (people, seats, reminders, cancellations)
        has_row = or_(*(select(table).filter_by(user_id=user).exists() for table in tables))

        def work(connection: Connection) -> Author:
            found, blocked = list(connection.execute(latest)), is_blocked(connection, user)
            is_known = bool(found or blocked or connection.scalar(select(has_row)))
            return Author(user, public_name(connection.scalar(name)), found, blocked, is_known)

        return transact(self._engine, work, write=False)

    def is_blocked(self, user: str) -> bool:
        """Return whether an administrator has blocked the user."""
        return transact(self._engine, lambda connection: is_blocked(connection, user), write=False)

    def blocks(self) -> tuple[dict[str, str | None], int]:
        """Return the names of blocked users by id, and the number of blocks of unknown users."""

        def work(connection: Connection) -> tuple[dict[str, str | None], int]:
            markers = set(_markers(connection, _BLOCKED))
            names = dict.fromkeys(connection.scalars(select(activities.c.organiser).distinct()))
            names |= {
                row.user_id: public_name(row.name) for row in connection.execute(select(people))
            }
            found = {user: names[user] for user in names if user and _marker(user) in markers}
            return found, len(markers) - len(found)

        return transact(self._engine, work, write=False)

    def set_blocked(self, user: str, blocked: bool) -> None:
        """Block or unblock a user. Repeating this is safe."""

        def work(connection: Connection) -> None:
            if blocked:
                insert_if_absent(connection, once, {"name": _marker(user)})
                # The list of blocks finds an id through this row.
                insert_if_absent(connection, people, {"user_id": user, "name": ""})
            else:
                connection.execute(delete(once).filter_by(name=_marker(user)))

        transact(self._engine, work, write=True)


def is_blocked(connection: Connection, user: str) -> bool:
    """Return whether the user is blocked, in the caller's transaction."""
    return connection.scalar(select(once).filter_by(name=_marker(user))) is not None


def _marker(user: str) -> str:
    """Return a block's name. It has only a digest of the id, because it outlasts an erasure."""
    return _BLOCKED + _digest(user, 32)


def _digest(user: str, length: int = _SHORT_DIGEST) -> str:
    return hashlib.sha256(user.encode()).hexdigest()[:length]


def _markers(connection: Connection, prefix: str) -> list[str]:
    return list(connection.scalars(select(once).where(once.c.name.startswith(prefix))))


# -- The activities that no notice may quote.
#
# An erasure leaves an activity without an organiser. If that person is blocked, a marker named
# ``unquoted:ACTIVITY`` replaces the block. It holds no data about the person.


def unquotable(connection: Connection, organisers: Mapping[int, str | None]) -> set[int]:
    """Return the activities of blocked authors, given the organiser of each activity by id."""
    if not organisers:
        return set()
    markers = {
        item: _marker(user) if user else _unquoted_marker(item) for item, user in organisers.items()
    }
    found = set(connection.scalars(select(once).where(once.c.name.in_(markers.values()))))
    return {item for item, marker in markers.items() if marker in found}


def erase_authorship(connection: Connection, user: str) -> None:
    """Remove a user's authorship of all activities. Those of a blocked user stay unquotable."""
    if is_blocked(connection, user):
        for item in connection.scalars(select(activities.c.id).filter_by(organiser=user)).all():
            insert_if_absent(connection, once, {"name": _unquoted_marker(item)})
    connection.execute(update(activities).filter_by(organiser=user).values(organiser=None))
    _erase_deleted_posts(connection, user)


def forget_unquotable(connection: Connection, activity_id: int) -> None:
    """Drop the marker of an activity that is being deleted."""
    connection.execute(delete(once).filter_by(name=_unquoted_marker(activity_id)))


def _unquoted_marker(activity_id: int) -> str:
    return f"{_UNQUOTED}{activity_id}"


# -- The authors of deleted activities.
#
# The notice of a deletion outlives its activity, and its table has no column for the author. A
# marker named ``by:ACTIVITY:DIGEST`` therefore stores that. Without an organiser, it has no digest.


def record_author(connection: Connection, activity_id: int, user: str | None) -> None:
    """Store the author of an activity that is being deleted, and drop the markers of ended notices."""
    authors = _authors_of_deleted(connection)  # Each of these was committed with its notices.
    with_notice = set(connection.scalars(select(cancellations.c.activity_id).distinct()))
    for item in authors.keys() - with_notice:
        connection.execute(delete(once).filter_by(name=_author_marker(item, authors[item])))
    marker = _author_marker(activity_id, _digest(user) if user else "")
    insert_if_absent(connection, once, {"name": marker})


def deleted_with_blocked_author(connection: Connection, ids: Iterable[int]) -> set[int]:
    """Return those of the deleted activities whose author is blocked, or may be.

    2.1.0 stores no author. Any blocked user may therefore have posted an activity that it deleted.
    """
    blocked = {
        name.removeprefix(_BLOCKED)[:_SHORT_DIGEST] for name in _markers(connection, _BLOCKED)
    }
    if not blocked:
        return set()
    authors = _authors_of_deleted(connection)
    return {item for item in ids if item not in authors or authors[item] in blocked}


def _erase_deleted_posts(connection: Connection, user: str) -> None:
    """Remove a user's authorship of deleted activities, and their titles from all notices."""
    own = _digest(user)
    for item, digest in _authors_of_deleted(connection).items():
        if digest == own:
            connection.execute(update(cancellations).filter_by(activity_id=item).values(title=""))
            connection.execute(delete(once).filter_by(name=_author_marker(item, digest)))


def _author_marker(activity_id: int, digest: str) -> str:
    return f"{_POSTED_BY}{activity_id}:{digest}"


def _authors_of_deleted(connection: Connection) -> dict[int, str]:
    """Return the digest of each author by activity. There are about as many as recent deletions."""
    names = (name.split(":") for name in _markers(connection, _POSTED_BY))
    return {int(item): digest for _, item, digest in names}
