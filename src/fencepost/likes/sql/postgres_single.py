"""Flush a batch to PostgreSQL in one statement and one round trip, including the commit.

The multi-statement flush is safe because it reads like rows after locking the fence and the items.
A single statement reads one snapshot, taken when it starts. If it had to wait for a lock, that
snapshot is stale. The statement detects this: the fence that it updates and each item row that it
locks must be the version in its snapshot. Otherwise it changes nothing except possibly the fence,
which is harmless, and the caller falls back to the multi-statement flush. It also falls back if
row-level security may have hidden a row, and it fails if a write was silently skipped.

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
    Integer,
    Text,
    and_,
    bindparam,
    case,
    cast,
    delete,
    exists,
    func,
    or_,
    select,
    true,
    tuple_,
    update,
)
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.sql.expression import ColumnClause
from sqlalchemy.types import TypeEngine

from fencepost.likes.sql.counts import Counts
from fencepost.likes.sql.effects import NO_EFFECT, qualified_name
from fencepost.likes.sql.ids import array_element_type
from fencepost.likes.sql.postgres import Precompiled, array_literal, unnested, write_ctes
from fencepost.likes.sql.schema import poisoned, versions
from fencepost.likes.sql.tables import LikeTables
from fencepost.likes.store import Committed, Ids, ItemBatch
from fencepost.sql.dialects import wait_timeout
from fencepost.sql.fence import fences


@dataclass(frozen=True, slots=True)
class Claim:
    """The shard scope, epoch and fencing token under which a batch was claimed."""

    scope: str
    epoch: int
    fence: int

    @property
    def journal(self) -> str:
        """The scope of the whole like cache, under which its dead letters are stored."""
        return self.scope.rpartition(":")[0]


class SingleStatementFlush:
    """The flush statement of one store, whose tables ``PostgresWriter`` could write."""

    def __init__(self, tables: LikeTables, counts: Counts) -> None:
        item, like_item, like_user = counts.item, tables.like_item, tables.like_user
        liked_at = tables.liked_at
        self._has_timestamp = liked_at is not None
        items = item.table
        self._tables = {"items_table": items, "likes_table": like_item.table}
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
        requested = unnested(
            "requested",
            {
                "id": array_element_type(item),
                "key": Text(),
                "epoch": BigInteger(),
                "seq": BigInteger(),
            },
            one_plan=False,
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
        all_found = _count(locked) == bindparam("item_count", type_=Integer())
        snapshot_is_current = and_(
            ~exists(select(locked.c.id).where(~locked.c.same)),
            or_(all_found, ~_may_hide_rows("items_table")),
            or_(bindparam("only_likes", type_=Boolean()), ~_may_hide_rows("likes_table")),
        )

        types: dict[str, TypeEngine[Any]] = {
            "item": array_element_type(item),
            "member": array_element_type(like_user),
            "member_key": Text(),
            "liked": Boolean(),
            "epoch": BigInteger(),
            "seq": BigInteger(),
        }
        if liked_at is not None:
            types["at"] = liked_at.type
        given = unnested("given", types, one_plan=False)
        changes = (
            select(*given.c, locked.c.key)
            .select_from(given.join(locked, locked.c.id == given.c.item))
            .where(snapshot_is_current, _newer(given.c, locked.c))
            .cte("want")
        )
        changed_rows, counts_updated = write_ctes(changes, tables, counts)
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
            _count(held),
            select(snapshot_is_current).scalar_subquery(),
            select(func.array_agg(locked.c.key)).scalar_subquery(),
            _count(changed_rows),
            _count(changes),
            _require(
                and_(counts_updated, _all_written(changes, changed_rows, like_item, like_user))
            ),
        ).add_cte(upsert_versions, _supersede_dead_letters(changes))
        self._statement = Precompiled(statement)

    def commit(
        self,
        connection: Connection,
        claim: Claim,
        batches: Sequence[ItemBatch],
        ids: Ids,
        times: Mapping[tuple[int, int], datetime.datetime],
    ) -> Committed | None:
        """Commit a batch, or return None if the caller must use the multi-statement flush.

        Args:
            connection: A connection in autocommit mode.
            claim: The batch's epoch and fencing token.
            batches: One batch per item, sorted by item.
            ids: Converts ids to keys.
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
        keys = [ids.item_key(batch.item) for batch in batches]
        parameters: dict[str, Any] = {
            **{name: qualified_name(connection, table) for name, table in self._tables.items()},
            "item_count": len(batches),
            "only_likes": all(liked),
            "of_journal": claim.journal,
            "of_scope": claim.scope,
            "of_epoch": claim.epoch,
            "of_fence": claim.fence,
            "requested_id": array_literal([batch.item for batch in batches]),
            "requested_key": array_literal(keys),
            "requested_epoch": array_literal([epoch for epoch, _ in newest]),
            "requested_seq": array_literal([seq for _, seq in newest]),
            "given_item": array_literal([batch.item for batch in batches for _ in batch.changes]),
            "given_member": array_literal(members),
            "given_member_key": array_literal([*map(ids.user_key, members)]),
            "given_liked": array_literal([*map(int, liked)]),
            "given_epoch": array_literal([epoch for epoch, _ in given_versions]),
            "given_seq": array_literal([seq for _, seq in given_versions]),
        }
        if self._has_timestamp:
            moments = map(times.__getitem__, given_versions)
            parameters["given_at"] = array_literal([*map(str, moments)])
        held, snapshot_is_current, found, changed, applied, _ = self._statement.one(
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


def _count(rows: Any) -> Any:
    return select(func.count()).select_from(rows).scalar_subquery()


def _may_hide_rows(parameter: str) -> Any:
    name = cast(bindparam(parameter, type_=Text()), Text())
    return func.row_security_active(name, type_=Boolean())


def _all_written(
    changes: Any, changed_rows: Any, like_item: Column[Any], like_user: Column[Any]
) -> Any:
    """Return the condition that every change which differs from the snapshot has written a row."""
    # A count is looked up in the index per change. EXISTS could be planned as a scan of the table.
    rows = select(func.count()).where(like_item == changes.c.item, like_user == changes.c.member)
    has_row = rows.correlate(changes).scalar_subquery() > 0
    needed = select(func.count()).select_from(changes).where(changes.c.liked != has_row)
    written = _count(changed_rows)
    return case((written == _count(changes), true()), else_=written >= needed.scalar_subquery())


def _require(condition: Any) -> Any:
    """Return an expression that fails the statement unless ``condition`` holds. SQL has no RAISE."""
    return cast(case((condition, "0"), else_=NO_EFFECT), Integer())


def _supersede_dead_letters(changes: Any) -> Any:
    """Build the CTE that deletes the dead letters which the changes make obsolete."""
    letters = poisoned.c
    obsolete = delete(poisoned).where(
        letters.scope == bindparam("of_journal"),
        letters.item == changes.c.key,
        letters.member == changes.c.member_key,
        tuple_(letters.epoch, letters.seq) <= tuple_(changes.c.epoch, changes.c.seq),
    )
    return obsolete.returning(letters.item).cte("superseded")


def _written_by(table: Any) -> ColumnClause[Any]:
    """Return the system column that identifies the transaction which wrote a row version."""
    return ColumnClause("xmin", _selectable=table)


def _newer(change: Any, past: Any) -> Any:
    """Return the condition that a change is newer than the item's committed version."""
    return or_(
        change.epoch > past.past_epoch,
        and_(change.epoch == past.past_epoch, change.seq > past.past_seq),
    )
