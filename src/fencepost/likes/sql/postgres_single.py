"""Flush a batch to PostgreSQL in one statement and one round trip, including the commit.

The multi-statement flush is safe because it reads like rows after locking the fence and the items.
A single statement reads one snapshot, taken when it starts. If it had to wait for a lock, that
snapshot is stale. The statement detects this: the fence that it updates and each item row that it
locks must be the version in its snapshot. Otherwise it changes nothing except possibly the fence,
which is harmless, and the caller falls back to the multi-statement flush.

The statement is resent if its connection breaks. That is safe because it sets absolute states, and
the fence and item versions turn a repeat into a no-op.
"""

from __future__ import annotations

import datetime
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    Connection,
    Text,
    and_,
    bindparam,
    column,
    exists,
    func,
    or_,
    select,
    true,
    update,
)
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.sql.expression import ColumnClause
from sqlalchemy.types import TypeEngine

from fencepost.likes.sql.ids import array_element_type
from fencepost.likes.sql.postgres import Precompiled, array, array_literal, write_ctes
from fencepost.likes.sql.schema import versions
from fencepost.likes.store import Committed, ItemBatch
from fencepost.sql.dialects import wait_timeout
from fencepost.sql.fence import fences


@dataclass(frozen=True, slots=True)
class Claim:
    """The shard scope, epoch and fencing token under which a batch was claimed."""

    scope: str
    epoch: int
    fence: int


