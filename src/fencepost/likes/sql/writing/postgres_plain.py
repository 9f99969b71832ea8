"""Saves a batch to a plain like table on PostgreSQL in one statement.

Counts change by the rows that the statement itself inserted and deleted (RETURNING). A concurrent
writer outside fencepost therefore cannot make a delta wrong.
"""

from __future__ import annotations

import datetime
from collections.abc import Mapping, Sequence
from typing import Any

from sqlalchemy import (
    CTE,
    Boolean,
    Connection,
    delete,
    func,
    literal,
    select,
    union_all,
    update,
)
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.types import TypeEngine

from fencepost.likes.sql.batches.postgres import (
    array_literal,
    unnested,
    upsert_versions,
    version_arrays,
)
from fencepost.likes.sql.mapping.counts import Counts, floored_sum
from fencepost.likes.sql.mapping.effects import NoEffect
from fencepost.likes.sql.mapping.ids import array_element_type
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.schema import versions
from fencepost.likes.store import Change, Id


class PostgresWriter:
    """Writes a batch in one statement, if the table holds only likes and is unique on the pair."""

    def __init__(self, tables: LikeTables, counts: Counts) -> None:
        self._has_timestamp = tables.liked_at is not None
        types: dict[str, TypeEngine[Any]] = {
            "item": array_element_type(tables.item),
            "member": array_element_type(tables.like_user),
            "liked": Boolean(),
        }
        if tables.liked_at is not None:
            types["at"] = tables.liked_at.type
        changes = select(unnested("given", types, one_plan=False)).cte("want")
        changed_rows, counts_updated = _write_ctes(changes, tables, counts)
        counted = select(func.count()).select_from(changed_rows).scalar_subquery()
        self._statement = select(counted, counts_updated)
        self._items = tables.items
        remembered = upsert_versions().returning(versions.c.item).cte("remembered")
        self._with_versions = self._statement.add_cte(remembered)

    def apply(
        self,
        connection: Connection,
        fresh: Mapping[Id, Sequence[Change]],
        times: Mapping[tuple[int, int], datetime.datetime],
        new_versions: Sequence[Mapping[str, Any]] = (),
    ) -> int:
        """Write likes, counts and versions. Return the number of like rows changed.

        Args:
            connection: A connection whose transaction has locked the items.
            fresh: The changes of each item.
            times: The timestamp of each change, by version.
            new_versions: Rows for the version table.
        """
        rows = [(item, change) for item, changes in fresh.items() for change in changes]
        parameters = {
            "given_item": array_literal([item for item, _ in rows]),
            "given_member": array_literal([change.user for _, change in rows]),
            "given_liked": array_literal([int(change.liked) for _, change in rows]),
        }
        if self._has_timestamp:
            moments = (times[change.version] for _, change in rows)
            parameters["given_at"] = array_literal([*map(str, moments)])
        statement = self._statement
        if new_versions:
            statement = self._with_versions
            parameters |= version_arrays(new_versions)
        changed, counts_updated = connection.execute(statement, parameters).one()
        if not counts_updated:
            raise NoEffect(self._items)
        return int(changed)


def _write_ctes(changes: CTE, tables: LikeTables, counts: Counts) -> tuple[Any, Any]:
    """Build the common table expressions that write a batch.

    ``changes`` has the columns ``item``, ``member``, ``liked`` and, with ``liked_at``, ``at``.

    Returns:
        A subquery with one row per like inserted or deleted, and an expression that updates the
        counts. The expression is false if a count was skipped.
    """
    item, count = counts.item, counts.count
    likes, like_item, like_user = tables.likes, tables.like_item, tables.like_user
    values = [changes.c[name] for name in ("item", "member", "at")[: len(tables.written)]]
    added = (
        insert(likes)
        .from_select(
            tables.written,
            select(*values).where(changes.c.liked).order_by(changes.c.item, changes.c.member),
        )
        .on_conflict_do_nothing(index_elements=[like_item, like_user])
        .returning(like_item.label("item"))
        .cte("added")
    )
    removed = (
        delete(likes)
        .where(like_item == changes.c.item, like_user == changes.c.member, ~changes.c.liked)
        .returning(like_item.label("item"))
        .cte("removed")
    )
    changed_rows = union_all(
        select(added.c.item, literal(1).label("by")),
        select(removed.c.item, literal(-1).label("by")),
    ).subquery()
    delta = select(changed_rows.c.item, func.sum(changed_rows.c.by).label("by")).group_by(
        changed_rows.c.item
    )
    deltas = delta.cte("delta")
    update_counts = (
        update(item.table)
        .where(item == deltas.c.item, deltas.c.by != 0)
        .values({count: floored_sum(count, deltas.c.by)})
        .returning(item)
        .cte("moved")
    )
    needed = select(func.count()).where(deltas.c.by != 0).scalar_subquery()
    return changed_rows, select(func.count()).select_from(update_counts).scalar_subquery() >= needed
