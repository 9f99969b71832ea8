"""Queries for seat counts, attendee lists and notices to seat holders.

The board and every poll read counts and each member's own part through caches. The board leaves them
out while SQL is down. Booking a seat never relies on these caches.
"""

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, cast

from sqlalchemy import Connection, Engine, Executable, delete, func, insert, select
from sqlalchemy.exc import SQLAlchemyError
from starlette.concurrency import run_in_threadpool

from fencepost._core.keys import cache_keys, cache_prefix
from fencepost._core.text import printable
from fencepost.cache import Loaded
from fencepost.campus.domain.authors import (
    deleted_with_blocked_author,
    forget_unquotable,
    is_blocked,
    public_name,
    record_author,
    unquotable,
)
from fencepost.campus.domain.booking_tables import cancellations, people
from fencepost.campus.domain.catalogue import CACHE_LIMITS
from fencepost.campus.domain.detail_tables import changes
from fencepost.campus.domain.seats import (
    HELD,
    TAKEN,
    ChangeNotice,
    ReminderNotice,
    Reservation,
    changes_of,
    notices_of,
    reminders_of,
    reservations_of,
    users_to_notify,
)
from fencepost.campus.domain.tables import USER_MAX, activities, seats
from fencepost.campus.logs import first_line, log
from fencepost.errors import FencepostError
from fencepost.sql.dialects import upsert
from fencepost.sql.transactions import transact
lazy from fencepost import AsyncClient
lazy from fencepost.cache import AsyncCache

COUNTS_TTL: Final = 5.0
"""How long the board can miss an expired hold, or a booking made while Redis was down."""
OPTIONAL_TIMEOUT = 1.0
"""Seconds that a request waits for something that it can do without."""
_MEMBER_TTL: Final = 60.0
_SHORTEST_TTL: Final = 1.0
_NOTICES_SHOWN: Final = 20
_REMINDERS_SHOWN: Final = 10
_KEPT_AFTER_START: Final = timedelta(days=7)
_ALL: Final = "all"


@dataclass(frozen=True)
class Cancellation:
    """A deleted activity with a user's seat or reminder.

    The title is empty if ``record_cancellation`` has left it out, and while the author is blocked.
    """

    activity_id: int
    title: str
    starts_at: datetime


@dataclass(frozen=True)
class Member:
    """All that the pages show of one user, except for likes.

    Attributes:
        seats: The activity's id, the state and the expiry of each seat.
        reminders: When each reminder is due, by activity.
        listed: The entries of "My seats".
    """

    cancelled: list[Cancellation] = field(default_factory=list)
    changed: list[ChangeNotice] = field(default_factory=list)
    reminded: list[ReminderNotice] = field(default_factory=list)
    seats: list[tuple[int, str, datetime | None]] = field(default_factory=list)
    reminders: dict[int, datetime] = field(default_factory=dict)
    listed: list[Reservation] = field(default_factory=list)
    is_blocked: bool = False


def record_cancellation(connection: Connection, activity_id: int, by: str | None) -> None:
    """Notify the users with a seat or reminder, in the transaction that deletes a locked activity.

    The title may be why the post had to go. It is left empty unless ``by`` is the organiser, and
    notices may quote the activity.
    """
    now = datetime.now(UTC)
    if users := users_to_notify(connection, activity_id):
        old = connection.execute(select(activities).filter_by(id=activity_id)).one()
        keeps_title = old.organiser == by and not unquotable(connection, {activity_id: by})
        title = old.title if keeps_title else ""
        notice = {"activity_id": activity_id, "title": title, "starts_at": old.starts_at}
        connection.execute(insert(cancellations), [{**notice, "user_id": user} for user in users])
        if title:
            record_author(connection, activity_id, old.organiser)
    forget_unquotable(connection, activity_id)
    expired = cancellations.c.starts_at < now - _KEPT_AFTER_START
    connection.execute(delete(cancellations).where(expired))


def _cancellations_of(connection: Connection, user: str, limit: int) -> list[Cancellation]:
    table = cancellations.c
    query = select(table.activity_id, table.title, table.starts_at).where(
        table.user_id == user, table.starts_at >= datetime.now(UTC) - _KEPT_AFTER_START
    )
    rows = connection.execute(query.order_by(table.starts_at, table.activity_id).limit(limit)).all()
    if not rows:
        return []
    hidden = deleted_with_blocked_author(connection, (row.activity_id for row in rows))
    return [
        Cancellation(item, "" if item in hidden else title, start) for item, title, start in rows
    ]


