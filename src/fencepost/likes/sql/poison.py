"""Find the changes that the database rejects, and move them to a dead-letter table.

A like by a deleted user, or one that a trigger rejects, must neither block its batch nor vanish. It
is recorded in the transaction that flushes the rest. The table is bounded, so that a mistake which
affects every row shows up as a growing backlog instead of silently diverting all likes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from sqlalchemy import (
    Connection,
    Select,
    delete,
    func,
    select,
)
from sqlalchemy.exc import DBAPIError

from fencepost.likes.sql.schema import poisoned
from fencepost.likes.store import MAX_DEAD_LETTERS, Change, Id, Ids, ItemBatch, Poisoned
from fencepost.sql import dialects, failures

KEPT_MAX: Final = MAX_DEAD_LETTERS
"""The maximum number of dead letters per like cache. Further rejected changes stay in the journal."""

_KEYS: Final = ["scope", "item", "member"]
_VALUES: Final = ["liked", "epoch", "seq", "reason", "at_us"]

Changes = dict[Id, list[Change]]
Apply = Callable[[Connection, Changes], int]


def apply_bisecting(
    connection: Connection, apply: Apply, by_item: Changes
) -> tuple[int, tuple[Poisoned, ...]]:
    """Apply a batch under savepoints, halving it until each rejected change is isolated.

    Returns:
        The number of rows changed, and the rejected changes.
    """
    by_item = {item: changes for item, changes in by_item.items() if changes}
    if not by_item:
        return 0, ()
    try:
        with connection.begin_nested():
            dialects.check_deferred_constraints(connection)
            return apply(connection, by_item), ()
    except DBAPIError as error:
        if not failures.is_row_error(error):
            raise
        halves = _halves(by_item)
        if not halves:
            ((item, (change,)),) = by_item.items()
            reason = " ".join(str(error.orig).replace("\0", "").split())[:300]
            return 0, (Poisoned(item, change.user, change.liked, change.version, reason),)
    changed = 0
    poison: tuple[Poisoned, ...] = ()
    for half in halves:
        changed_in_half, rejected = apply_bisecting(connection, apply, half)
        changed, poison = changed + changed_in_half, poison + rejected
    return changed, poison


def _halves(by_item: Changes) -> list[Changes]:
    """Split a batch by items, or by changes if it has one item. A single change gives no halves."""
    if len(by_item) > 1:
        items = list(by_item)
        middle = len(items) // 2
        return [{item: by_item[item] for item in half} for half in (items[:middle], items[middle:])]
    ((item, changes),) = by_item.items()
    middle = len(changes) // 2
    return [{item: changes[:middle]}, {item: changes[middle:]}] if middle else []


def record(
    connection: Connection, ids: Ids, scope: str, poison: Sequence[Poisoned]
) -> tuple[Poisoned, ...]:
    """Store as many dead letters as fit, one per item and user. Return all with ``kept`` set."""
    if not poison:
        return ()
    count_query = select(func.count()).where(poisoned.c.scope == scope)
    room = max(KEPT_MAX - connection.execute(count_query).scalar_one(), 0)
    at = time.time()
    rows = [
        {
            "scope": scope,
            "item": ids.item_key(change.item),
            "member": ids.user_key(change.user),
            "liked": change.liked,
            "epoch": change.version[0],
            "seq": change.version[1],
            "reason": change.reason,
            "at_us": int(at * 1e6),
        }
        for change in poison[:room]
    ]
    if rows:
        connection.execute(dialects.upsert(connection, poisoned, _KEYS, _VALUES), rows)
    return tuple(replace(change, kept=index < room, at=at) for index, change in enumerate(poison))


def read(
    connection: Connection, ids: Ids, scope: str, limit: int, pair: tuple[Id, Id] | None
) -> list[Poisoned]:
    """Return dead letters, newest first, optionally only that of one (item, user) pair."""
    c = poisoned.c
    newest = c.at_us.desc(), c.item, c.member
    query = _select_all(scope).order_by(*newest).limit(limit)
    if pair is not None:
        query = query.where(c.item == ids.item_key(pair[0]), c.member == ids.user_key(pair[1]))
    return _read(connection, ids, query)


def forget(connection: Connection, ids: Ids, scope: str, item: Id | None, user: Id | None) -> None:
    """Delete the dead letters of an item, or of a user if ``item`` is None."""
    c = poisoned.c
    condition = c.member == ids.user_key(user) if item is None else c.item == ids.item_key(item)
    connection.execute(delete(poisoned).where(c.scope == scope, condition))


def recorded_earlier(
    connection: Connection,
    ids: Ids,
    scope: str,
    batches: Sequence[ItemBatch],
    current: Sequence[Poisoned] = (),
) -> tuple[Poisoned, ...]:
    """Return the batch's changes that an earlier commit dead-lettered, except those in ``current``.

    They are still in the journal if that flusher died before acknowledging its commit.
    """
    items = [ids.item_key(batch.item) for batch in batches]
    recorded = _read(connection, ids, _select_all(scope).where(poisoned.c.item.in_(items)))
    claimed = {
        (batch.item, change.user, change.version) for batch in batches for change in batch.changes
    }
    claimed -= {(change.item, change.user, change.version) for change in current}
    return tuple(
        change for change in recorded if (change.item, change.user, change.version) in claimed
    )


def _select_all(scope: str) -> Select[Any]:
    c = poisoned.c
    columns = (c.item, c.member, c.liked, c.epoch, c.seq, c.reason, c.at_us)
    return select(*columns).where(c.scope == scope)


def _read(connection: Connection, ids: Ids, query: Select[Any]) -> list[Poisoned]:
    return [
        Poisoned(
            ids.item_id(item),
            ids.user_id(user),
            liked,
            (epoch, seq),
            reason,
            at=at_us / 1e6,
        )
        for item, user, liked, epoch, seq, reason, at_us in connection.execute(query)
    ]
