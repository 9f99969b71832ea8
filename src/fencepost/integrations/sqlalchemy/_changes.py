"""Finds the items whose like rows a session writes, and invalidates them after the commit.

A like can move to another item, so its item is read both before and after the flush. Every write
counts, whatever its columns and the store's ``where`` are. An unnecessary invalidation costs one load,
but a missing one hides a click.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import cache
from typing import Any, Final
from weakref import WeakKeyDictionary

from sqlalchemy import Column, Connection, Engine, event, select
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import (
    Mapper,
    PassiveFlag,
    RelationshipProperty,
    Session,
    SessionTransaction,
    object_mapper,
    object_session,
)
from sqlalchemy.orm.attributes import get_history, instance_state

from fencepost.integrations.sqlalchemy._deletions import _Tracker, register, trackers_of
from fencepost.likes import AsyncLikes, AsyncReactions, Likes, Reactions
from fencepost.likes.sql.mapping.mapped import attribute_of, mapped_column
from fencepost.likes.sql.mapping.tables import ColumnRef
from fencepost.likes.store import Id

_INFO_KEY: Final = "fencepost.written_likes"
_WITHOUT_LOADING: Final = PassiveFlag.PASSIVE_NO_INITIALIZE | PassiveFlag.INCLUDE_PENDING_MUTATIONS
# All flushes of one transaction or savepoint share an invalidation.
_changed: Final = WeakKeyDictionary[SessionTransaction, dict[_Tracker, set[Id]]]()


def track_changes(
    likes: Likes | AsyncLikes | Reactions | AsyncReactions,
    *,
    user: ColumnRef | None = None,
    bind: Engine | AsyncEngine | None = None,
) -> None:
    """Keep a like cache right while your own code writes the likes through the ORM.

    Call this once at start-up, in every process that writes likes. It does no I/O, and includes
    ``track_deletions``. From then on, ``commit()`` invalidates each item whose like objects the session
    has added, changed or deleted, or whose many-to-many collection it has changed. If Redis is
    unreachable, the commit still succeeds, and Redis is updated in the background.

    Such a write changes no count column and calls no hook. If your code keeps a counter, give the
    store ``count=None`` and no ``counts``, ``score`` or ``on_flush``. Use ``durability="committed"``,
    because a pending change would be saved over your write.

    A session does not see the rows of bulk statements, ``Query.delete()`` and upserts. Call
    ``invalidate`` after their commit. Do the same if the session has joined the transaction of a
    connection, which commits later.

    Args:
        likes: A like cache or reaction cache on ``SqlLikes`` or ``AsyncSqlLikes``. An async one needs
            the changes to happen in an ``AsyncSession``.
        user: The id column of users, such as ``User.id``. The default is the target of the like
            table's foreign key. Without either, deletions of users are not tracked.
        bind: The sessions' engine, if it reaches the store's database at another address.

    Raises:
        Refused: An argument is invalid.
    """
    register(likes, user, bind).follows_changes = True
    _listen()


@cache
def _listen() -> None:
    event.listen(Session, "before_flush", _before_flush)
    # Only the flush finds orphans, and the likes whose foreign key a relationship changes.
    event.listen(Mapper, "before_update", _before_write)
    event.listen(Mapper, "before_delete", _before_write)
    event.listen(Session, "after_flush", _after_flush)
    event.listen(Session, "after_flush_postexec", _after_flush_postexec)


def _before_flush(session: Session, *_: object) -> None:
    # A deleted object gets no event of its own if a new one takes its primary key.
    for instance in session.deleted:
        _note_earlier_item(session, instance)


def _before_write(_mapper: Mapper[Any], _connection: Connection, instance: object) -> None:
    if (session := object_session(instance)) is not None:
        _note_earlier_item(session, instance)


def _note_earlier_item(session: Session, instance: object) -> None:
    for tracker, connection in trackers_of(session, object_mapper(instance), _maps_likes):
        _note(session, tracker, _stored_value(connection, instance, tracker.tables.like_item))


def _after_flush(session: Session, _: object) -> None:
    """Find the written objects. Their history ends after this event, and new ones get an identity."""
    by_mapper: dict[Mapper[Any], list[object]] = {}
    for instance in (*session.new, *session.dirty):
        by_mapper.setdefault(object_mapper(instance), []).append(instance)
    written = [
        (tracker, connection, holder, column)
        for mapper, objects in by_mapper.items()
        for tracker, connection in trackers_of(session, mapper, _writes_likes)
        for holder, column in _item_holders(tracker, mapper, objects)
    ]
    session.info[_INFO_KEY] = written


def _after_flush_postexec(session: Session, _: object) -> None:
    for tracker, connection, holder, column in session.info.pop(_INFO_KEY, ()):
        _note(session, tracker, _stored_value(connection, holder, column))


def _maps_likes(tracker: _Tracker, mapper: Mapper[Any]) -> bool:
    column = tracker.tables.like_item
    if not tracker.follows_changes or mapped_column(mapper, column) is None:
        return False
    # Without a discriminator, even a class that omits the column can load a like's row.
    return mapper.polymorphic_on is None or attribute_of(mapper, column) is not None


def _writes_likes(tracker: _Tracker, mapper: Mapper[Any]) -> bool:
    if not tracker.follows_changes:
        return False
    return _maps_likes(tracker, mapper) or bool(_collections(tracker, mapper))


def _collections(tracker: _Tracker, mapper: Mapper[Any]) -> list[RelationshipProperty[Any]]:
    """Return a mapper's many-to-many relationships that write to the like table."""
    table = tracker.tables.likes.fullname
    return [
        each
        for each in mapper.relationships
        if getattr(each.secondary, "fullname", None) == table and not each.viewonly
    ]