class SingleStatementFlush:
    """The flush statement of one store. The arguments are the columns that ``SqlLikes`` takes."""

    def __init__(
        self,
        item: Column[Any],
        count: Column[Any],
        like_item: Column[Any],
        like_user: Column[Any],
        liked_at: Column[Any] | None,
    ) -> None:
        self._has_timestamp = liked_at is not None
        items = item.table
        before, seen = fences.alias("before"), items.alias("seen")

        snapshot_fence = select(before.c.fence).where(before.c.scope == bindparam("of_scope"))
        held = (
            update(fences)
            .where(
                fences.c.scope == bindparam("of_scope"),
                fences.c.epoch == bindparam("of_epoch"),
                fences.c.fence <= bindparam("of_fence"),
                fences.c.fence == snapshot_fence.scalar_subquery(),  # unchanged since the snapshot
                wait_timeout().is_not(None),  # set before the first row is locked
            )
            .values(fence=bindparam("of_fence"))
            .returning(fences.c.scope)
            .cte("held")
        )
        requested = _unnested(
            "requested",
            {
                "id": array_element_type(item),
                "key": Text(),
                "epoch": BigInteger(),
                "seq": BigInteger(),
            },
        )
        version = and_(
            versions.c.scope == bindparam("of_scope"), versions.c.item == requested.c.key
        )
        # The join makes the statement lock the fence before the items, like every other flush.
        joined = (
            held.join(requested, true())
            .join(items, item == requested.c.id)
            .join(seen, seen.c[item.key] == requested.c.id)
            .outerjoin(versions, version)
        )
        locked = (
            select(
                item.label("id"),
                requested.c.key,
                requested.c.epoch,
                requested.c.seq,
                func.coalesce(versions.c.epoch, 0).label("past_epoch"),
                func.coalesce(versions.c.seq, 0).label("past_seq"),
                (_written_by(items) == _written_by(seen)).label("same"),
            )
            .select_from(joined)
            .order_by(item)
            .with_for_update(of=items, key_share=True)
            .cte("locked")
        )
        snapshot_is_current = ~exists(select(locked.c.id).where(~locked.c.same))

        types: dict[str, TypeEngine[Any]] = {
            "item": array_element_type(item),
            "member": array_element_type(like_user),
            "liked": Boolean(),
            "epoch": BigInteger(),
            "seq": BigInteger(),
        }
        if liked_at is not None:
            types["at"] = liked_at.type
        given = _unnested("given", types)
        changes = (
            select(*given.c)
            .select_from(given.join(locked, locked.c.id == given.c.item))
            .where(snapshot_is_current, _newer(given.c, locked.c))
            .cte("want")
        )
        changed_rows, update_counts = write_ctes(
            changes, item, count, like_item, like_user, liked_at
        )
        newest = select(bindparam("of_scope", type_=Text()), *(locked.c[n] for n in _VERSION))
        new = insert(versions).from_select(
            ["scope", "item", "epoch", "seq"],
            newest.where(snapshot_is_current, locked.c.epoch > 0, _newer(locked.c, locked.c)),
        )
        upsert_versions = (
            new.on_conflict_do_update(
                index_elements=["scope", "item"],
                set_={"epoch": new.excluded.epoch, "seq": new.excluded.seq},
            )
            .returning(versions.c.item)
            .cte("remembered")
        )
        statement = select(
            select(func.count()).select_from(held).scalar_subquery(),
            select(snapshot_is_current).scalar_subquery(),
            select(func.array_agg(locked.c.key)).scalar_subquery(),
            select(func.count()).select_from(changed_rows).scalar_subquery(),
            select(func.count()).select_from(changes).scalar_subquery(),
        ).add_cte(update_counts, upsert_versions)
        self._statement = Precompiled(statement)

    def commit(
        self,
        connection: Connection,
        claim: Claim,
        batches: Sequence[ItemBatch],
        keys: Sequence[str],
        times: Mapping[tuple[int, int], datetime.datetime],
    ) -> Committed | None:
        """Commit a batch, or return None if the caller must use the multi-statement flush.

        Args:
            connection: A connection in autocommit mode.
            claim: The batch's epoch and fencing token.
            batches: One batch per item, sorted by item.
            keys: The key of each item.
            times: The timestamp of each change, by version.
        """
        newest = [
            max((change.version for change in batch.changes), default=(0, 0))
            if batch.whole
            else (0, 0)
            for batch in batches
        ]
        rows = [change for batch in batches for change in batch.changes]
        members, liked, given_versions = zip(*rows, strict=True) if rows else ((), (), ())
        parameters: dict[str, Any] = {
            "of_scope": claim.scope,
            "of_epoch": claim.epoch,
            "of_fence": claim.fence,
            "requested_id": array_literal([batch.item for batch in batches]),
            "requested_key": array_literal(keys),
            "requested_epoch": array_literal([epoch for epoch, _ in newest]),
            "requested_seq": array_literal([seq for _, seq in newest]),
            "given_item": array_literal([batch.item for batch in batches for _ in batch.changes]),
            "given_member": array_literal(members),
            "given_liked": array_literal([*map(int, liked)]),
            "given_epoch": array_literal([epoch for epoch, _ in given_versions]),
            "given_seq": array_literal([seq for _, seq in given_versions]),
        }
        if self._has_timestamp:
            moments = map(times.__getitem__, given_versions)
            parameters["given_at"] = array_literal([*map(str, moments)])
        held, snapshot_is_current, found, changed, applied = self._statement.one(
            connection, parameters
        )
        if not held or not snapshot_is_current:
            return None
        existing: set[str] = set(found or ())  # Compare keys: drivers differ in their UUID types.
        items = list(zip(keys, batches, strict=True))
        orphans = tuple(batch.item for key, batch in items if key not in existing)
        submitted = sum(len(batch.changes) for key, batch in items if key in existing)
        return Committed("", changed, submitted - applied, orphans)


_VERSION = ("key", "epoch", "seq")


def _unnested(name: str, types: Mapping[str, TypeEngine[Any]]) -> Any:
    """Return a table whose columns are the array parameters ``<name>_<column>``."""
    return (
        func.unnest(*(array(f"{name}_{part}", type_) for part, type_ in types.items()))
        .table_valued(*(column(part, type_) for part, type_ in types.items()))
        .render_derived(name=name)
    )


def _written_by(table: Any) -> ColumnClause[Any]:
    """Return the system column that identifies the transaction which wrote a row version."""
    return ColumnClause("xmin", _selectable=table)


def _newer(change: Any, past: Any) -> Any:
    """Return the condition that a change is newer than the item's committed version."""
    return or_(
        change.epoch > past.past_epoch,
        and_(change.epoch == past.past_epoch, change.seq > past.past_seq),
    )
