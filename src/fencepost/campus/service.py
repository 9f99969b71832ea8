"""The running service: what every request works with, opened and closed in one place."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from random import random
from time import monotonic
from typing import TYPE_CHECKING, Any

from starlette.concurrency import run_in_threadpool

from fencepost import AsyncClient
from fencepost.cache.engine.breaker import Breaker
from fencepost.campus.connections import open_client, open_likes, open_store  # noqa: F401
from fencepost.campus.domain.activities import Activity, NewActivity
from fencepost.campus.domain.catalogue import Catalogue
from fencepost.campus.domain.periodic import Duties
from fencepost.campus.domain.reservations import Desk
from fencepost.campus.logs import log
from fencepost.campus.metrics.registry import Metrics
from fencepost.campus.problems import from_database, not_durable, unchanged
from fencepost.campus.security import Sessions
from fencepost.errors import (
    FencepostError,
    OutcomeUnknown,
    Overloaded,
    Refused,
    Unavailable,
    UnknownItem,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from sqlalchemy import Engine

    from fencepost.campus.settings import Settings
    from fencepost.likes import AsyncLikes, Durability, LikeResult, LikeStatus
    from fencepost.likes import Page as Likers
    from fencepost.likes.store import Id


@dataclass(frozen=True)
class Card:
    """An activity and how it is liked; ``status`` is None where that is not known now."""

    activity: Activity
    status: LikeStatus | None


@dataclass(frozen=True)
class Page:
    """Some cards, where the list goes on, and what kept the likes from being known."""

    cards: list[Card]
    next: int | str | None
    outage: FencepostError | None = None


@dataclass(kw_only=True)
class Campus:
    """Everything a request needs."""

    settings: Settings
    engine: Engine
    activities: Catalogue
    client: AsyncClient
    likes: AsyncLikes
    sessions: Sessions
    desk: Desk
    metrics: Metrics = field(default_factory=Metrics)
    duties: Duties = field(init=False)
    unflushed: int | None = None
    """Once closed: of how many activities likes were still in the journal; None if unknown."""
    _breaker: Breaker = field(default_factory=lambda: Breaker(failures=1))

    def __post_init__(self) -> None:
        self.duties = Duties(self.settings, self.engine, self.client, self.likes, self.metrics)

    async def page(self, user: str | None, after: int | None, limit: int) -> Page:
        """A page of cards; activities come even when the like server does not answer."""
        outage = await self.outage()
        if outage is not None:
            found, more = await run_in_threadpool(self.activities.table.page, after, limit)
            return Page([Card(each, None) for each in found], more, outage)
        found, more = await self.activities.page(after, limit)
        try:
            known = await self.statuses((activity.id for activity in found), user)
        except FencepostError as error:
            known, outage = {}, error
        return Page([Card(each, known.get(each.id)) for each in found], more, outage)

    async def card(self, activity_id: int, user: str | None) -> Card:
        """Return one activity with its likes.

        Raises:
            UnknownItem: The activity does not exist.
            FencepostError: Redis is unreachable.
        """
        # Likes come first. If Redis is unresponsive they raise, so the request waits only once.
        status = await self.likes.status(activity_id, user)
        activity = await self.activities.get(activity_id)
        if activity is None:
            raise UnknownItem(f"there is no activity {activity_id}")
        return Card(activity, status)

    async def create(self, new: NewActivity, request: str = "") -> Activity:
        """Make an activity, which can be liked at once, also by who asked for its id before.

        A ``request`` that is given again gets the activity that it has made.
        """
        activity = await self.activities.add(new, request)
        try:
            await self.activities.announce(activity.id)
            await self.likes.invalidate(activity.id)
        except FencepostError as error:
            # it is made all the same; what was known before is forgotten after seconds
            log.warning("activity %d could not be made known: %s", activity.id, error)
        return activity

    async def change(self, activity_id: int, changes: Mapping[str, Any]) -> Activity:
        """Change some fields of an activity; whoever asks from then on sees it, in every process.

        Raises:
            UnknownItem: There is none.
            Problem: The change could not be announced, so nothing was changed (503).
        """
        try:
            return await self.activities.change(activity_id, changes)
        except (UnknownItem, Overloaded):
            raise
        except FencepostError as error:
            if from_database(error):
                raise
            raise unchanged(error) from error

    async def delete(self, activity_id: int) -> None:
        """Delete an activity with its likes, those too that wait in the journal.

        Raises:
            UnknownItem: There is none.
            FencepostError: It may be half done; calling again is harmless.
        """
        table, removed = self.activities.table, False

        def remove_row() -> None:
            nonlocal removed
            removed = table.remove(activity_id)

        async def remove() -> None:
            if await run_in_threadpool(table.get, activity_id) is not None:
                await self.likes.forget_item(activity_id, remove_row)
            else:
                # whatever a deletion that was cut off has left; ids are never used again
                await self.likes.invalidate(activity_id)

        try:
            await self.activities.remove(activity_id, remove)
        except FencepostError as error:
            if not removed and not (isinstance(error, OutcomeUnknown) and from_database(error)):
                raise
            # The row may be gone, so cached likes must not outlive it.
            with suppress(FencepostError):
                await self.likes.invalidate(activity_id)
            raise OutcomeUnknown(f"activity {activity_id} may have been deleted") from error
        if not removed:
            raise UnknownItem(f"there is no activity {activity_id}")

    async def outage(self) -> FencepostError | None:
        """What keeps the like server from answering; None if it does.

        Asked before a page that has several questions: of a silent server each would wait its budget.
        While it is silent somebody asks it now and then, and all others are told at once.
        """
        if not self._breaker.admits(monotonic()):
            return Unavailable(
                "the like server did not answer a moment ago; it is asked again soon"
            )
        try:
            await self.client.command("PING")
        except FencepostError as error:
            self._breaker.failed(monotonic(), random())
            self.metrics.redis_up.set(0)
            return error
        self._breaker.answered()
        return None

    async def statuses(self, ids: Iterable[int], user: str | None) -> dict[int, LikeStatus]:
        """How these are liked; what is not known is absent.

        Raises:
            FencepostError: The like server can't say.
        """
        wanted = list(ids)
        try:
            known = await self.likes.status_many(wanted, user) if wanted else {}
        except FencepostError:
            self.metrics.redis_up.set(0)
            raise
        self.redis_responded()
        return known

    def redis_responded(self) -> None:
        """Record that Redis is up, which closes the circuit breaker."""
        self.metrics.redis_up.set(1)
        self._breaker.answered()

    async def like(
        self, activity_id: int, user: str, *, liked: bool, durability: Durability = "behind"
    ) -> LikeResult:
        """Set one user's like, and count it.

        Raises:
            FencepostError: As ``AsyncLikes.set``.
            Problem: It can't be as durable as was asked (422), or is not known to be (503).
        """
        try:
            result = await self.likes.set(activity_id, user, liked=liked, durability=durability)
        except (OutcomeUnknown, Refused) as error:
            if durability == "behind":
                raise
            raise not_durable(durability, error) from error
        self.metrics.like_counter(liked, result.changed).inc()
        return result

    async def likers(self, activity_id: int, after: str | None, limit: int) -> Likers[Id]:
        """Who likes an activity, the newest first.

        Raises:
            FencepostError: As ``AsyncLikes.likers``.
        """
        found = await self.likes.likers(activity_id, limit, after)
        if await self.activities.get(activity_id) is None:
            raise UnknownItem(f"there is no activity {activity_id}")
        return found

    async def liked(self, user: str, after: str | None, limit: int) -> Page:
        """What a user likes, the newest first; each card's heart is full.

        Raises:
            FencepostError: As ``AsyncLikes.liked_by``.
        """
        found = await self.likes.liked_by(user, limit, after)
        ids = [int(each) for each in found.items]
        known = await self.statuses(ids, user)
        there = await self.activities.some(ids) if ids else {}
        cards = [Card(there[each], known[each]) for each in ids if each in there and each in known]
        # what was taken back since it was found is left out
        return Page([card for card in cards if card.status and card.status.liked], found.after)