def _item_holders(
    tracker: _Tracker, mapper: Mapper[Any], objects: list[object]
) -> Iterator[tuple[object, Any]]:
    """Yield the object and the column that hold the item of each like that ``objects`` wrote."""
    like_item = tracker.tables.like_item
    if _maps_likes(tracker, mapper):
        yield from ((like, like_item) for like in objects)
    for collection in _collections(tracker, mapper):
        # The classes cannot show which side is the item, because users may like users.
        own = {target.name: source for source, target in collection.synchronize_pairs}
        pairs = collection.secondary_synchronize_pairs or ()
        other = {target.name: source for source, target in pairs}
        for owner in objects:
            history = get_history(owner, collection.key, _WITHOUT_LOADING)
            for member in (*history.added, *history.deleted):
                if like_item.name in own:
                    yield owner, own[like_item.name]
                elif like_item.name in other and member is not None:
                    yield member, other[like_item.name]


def _stored_value(connection: Connection, instance: object, column: Column[Any]) -> Any:
    """Return a column of an object's row, without unflushed changes, or None if it has no row."""
    state = instance_state(instance)
    if state.identity is None:
        return None
    mapper = state.mapper
    own = mapped_column(mapper, column)
    primary_key = dict(zip(mapper.primary_key, state.identity, strict=True))
    if own in primary_key:
        return primary_key[own]
    attribute = attribute_of(mapper, column)
    if attribute is not None and (loaded := state.attrs[attribute.key].history.non_added()):
        return loaded[0]
    of_row = [key == value for key, value in primary_key.items()]
    return connection.scalar(select(own).select_from(mapper.persist_selectable).where(*of_row))


def _note(session: Session, tracker: _Tracker, item: Any) -> None:
    """Invalidate an item if the current transaction commits. Its id may be the text of a URL."""
    transaction = session.get_nested_transaction() or session.get_transaction()
    if item is None or transaction is None:
        return
    changed = _changed.setdefault(transaction, {})
    if tracker not in changed:
        tracker.check_session(session)
        changed[tracker] = set()
        tracker.invalidate_on_commit(session, changed[tracker])
    with contextlib.suppress(ValueError):  # A generic table also has the ids of other models.
        changed[tracker].add(tracker.tables.item_ids.kind(str(item)))