def _member(connection: Connection, user: str) -> Member:
    query = select(seats.c.activity_id, seats.c.state, seats.c.until).filter_by(user_id=user)
    own_seats = [*map(tuple, connection.execute(query.order_by(seats.c.activity_id)))]
    reminders = dict(sorted(reminders_of(connection, user).items()))
    cancelled = _cancellations_of(connection, user, _NOTICES_SHOWN)
    blocked = is_blocked(connection, user)
    if not (own_seats or reminders):
        return Member(cancelled=cancelled, is_blocked=blocked)
    since = datetime.now(UTC) - _KEPT_AFTER_START
    return Member(
        cancelled=cancelled,
        changed=changes_of(connection, user, since, _NOTICES_SHOWN),
        reminded=notices_of(connection, user, _REMINDERS_SHOWN),
        seats=own_seats,
        reminders=reminders,
        listed=reservations_of(connection, user, reminders),
        is_blocked=blocked,
    )


def _job_times(member: Member) -> list[datetime | None]:
    """Return when each hold expires, and when each reminder that "My seats" lacks is or was due."""
    now = datetime.now(UTC)
    delivered = {(each.activity_id, each.starts_at) for each in member.reminded}
    awaited = [
        each.due
        for each in member.listed
        if each.starts_at > now and (each.id, each.starts_at) not in delivered
    ]
    if len(member.reminded) >= _REMINDERS_SHOWN:  # A delivered one may be missing from that list.
        awaited = [due for due in awaited if due and due > now]
    return [*(until for *_, until in member.seats), *awaited]


def _ttl(longest: float, job_times: Iterable[datetime | None]) -> float:
    """Return a TTL that ends when a job changes the entry's rows, because jobs invalidate nothing.

    An overdue job can run at any moment, so it gives the shortest TTL.
    """
    now = datetime.now(UTC)
    waits = [(time - now).total_seconds() for time in job_times if time]
    return max(min([longest, *waits]), _SHORTEST_TTL)


