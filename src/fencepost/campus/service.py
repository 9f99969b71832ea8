"""The operations that combine activities and likes, shared by the API and the pages."""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy.exc import SQLAlchemyError
from starlette.concurrency import run_in_threadpool
lazy from sqlalchemy import Engine

from fencepost import AsyncClient, errors
from fencepost._core.outage import with_fallback
from fencepost.campus.auth.sessions import Sessions
from fencepost.campus.domain.activities import Activity, Cursor, NewActivity
from fencepost.campus.domain.authors import Authors
from fencepost.campus.domain.catalogue import Catalogue
from fencepost.campus.domain.periodic import PeriodicTasks
from fencepost.campus.domain.reservations import Reservations
from fencepost.campus.logs import log
from fencepost.campus.metrics.registry import Metrics
from fencepost.campus.problems import from_database, not_durable, not_erased, retry_later, unchanged
lazy from fencepost.campus.auth.oidc import Provider
lazy from fencepost.campus.settings import Settings
lazy from fencepost.likes import AsyncLikes, Durability, LikeResult, LikeStatus
lazy from fencepost.likes import Page as Likers
lazy from fencepost.likes.store import Id

GUEST_SEARCH_WAIT = 5.0
"""Seconds that a guest's search waits for those of other guests."""


@dataclass(frozen=True)
class Card:
    """An activity and its likes. ``status`` is None if the likes are unavailable."""

    activity: Activity
    status: LikeStatus | None


@dataclass(frozen=True)
class Page:
    """A page of cards, the next page's cursor, and any error that made likes unavailable."""

    cards: list[Card]
    next: str | None
    outage: errors.FencepostError | None = None


def _may_wait_for_sql(error: errors.FencepostError) -> bool:
    return isinstance(error, errors.Overloaded) or from_database(error)


