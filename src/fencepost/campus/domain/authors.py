"""The authors of activities, and the blocks that stop them from posting."""

import hashlib
import re
from dataclasses import dataclass
from typing import Any, Final

from sqlalchemy import Connection, Engine, delete, or_, select

from fencepost.campus.domain.booking_tables import cancellations, people
from fencepost.campus.domain.tables import activities, once, reminders, seats
from fencepost.sql.dialects import insert_if_absent
from fencepost.sql.transactions import transact

_LIST_LIMIT: Final = 100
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
            markers = set(connection.scalars(select(once).where(once.c.name.like("blocked:%"))))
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
    return f"blocked:{hashlib.sha256(user.encode()).hexdigest()[:32]}"
