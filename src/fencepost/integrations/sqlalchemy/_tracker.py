"""The tracker of one like cache, and the registry in which the listeners find it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from functools import cache, cached_property, partial
from typing import Any, Final, cast

from sqlalchemy import Column, Connection, Engine
from sqlalchemy.ext.asyncio import AsyncEngine, async_session
from sqlalchemy.orm import ONETOMANY, Mapper, Session, object_mapper
from sqlalchemy.util import await_only

from fencepost._core.aio import run_to_end
from fencepost._core.port import run_sync
from fencepost._core.text import brief
from fencepost.errors import Refused
from fencepost.integrations.sqlalchemy._session import after_commit
from fencepost.likes import AsyncLikes, AsyncReactions, Likes, Reactions
from fencepost.likes.base import LikesBase, engine_of
from fencepost.likes.sql.mapping.cascades import Cascades
from fencepost.likes.sql.mapping.mapped import attribute_of, mapped_column, value_of
from fencepost.likes.sql.mapping.tables import ColumnRef, LikeTables
from fencepost.likes.sql.writing.removals import Removal
from fencepost.likes.store import Id
from fencepost.sql.connections.engines import database_of

log = logging.getLogger("fencepost.likes")
REMOVALS_KEY: Final = "fencepost.removals"
_trackers: Final[dict[object, Tracker]] = {}
is_removing: Final = ContextVar("fencepost_removing", default=False)
"""Whether the current statements are those of a ``Removal``, which updates the cache itself."""


def register(
    likes: LikesBase, user: ColumnRef | None, bind: Engine | AsyncEngine | None
) -> Tracker:
    """Validate the arguments of ``track_deletions``, and return the new tracker."""
    unchecked: object = likes
    if not isinstance(unchecked, LikesBase):
        raise Refused(
            f"likes must be the result of client.likes() or reactions(), got {type(likes).__name__}"
        )
    store: Any = engine_of(likes).shards.store
    if not isinstance(engine_of(likes).shards.adapter.tables, LikeTables):
        raise Refused(f"the store must be SqlLikes or AsyncSqlLikes, got {type(store).__name__}")
    column = getattr(user, "expression", user)
    if not isinstance(column, Column | None):
        raise Refused(f"user must be a column such as User.id, got {brief(user)}")
    if not isinstance(bind, Engine | AsyncEngine | None):
        raise Refused(f"bind must be an engine, got {type(bind).__name__}")
    database = database_of(bind or store.engine)
    tracker = Tracker(likes, database, column)
    key = database, tracker.tables.likes.fullname, likes.name
    if (earlier := _trackers.get(key)) and earlier.likes is likes:
        tracker.follows_changes = earlier.follows_changes
    # An application factory may run again, and two trackers would lower each count twice.
    _trackers[key] = tracker
    return tracker


@contextlib.contextmanager
def _removing() -> Iterator[None]:
    token = is_removing.set(True)
    try:
        yield
    finally:
        is_removing.reset(token)


class Tracker:
    """The deletions that concern one like cache. ``track_changes`` sets ``follows_changes``."""

    def __init__(self, likes: LikesBase, database: object, user: Column[Any] | None) -> None:
        self.database = database
        self.likes = likes
        self._store = cast("Any", engine_of(likes).shards.store)
        self.tables: LikeTables = self._store._tables  # noqa: SLF001
        self._given_user = user
        self.follows_changes = False

    @property
    def site_counts(self) -> bool:
        """Whether the application keeps its own totals, so its listeners must still find the likes."""
        return self.follows_changes and self.tables.counts is None and self.tables.on_flush is None

    @property
    def _user(self) -> Column[Any] | None:
        return self.tables.user if self._given_user is None else self._given_user

    @cached_property
    def _cascades(self) -> Cascades:
        return Cascades([each for each in (self.tables.item, self._user) if each is not None])

    def concerns(self, mapper: Mapper[Any]) -> bool:
        """Return whether a mapper's objects are items or users, or are their owners."""
        columns = (self.tables.item, self._user, *self._cascades.children)
        return any(_has(mapper, column) for column in columns)

    @property
    def is_async(self) -> bool:
        """Whether only async code can update the cache."""
        return isinstance(self.likes, AsyncLikes | AsyncReactions)

    def item_ids(self, values: Iterable[Any]) -> set[Id]:
        """Convert values of the like table's item column. One may be the text of a URL."""
        ids: set[Id] = set()
        for value in values:
            is_whole = isinstance(value, float) and value.is_integer()
            if value is not None:
                with contextlib.suppress(ValueError):  # A generic table also has other models' ids.
                    ids.add(self.tables.item_ids.kind(str(int(value) if is_whole else value)))
        return ids

    def check_session(self, session: Session) -> None:
        """Reject a session whose commit could not update the cache."""
        if self.is_async and async_session(session) is None:
            raise Refused(
                f"the like cache {self.likes.name!r} is async, so its rows must be changed or "
                "deleted in an AsyncSession; with a Session, track a cache of the sync Client"
            )

    def invalidate_on_commit(self, session: Session, items: set[Id]) -> None:
        """Invalidate the items that the set holds when the transaction commits."""
        is_async = async_session(session) is not None
        after_commit(session, lambda _committed: self.invalidate(items, is_async=is_async))

    def invalidate(self, items: set[Id], *, is_async: bool) -> None:
        """Invalidate items now. ``is_async`` is true under SQLAlchemy's async API."""

        async def submit() -> None:
            await engine_of(self.likes).deletions.submit(set(), set(), items)

        self._update_cache(submit, is_async=is_async)

    @_removing()
    def lock(self, session: Session, connection: Connection, objects: Sequence[object]) -> Removal:
        """Add objects to the removal of the session's current flush."""
        self.check_session(session)
        removals: dict[Tracker, Removal] = session.info.setdefault(REMOVALS_KEY, {})
        if self not in removals:
            removals[self] = Removal(self.tables, self._user)
            after_commit(session, partial(self._after_removal, session, removals[self]))
        removals[self].lock(connection, _ids(objects, self.tables.item), _ids(objects, self._user))
        return removals[self]

    @_removing()
    def remove_likes(self, session: Session, connection: Connection, instance: object) -> None:
        """Delete the like rows that the ORM has left, just before it deletes an object."""
        removal = self.lock(session, connection, [instance])  # Only the flush finds orphans.
        items = _ids([instance], self.tables.item) - removal.items
        users = removal.as_likers(_ids([instance], self._user)) - removal.users
        if not items and not users:
            return
        batch = [instance]
        if not self.site_counts and type(instance) not in removal.batched:
            removal.batched.add(type(instance))
            # The list is read again, because a later before_flush listener can cancel a deletion.
            batch += [each for each in session.deleted if type(each) is type(instance)]
        self.lock(session, connection, batch)
        if items:
            removal.remove_items(connection, _ids(batch, self.tables.item))
        if users:
            keeps = self._keeps_likes(object_mapper(instance))
            removal.remove_users(connection, _ids(batch, self._user), keep_likes=keeps)

    @_removing()
    def expect_cascade(self, session: Session, connection: Connection, instance: object) -> None:
        """Find the items and users that the database will delete together with an object."""
        mapper = object_mapper(instance)
        keys = [column for column in self._cascades.children if _has(mapper, column)]
        found = self._cascades.follow(connection, {key: value_of(instance, key) for key in keys})
        users = set() if self._user is None else found[self._user]
        removal = self.lock(session, connection, [])
        removal.expect_cascade(connection, found[self.tables.item], users)

    @_removing()
    def finish_cascade(self, session: Session, connection: Connection) -> None:
        """Remove the likes of the items and users that the database has just deleted."""
        removal = self.lock(session, connection, [])
        removal.finish_cascade(connection, keep_likes=self._database_keeps_likes())

    def _database_keeps_likes(self) -> bool:
        keys = self.tables.declared_user.foreign_keys
        return any((key.ondelete or "").upper() == "SET NULL" for key in keys)

    def _keeps_likes(self, users: Mapper[Any]) -> bool:
        """Return whether the database or the ORM sets the user of a like to NULL."""
        column = self.tables.declared_user
        related = [
            each
            for each in users.relationships
            if each.direction is ONETOMANY
            and not each.viewonly
            and mapped_column(each.mapper, column) in each.remote_side
        ]
        if any(each.cascade.delete for each in related):
            return False
        if self._database_keeps_likes():
            return True
        deletes = any(each.passive_deletes for each in related)
        return bool(column.nullable and related) and not deletes

    def _after_removal(self, session: Session, removal: Removal, committed: bool) -> None:
        submit = partial(self._submit, removal, committed)
        self._update_cache(submit, is_async=async_session(session) is not None)

    def _update_cache(self, submit: Callable[[], Awaitable[None]], *, is_async: bool) -> None:
        async def work() -> None:
            try:
                await submit()
            except Exception:  # The caller of commit() might repeat a successful transaction.
                log.exception("likes %r: the cache was not updated after a commit", self.likes.name)

        if not is_async:
            run_sync(work())
        elif isinstance(self.likes, Likes | Reactions):
            await_only(run_to_end(asyncio.to_thread(run_sync, work())))
        else:
            await_only(run_to_end(work()))

    async def _submit(self, removal: Removal, committed: bool) -> None:
        deletions = engine_of(self.likes).deletions
        if committed:
            await deletions.submit(removal.items, removal.users, removal.changed)
            await self._remove_late_likes(removal.users)
        else:  # The rows may still exist, so their pending likes must stay.
            await deletions.submit(set(), set(), removal.items | removal.changed)

    async def _remove_late_likes(self, users: set[Id]) -> None:
        """Remove what a flusher has saved since the commit, if no foreign key has stopped it."""
        if self.tables.user is not None and self.tables.dialect.name != "sqlite":
            return
        engine = engine_of(self.likes)
        for user in users:
            if (await engine.waits.io.call(self._store.liked_by, user, 1, None)).rows:
                await engine.maintenance.forget_user(user)