class Bookings:
    """Reads bookings from ``engine``, and caches the board's part of them on ``client``."""

    def __init__(self, client: AsyncClient, engine: Engine) -> None:
        self._client = client
        self._engine = engine
        self._counts: AsyncCache[list[int]] = client.cache(
            "seats", type=list[int], ttl=COUNTS_TTL, **CACHE_LIMITS
        )
        self._members: AsyncCache[Member] = client.cache(
            "members", type=Member, ttl=_MEMBER_TTL, **CACHE_LIMITS
        )

    async def counts(self, ids: list[int], *, cached: bool) -> dict[int, int]:
        """Return the number of reserved seats by activity, or nothing if SQL is unavailable."""

        def load() -> Loaded[list[int]]:
            query = select(seats.c.activity_id, func.count()).where(seats.c.activity_id.in_(ids))
            found = dict(self._rows(query.group_by(seats.c.activity_id)))
            return Loaded([found.get(item, 0) for item in ids])

        if not ids:
            return {}
        read = _read(self._counts, ",".join(map(str, ids)), load, cached)
        return dict(zip(ids, await optional("reading the seat counts", read) or (), strict=False))

    async def held_and_taken(self, activity_id: int, *, cached: bool) -> list[int]:
        """Return an activity's numbers of held and of confirmed seats."""

        def load() -> Loaded[list[int]]:
            query = select(seats.c.state, func.count(), func.min(seats.c.until))
            rows = self._rows(query.filter_by(activity_id=activity_id).group_by(seats.c.state))
            found = {state: count for state, count, _ in rows}
            ttl = _ttl(COUNTS_TTL, (until for *_, until in rows))
            return Loaded([found.get(HELD, 0), found.get(TAKEN, 0)], ttl=ttl)

        return await _read(self._counts, f"states.{activity_id}", load, cached)

    async def member(self, user: str | None, *, cached: bool) -> Member | None:
        """Return a user's part of the board, or None without a user or if SQL is unavailable."""
        if not user:
            return None
        return await optional("reading a member", self.require_member(user, cached=cached), user)

    async def require_member(self, user: str, *, cached: bool) -> Member:
        """Return a user's part of the pages, or raise the error that prevents it."""

        def load() -> Loaded[Member]:
            member = transact(self._engine, partial(_member, user=user), write=False)
            return Loaded(member, ttl=_ttl(_MEMBER_TTL, _job_times(member)))

        return await _read(self._members, user, load, cached)

    async def member_changed(self, user: str) -> None:
        """Make the board show a change of one user's seats or notices."""
        await optional("refreshing a member", self._members.invalidate(user), user)

    async def members_changed(self) -> None:
        """Make the board show a block, or the notices of an edited or deleted activity."""
        await optional("refreshing the members", self._members.invalidate_tags(_ALL))

    async def seats_changed(self) -> None:
        """Make the board show a booking or its cancellation."""
        await optional("refreshing the seat counts", self._counts.invalidate_tags(_ALL))

    async def seat_changed(self, user: str) -> None:
        """Make the board show that the user has held, confirmed or cancelled a seat."""
        await asyncio.gather(self.seats_changed(), self.member_changed(user))

    async def user_erased(self, user: str) -> None:
        """Make the pages show the free seats and notices, and delete each cache key that names the user.

        Raises:
            FencepostError: Some keys may remain.
        """
        await asyncio.gather(self.seats_changed(), self.members_changed())
        # invalidate() would leave a key that names the user, as each dismissal has done. A load
        # in progress cannot store its result, because its lease is deleted too.
        keys = cache_keys(cache_prefix(self._client.namespace, self._members.name), user)
        await self._client.command("UNLINK", *keys.all)

    async def holders(self, activity_id: int, start: int, limit: int) -> list[Any]:
        """Return the ``user_id``, ``name`` and ``state`` of seats, after the first ``start`` ones."""
        return await run_in_threadpool(self._load_holders, activity_id, start, limit)

    async def holders_checksum(
        self, activity_id: int, start: int, limit: int, *, cached: bool
    ) -> list[int]:
        """Return a checksum of ``holders``. The names stay out of Redis, as they can be erased."""

        def load() -> Loaded[list[int]]:
            rows = self._load_holders(activity_id, start, limit)
            return Loaded([zlib.crc32(repr([*map(tuple, rows)]).encode())])

        return await _read(self._counts, f"holders.{activity_id}.{start}", load, cached)

    async def record_name(self, user: str, name: str, *, posted: int | None = None) -> None:
        """Store the name that organisers and administrators see, if the user has a seat or post.

        ``posted`` is the id of the user's new activity. It saves a scan, as organisers have no index.
        """
        has_seat = select(seats).filter_by(user_id=user).exists()
        posts = select(activities).filter_by(organiser=user)
        has_posted = (posts if posted is None else posts.filter_by(id=posted)).exists()

        def work(connection: Connection) -> None:
            if connection.scalar(select(has_seat | has_posted)):
                row = {"user_id": user, "name": printable(public_name(name))[:USER_MAX]}
                connection.execute(upsert(connection, people, ["user_id"], ["name"]), row)

        write = asyncio.to_thread(transact, self._engine, work, write=True)
        await optional("storing a display name", write, user)

    async def cancellations(self, user: str, limit: int) -> list[Cancellation]:
        """Return a user's cancellation notices from SQL, soonest first."""
        work = partial(_cancellations_of, user=user, limit=limit)
        return await run_in_threadpool(transact, self._engine, work, write=False)

    async def dismiss(self, activity_id: int, user: str, change_id: str) -> None:
        """Delete a user's notice of one change, or without a ``change_id`` that of a cancellation.

        A later change that the user has not seen has another id, so its notice stays.
        """
        if change_id:
            query = delete(changes).filter_by(
                activity_id=activity_id, user_id=user, change_id=change_id
            )
        else:
            query = delete(cancellations).filter_by(user_id=user, activity_id=activity_id)
        await run_in_threadpool(
            transact, self._engine, lambda connection: connection.execute(query), write=True
        )
        await self.member_changed(user)

    def _load_holders(self, activity_id: int, start: int, limit: int) -> list[Any]:
        query = (
            select(seats.c.user_id, people.c.name, seats.c.state)
            .outerjoin_from(seats, people, people.c.user_id == seats.c.user_id)
            .where(seats.c.activity_id == activity_id)
        )
        return self._rows(query.order_by(seats.c.user_id).offset(start).limit(limit))

    def _rows(self, query: Executable) -> list[Any]:
        return transact(
            self._engine, lambda connection: list(connection.execute(query)), write=False
        )


async def _read[T](
    cache: AsyncCache[T], key: str, load: Callable[[], Loaded[T]], cached: bool
) -> T:
    if cached:
        return cast("T", await cache.get(key, load, tags=(_ALL,)))
    return cast("T", (await asyncio.to_thread(load)).value)


async def optional[T](action: str, work: Awaitable[T], key: str = "") -> T | None:
    """Return the result, or log a failure. The log omits ``key``, which may be a user's id."""
    try:
        async with asyncio.timeout(OPTIONAL_TIMEOUT):
            return await work
    except (FencepostError, SQLAlchemyError, TimeoutError) as error:
        reason = first_line(error).replace(repr(key), "the key")
        log.warning("%s failed: %s(%r)", action, type(error).__name__, reason)
        return None
