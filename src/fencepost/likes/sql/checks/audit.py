"""The transactions that audit and repair items."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from sqlalchemy import Connection, null, select

from fencepost._core.iterables import grouped
from fencepost.journal.protocol import ShardId
from fencepost.likes.pending import KindsBy, State, Tally, by_kind, kinds_in
from fencepost.likes.sql.mapping.lookup import rows_in
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.reading.kinds import count_kinds
from fencepost.likes.sql.reading.reads import Reads
from fencepost.likes.sql.schema.epochs import scope_of
from fencepost.likes.store import Id, Inspected
from fencepost.sql import fence as fencing


class Auditor:
    """Implements ``inspect_many`` of a like store on a plain connection."""

    def __init__(self, tables: LikeTables, reads: Reads) -> None:
        self._tables = tables
        self._reads = reads

    def inspect_many(
        self,
        connection: Connection,
        shard: ShardId,
        epoch: int,
        fence: int | None,
        users: Mapping[Id, Sequence[Id]],
        repair: bool,
    ) -> list[Inspected]:
        scope = scope_of(shard)
        if fence is not None and (refused := fencing.advance(connection, scope, epoch, fence)):
            return [Inspected(refused)] * len(users)
        counted = self._count(connection, self._lock(connection, users))
        if repair:
            self._repair(connection, counted)
        pairs = [(item, user) for item in counted for user in users[item]]
        states = self._reads.states(connection, pairs)
        versions = self._reads.committed_versions(connection, scope, counted)
        found = {
            item: replace(
                counts,
                liked=self._having_rows(item, users[item], states),
                version=versions.get(item, (0, 0)),
            )
            for item, counts in counted.items()
        }
        return [found.get(item, Inspected()) for item in users]

    def _lock(self, connection: Connection, items: Iterable[Id]) -> dict[Id, int | None]:
        """Lock the items that exist, and return the count column that reads use, if there is one."""
        tables = self._tables
        stored = null() if tables.count is None else tables.count_or_zero
        query = select(tables.item, stored).order_by(tables.item).with_for_update()
        return dict(rows_in(connection, query, tables.item, sorted(items)))

    def _count(
        self, connection: Connection, stored: Mapping[Id, int | None]
    ) -> dict[Id, Inspected]:
        """Count the rows of each item, and compare them with its columns.

        With ``keep_totals``, the totals take the place of the rows, so no column ever differs.
        """
        tables = self._tables
        rows: Mapping[Id, int]
        wrong = {}
        if tables.kinds is not None:
            rows = count_kinds(connection, tables, tables.kinds, [*stored])
            wrong = wrong_columns(connection, tables, rows)
        elif tables.keep_totals:
            rows = {item: count or 0 for item, count in stored.items()}
        else:
            rows = count_rows(connection, tables, [*stored])
        return {
            item: Inspected(
                count=rows[item] if count is None else count,
                rows=rows[item],
                wrong_columns=tuple(wrong.get(item, ())),
            )
            for item, count in stored.items()
        }

    def _repair(self, connection: Connection, counted: Mapping[Id, Inspected]) -> None:
        """Set the columns that differ from the rows."""
        totals = self._tables.totals
        corrections = {
            item: [found.rows] if totals is None else totals.of(by_kind(found.rows))
            for item, found in counted.items()
            if found.count != found.rows or found.wrong_columns
        }
        if corrections and self._tables.counts is not None:
            self._tables.counts.correct(connection, corrections)

    def _having_rows(
        self, item: Id, users: Sequence[Id], states: Mapping[tuple[Id, Id], State]
    ) -> Collection[Id]:
        """Return ``Inspected.liked``."""
        found = tuple(user for user in users if (item, user) in states)
        if self._tables.kinds is None:
            return found
        return KindsBy({user: kinds_in(states[item, user]) for user in found})


def wrong_columns(
    connection: Connection, tables: LikeTables, tallies: Mapping[Id, Tally]
) -> dict[Id, list[tuple[str, int, int]]]:
    """Return ``Inspected.wrong_columns`` for each item that has any."""
    totals = tables.totals
    if totals is None or not totals.columns or tables.keep_totals:
        return {}
    rows = rows_in(connection, select(tables.item, *totals.columns), tables.item, [*tallies])
    return grouped(
        (item, (column.name, right, stored or 0))
        for item, *values in rows
        for column, right, stored in zip(
            totals.columns, totals.of(tallies[item].kinds), values, strict=True
        )
        if right != (stored or 0)
    )


def count_rows(connection: Connection, tables: LikeTables, items: Sequence[Id]) -> dict[Id, int]:
    """Return the number of likes that each item has in the like table."""
    query = select(tables.like_item, tables.number_of_likes).where(tables.is_like)
    rows = rows_in(connection, query.group_by(tables.like_item), tables.like_item, items)
    totals = {str(item): total for item, total in rows}
    return {item: totals.get(str(item), 0) for item in items}