def _has(mapper: Mapper[Any], column: Column[Any] | None) -> bool:
    return column is not None and attribute_of(mapper, column) is not None


def _ids(objects: Sequence[object], column: Column[Any] | None) -> set[Id]:
    if column is None:
        return set()
    return {value_of(each, column) for each in objects if _has(object_mapper(each), column)} - {
        None
    }


def trackers_of(
    session: Session,
    mapper: Mapper[Any],
    concerns: Callable[[Tracker, Mapper[Any]], object] = Tracker.concerns,
) -> list[tuple[Tracker, Connection]]:
    """Return the trackers of a mapper's table in the session's database, with its connection."""
    candidates = [each for each in list(_trackers.values()) if concerns(each, mapper)]
    if not candidates:
        return []
    connection = session.connection(bind_arguments={"mapper": mapper})
    found = in_database(candidates, connection, mapper.class_.__name__)
    return [(each, connection) for each in found]


def followers_of(tables: Sequence[str]) -> list[Tracker]:
    """Return the trackers whose like table is one of these, in any database."""
    return [each for each in list(_trackers.values()) if each.tables.likes.fullname in tables]


def in_database(candidates: list[Tracker], connection: Connection, model: str) -> list[Tracker]:
    """Return the trackers of a connection's database, and warn if there is none."""
    database = database_of(connection)
    found = [each for each in candidates if each.database == database]
    if not found:
        _warn_about_address(model)
    return found


@cache
def _warn_about_address(model: str) -> None:
    log.warning(
        "a change of a %s was not tracked, because its session has another database address "
        "than the like store. If it is the same database, give track_deletions() or "
        "track_changes() bind=",
        model,
    )
