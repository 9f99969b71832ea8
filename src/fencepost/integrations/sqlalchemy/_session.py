"""Tracks the invalidations of a session through its savepoints, commit and rollback.

No cache error reaches the caller of ``commit()``, who might otherwise repeat a transaction that has
succeeded. The cache retries a failed invalidation in the background.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias
from uuid import UUID

from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_session
from sqlalchemy.orm import Session, SessionTransaction, scoped_session
from sqlalchemy.util import await_only

from fencepost import Refused
from fencepost._core.aio import run_to_end
from fencepost._core.port import run_sync
from fencepost.cache import AsyncCache, Cache
from fencepost.cache.arguments import cache_key, tag_names
from fencepost.cache.engine.groups import Step, invalidation_steps
from fencepost.cache.engine.writes import Invalidation
from fencepost.cache.format import revision_text
from fencepost.cache.views.sessions.sqlalchemy import mark_written

_INFO_KEY: Final = "fencepost.invalidations"
AnyCache: TypeAlias = Cache[Any] | AsyncCache[Any]


def invalidate_on_commit(
    session: Session | AsyncSession | scoped_session[Any] | async_scoped_session[Any],
    cache: Cache[Any] | AsyncCache[Any],
    *keys: str | int | UUID,
    tags: Iterable[str] = (),
    revision: int | None = None,
) -> None:
    """Invalidate keys and tags after the session's transaction commits, before ``commit()`` returns.

    All the invalidations of a transaction act as one, even across caches. None of their entries is
    built again from the old value of another.

    A rollback of the transaction, or of the savepoint in which this was called, cancels the
    invalidation. If the cache's server is unreachable, ``commit()`` still succeeds, and the
    invalidation is retried in the background until the client closes.

    Like ``session.add()``, this does no I/O and begins a transaction if there is none. Until that
    transaction ends, reads that are given this session bypass the cache.

    Args:
        session: The session that changes the cached data.
        cache: The cache. An ``AsyncCache`` needs an ``AsyncSession``.
        *keys: Keys to invalidate. For a cached function, pass ``function.key(...)``.
        tags: Tags to invalidate.
        revision: The version of the keys' rows after the change. Loads that return an older
            revision wait for their replica to catch up.

    Raises:
        Refused: An argument is invalid. Nothing was registered.

    Examples:
        >>> prices = client.cache("prices")
        >>> result = prices.set("lamp", 49)
        >>> invalidate_on_commit(session, prices, "lamp")
        >>> session.commit()
        >>> prices.get("lamp", lambda: 59)
        59
    """
    if isinstance(session, scoped_session | async_scoped_session):
        session = session()
    if isinstance(session, AsyncSession):
        session = session.sync_session
    if not isinstance(session, Session):
        raise Refused(
            f"session must be a Session or an AsyncSession, got {type(session).__name__}; "
            "with a Connection, call cache.invalidate() after the commit"
        )
    if not isinstance(cache, Cache | AsyncCache):
        raise Refused(f"cache must be the result of client.cache(), got {type(cache).__name__}")
    if isinstance(cache, AsyncCache) and async_session(session) is None:
        raise Refused("an AsyncCache needs an AsyncSession; with a Session, use Client.cache()")
    # An invalid key is rejected here, while the transaction can still roll back.
    names = cache._function_keys.with_meanings(map(cache_key, keys))  # noqa: SLF001
    invalidation = Invalidation(dict.fromkeys(names, revision), set(tag_names(tags)))
    if revision is not None:
        revision_text(revision)  # Rejects an invalid revision.
        if not keys:
            raise Refused("revision applies only to keys; pass at least one key")
    if not session.in_transaction():
        session.begin()
    mark_written(session)
    _current_level(session).invalidations[cache].merge(invalidation)


def after_commit(session: Session, callback: Callable[[bool], None]) -> None:
    """Run a callback when an invalidation would be sent. It gets False if COMMIT has raised."""
    _current_level(session).callbacks.append(callback)


class _Level:
    """The invalidations of one transaction or savepoint.

    An unnecessary invalidation costs one load, but a missing one serves stale data. A COMMIT that
    raises may still have been applied, so a commit counts from the moment it is attempted, unless
    the flush that precedes it fails.
    """

    def __init__(self) -> None:
        self.invalidations: dict[AnyCache, Invalidation] = defaultdict(Invalidation)
        self.callbacks: list[Callable[[bool], None]] = []
        self.may_have_committed = self.committed = False

    def outcome(self) -> dict[AnyCache, Invalidation]:
        """Return the invalidations that apply now that the transaction has ended."""
        if not self.committed:  # Reads would wait for a revision that may never exist.
            for invalidation in self.invalidations.values():
                invalidation.keys = dict.fromkeys(invalidation.keys)
        return self.invalidations if self.may_have_committed else {}


def _current_level(session: Session) -> _Level:
    """Return the level of the innermost savepoint. The outermost transaction has the key None."""
    levels: dict[SessionTransaction | None, _Level] = session.info.setdefault(
        _INFO_KEY, defaultdict(_Level)
    )
    return levels[session.get_nested_transaction()]


# These listen to all sessions, because a session's first invalidation may come from the flush that
# follows before_commit.
@event.listens_for(Session, "before_commit")
def _before_commit(session: Session) -> None:
    # With a savepoint still open, before_commit marks only the savepoint. after_commit covers that.
    _current_level(session).may_have_committed = True


@event.listens_for(Session, "after_commit")
def _after_commit(session: Session) -> None:
    level = _current_level(session)
    level.may_have_committed = level.committed = True


@event.listens_for(Session, "after_transaction_end")
def _on_end(session: Session, transaction: SessionTransaction) -> None:
    if _INFO_KEY not in session.info:
        return
    if transaction.parent is None:
        level = session.info.pop(_INFO_KEY)[None]
        with contextlib.ExitStack() as callbacks:  # They run even after a cancellation.
            if level.may_have_committed:
                for callback in reversed(level.callbacks):
                    callbacks.callback(callback, level.committed)
            if invalidations := level.outcome():
                _deliver(session, invalidations)
    elif transaction.nested:
        level = session.info[_INFO_KEY].pop(transaction, _Level())
        # The enclosing transaction can still roll back.
        for cache, invalidation in level.outcome().items():
            _current_level(session).invalidations[cache].merge(invalidation)
        if level.committed:
            _current_level(session).callbacks += level.callbacks
    elif not session.is_active:  # A flush has failed.
        _current_level(session).may_have_committed = False


def _deliver(session: Session, invalidations: dict[AnyCache, Invalidation]) -> None:
    # The connection is back in its pool by now, so a slow cache server cannot exhaust the pool.
    if async_session(session) is None:
        send(invalidations)
    else:
        await_only(send_async(invalidations))


def send(invalidations: Mapping[AnyCache, Invalidation]) -> None:
    """Apply invalidations to sync caches."""
    run_sync(_send_in_turn(invalidations))


async def _send_in_turn(invalidations: Mapping[AnyCache, Invalidation]) -> None:
    async with invalidation_steps(invalidations.items()) as steps:
        for step in steps:
            for cache, invalidation in invalidations.items():
                await step(cache, invalidation)


async def send_async(invalidations: Mapping[AnyCache, Invalidation]) -> None:
    """Apply invalidations concurrently. They continue if the caller is cancelled."""
    await run_to_end(_send_async(invalidations))


async def _send_async(invalidations: Mapping[AnyCache, Invalidation]) -> None:
    async def run(step: Step, cache: AnyCache, invalidation: Invalidation) -> None:
        work = step(cache, invalidation)
        await (asyncio.to_thread(run_sync, work) if isinstance(cache, Cache) else work)

    async with invalidation_steps(invalidations.items()) as steps:
        for step in steps:
            await asyncio.gather(*(run(step, *item) for item in invalidations.items()))