@dataclass(kw_only=True)
class Campus:
    """The running service, which ``startup.open_campus`` creates."""

    settings: Settings
    engine: Engine
    activities: Catalogue
    authors: Authors
    client: AsyncClient
    likes: AsyncLikes
    sessions: Sessions
    provider: Provider | None
    reservations: Reservations
    metrics: Metrics = field(default_factory=Metrics)
    periodic: PeriodicTasks = field(init=False)
    unflushed: int | None = None
    """The number of activities with unflushed likes after shutdown, or None if unknown."""
    _guest_search: asyncio.Lock = field(init=False, default_factory=asyncio.Lock)

    def __post_init__(self) -> None:
        self.periodic = PeriodicTasks(
            self.settings, self.engine, self.client, self.likes, self.metrics
        )

    async def page(
        self, user: str | None, after: Cursor, limit: int, search: str = "", *, guest: bool = False
    ) -> Page:
        """Return a page of cards. If Redis is down, the activities come from SQL without likes."""
        outage = await self.outage()
        if search and guest:
            activities, cursor = await self._search_as_guest(after, limit, search)
        elif search or outage is not None:  # Searches rarely repeat, so they are not cached.
            table = self.activities.table
            activities, cursor = await run_in_threadpool(table.page, after, limit, search)
        else:
            activities, cursor = await self.activities.page(after, limit)
        return await self._with_likes(activities, user, outage, cursor)

    async def _search_as_guest(
        self, after: Cursor, limit: int, search: str
    ) -> tuple[list[Activity], int | str | None]:
        """Run one bounded search at a time, which leaves the other SQL connections to members."""
        try:
            async with asyncio.timeout(GUEST_SEARCH_WAIT):
                await self._guest_search.acquire()
        except TimeoutError:
            raise retry_later("overloaded", "Too many guests are searching.") from None
        try:
            table = self.activities.table
            return await run_in_threadpool(table.page, after, limit, search, bounded=True)
        finally:
            self._guest_search.release()

    async def single(self, activity_id: int, user: str | None) -> Page:
        """Return a page with one card, or raise ``UnknownItem``."""
        page = await self.by_ids([activity_id], user)
        if not page.cards:
            raise errors.UnknownItem(f"there is no activity {activity_id}")
        return page

    async def by_ids(self, ids: list[int], user: str | None) -> Page:
        """Return the cards of those activities that exist. An outage is as in ``page``."""
        outage = await self.outage()
        load = self.activities.get_many if outage is None else self.activities.get_uncached
        found = await load(ids)
        return await self._with_likes([found[item] for item in ids if item in found], user, outage)

    async def _with_likes(
        self,
        activities: list[Activity],
        user: str | None,
        outage: errors.FencepostError | None,
        cursor: int | str | None = None,
    ) -> Page:
        statuses: dict[int, LikeStatus] = {}
        if outage is None:
            try:
                statuses = await self.statuses((activity.id for activity in activities), user)
            except errors.FencepostError as error:
                outage = error
        cards = [Card(activity, statuses.get(activity.id)) for activity in activities]
        return Page(cards, str(cursor) if cursor else None, outage)

    async def card(self, activity_id: int, user: str | None) -> Card:
        """Return one activity with its likes.

        Raises:
            UnknownItem: The activity does not exist.
            FencepostError: Redis is unreachable.
        """
        # Likes come first. If Redis is unresponsive they raise, so the request waits only once.
        status = await self.likes.status(activity_id, user)
        return Card(await self.activities.require(activity_id), status)

    async def create(
        self, new: NewActivity, request_id: str = "", organiser: str | None = None
    ) -> Activity:
        """Create an activity. It can be liked immediately, even if its id was cached as missing.

        Repeating a ``request_id`` returns the activity that the first call created.
        """
        activity = await self.activities.add(new, request_id, organiser)
        try:
            await self.activities.announce(activity.id)
            await self.likes.invalidate(activity.id)
        except errors.FencepostError as error:
            # The activity exists regardless, and the stale entries expire within seconds.
            log.warning(
                "activity %d was created, but its cache entries were not invalidated: %s",
                activity.id,
                error,
            )
        return activity

    async def change(
        self, activity_id: int, changes: Mapping[str, Any], shown: Mapping[str, str] | None = None
    ) -> Activity:
        """Update an activity. Every process shows the new values once this returns.

        Raises:
            UnknownItem: The activity does not exist.
            Problem: Redis is unreachable, so nothing was changed (503).
            FencepostError: The database failed.
        """
        try:
            activity = await self.activities.change(activity_id, changes, shown)
        except errors.UnknownItem, errors.Overloaded:
            raise
        except errors.FencepostError as error:
            if from_database(error):
                raise
            raise unchanged(error) from error
        await self.reservations.bookings.members_changed()
        return activity

    async def delete(self, activity_id: int, by: str | None = None) -> None:
        """Delete an activity with its likes, including unflushed ones. ``by`` is a verified user.

        Raises:
            UnknownItem: The activity does not exist.
            Unavailable: Nothing was changed.
            OutcomeUnknown: It may have been deleted. Calling again finishes the deletion.
        """
        table, removed = self.activities.table, False

        def remove_row() -> None:
            nonlocal removed
            removed = table.remove(activity_id, by)

        async def remove() -> None:
            if await run_in_threadpool(table.get, activity_id) is not None:
                await self.likes.delete_item(activity_id, remove_row)
            else:
                # Clean up after an interrupted deletion. This is safe because ids are never
                # reused.
                await self.likes.invalidate(activity_id)

        try:
            await self.activities.remove(activity_id, remove)
        except errors.FencepostError as error:
            if not removed and not (
                isinstance(error, errors.OutcomeUnknown) and from_database(error)
            ):
                raise
            # The row may be gone, so cached likes must not outlive it.
            with suppress(errors.FencepostError):
                await self.likes.invalidate(activity_id)
            raise errors.OutcomeUnknown(f"activity {activity_id} may have been deleted") from error
        if not removed:
            raise errors.UnknownItem(f"there is no activity {activity_id}")
        await self.reservations.bookings.members_changed()

    async def erase(self, user: str) -> None:
        """Remove what is stored about a user, except a block. Their activities lose the organiser.

        Raises:
            Problem: Some data may remain (503). Calling again removes it.
        """
        try:
            await self.likes.forget_user(user)
            await self.reservations.erase(user)
            # A repeated call would no longer know which cached activities have this organiser.
            await self.activities.clear()
        except (errors.FencepostError, SQLAlchemyError) as error:
            raise not_erased(error) from error

    async def outage(self) -> errors.FencepostError | None:
        """Return the error that makes Redis unavailable, or None if it responds.

        Check this before making several calls, each of which would otherwise wait for its own
        timeout. While the client knows that Redis is down, this returns at once.
        """
        try:
            with with_fallback():
                await self.client.command("PING")
        except errors.FencepostError as error:
            self.metrics.redis_up.set(0)
            return error
        return None

    async def statuses(self, ids: Iterable[int], user: str | None) -> dict[int, LikeStatus]:
        """Return the like status of each of these activities that exists.

        Raises:
            FencepostError: The likes are unavailable.
        """
        wanted = list(ids)
        try:
            statuses = await self.likes.status_many(wanted, user) if wanted else {}
        except errors.FencepostError as error:
            if not _may_wait_for_sql(error):
                self.metrics.redis_up.set(0)
            raise
        # The answer may have come from SQL because Redis is down.
        self.metrics.redis_up.set(not self.client._health.outages)
        return statuses

    async def like(
        self, activity_id: int, user: str, *, liked: bool, durability: Durability | None = None
    ) -> LikeResult:
        """Set or remove a user's like.

        Raises:
            FencepostError: See ``AsyncLikes.set``.
            Problem: The durability is unsupported (422) or was not confirmed in time (503).
        """
        try:
            result = await self.likes.set(activity_id, user, liked=liked, durability=durability)
        except (errors.OutcomeUnknown, errors.Refused) as error:
            if not durability or durability == "behind" or isinstance(error, errors.ConfigMismatch):
                raise
            raise not_durable(durability, error) from error
        self.metrics.record_like(liked=liked, changed=result.changed)
        return result

    async def likers(self, activity_id: int, after: str | None, limit: int) -> Likers[Id]:
        """Return a page of the users who like an activity, newest first."""
        found = await self.likes.likers(activity_id, limit, after)
        await self.activities.require(activity_id)
        return found

    async def liked(self, user: str, after: str | None, limit: int) -> Page:
        """Return a page of the activities that a user likes, newest first."""
        found = await self.likes.liked_by(user, limit, after, pending=True)
        ids = [int(item) for item in found.items]
        statuses = await self.statuses(ids, user)
        activities = await self.activities.get_many(ids) if ids else {}
        cards = [
            Card(activities[item], statuses[item])
            for item in ids
            if item in activities and item in statuses
        ]
        # Omit activities that were unliked between the two reads.
        return Page([card for card in cards if card.status and card.status.liked], found.after)
