"""The transactions that audit, repair and delete items."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sqlalchemy import Connection, delete, null, select

from fencepost._core.iterables import grouped
from fencepost.journal.protocol import ShardId
from fencepost.likes.pending import KindsBy, Tally, kinds_in
from fencepost.likes.sql.epochs import scope_of
from fencepost.likes.sql.kinds.column import KindColumn
from fencepost.likes.sql.kinds.reads import count_kinds
from fencepost.likes.sql.lookup import equals, rows_in
from fencepost.likes.sql.reads import Reads
from fencepost.likes.sql.rows import call_hook
from fencepost.likes.sql.tables import LikeTables
from fencepost.likes.store import Id, Inspected
from fencepost.sql import fence as fencing
from fencepost.sql.user_code import allowance


class Maintenance:
    """Implements ``inspect_many`` and ``remove_item`` of a like store on a plain connection."""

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
        tables = self._tables
        scope = scope_of(shard)
        if fence is not None and (refused := fencing.advance(connection, scope, epoch, fence)):
            return [Inspected(refused)] * len(users)
        stored = null() if tables.count is None else tables.count_or_zero
        locked = select(tables.item, stored).order_by(tables.item).with_for_update()
        counts = dict(rows_in(connection, locked, tables.item, sorted(users)))
        if tables.kinds is not None:
            found = self._inspect_kinds(
                connection, tables.kinds, scope, {item: users[item] for item in counts}, repair
            )
            return [found.get(item, Inspected()) for item in users]
        row_counts = count_rows(connection, tables, [*counts])
        if tables.count is None:
            counts = row_counts
        liked = self._reads.find_likes(
            connection, [(item, user) for item in counts for user in users[item]]
        )
        committed = self._reads.committed_versions(connection, scope, counts)
        results = {
            item: Inspected(
                count=count,
                rows=row_counts[item],
                liked=tuple(user for user in users[item] if (item, user) in liked),
                version=committed.get(item, (0, 0)),
            )
            for item, count in counts.items()
        }
        corrections = {
            item: [result.rows] for item, result in results.items() if result.rows != result.count
        }
        if repair and corrections and tables.counts is not None:
            tables.counts.correct(connection, corrections)
        return [results.get(item, Inspected()) for item in users]

    def _inspect_kinds(
        self,
        connection: Connection,
        kinds: KindColumn,
        scope: str,
        users: Mapping[Id, Sequence[Id]],
        repair: bool,
    ) -> dict[Id, Inspected]:
        """Read locked items of a store with kinds."""
        tables = self._tables
        tallies = count_kinds(connection, tables, kinds, [*users])
        wrong = wrong_columns(connection, tables, tallies)
        if repair and wrong and tables.counts and tables.totals:
            tables.counts.correct(
                connection, {item: tables.totals.of(tallies[item].kinds) for item in wrong}
            )
        states = self._reads.states(
            connection, [(item, user) for item in users for user in users[item]]
        )
        of_item = grouped((item, (user, kinds_in(state))) for (item, user), state in states.items())
        committed = self._reads.committed_versions(connection, scope, users)
        return {
            item: Inspected(
                count=tally,
                rows=tally,
                liked=KindsBy(of_item.get(item, ())),
                version=committed.get(item, (0, 0)),
                wrong_columns=tuple(wrong.get(item, ())),
            )
            for item, tally in tallies.items()
        }

    def remove_item(self, connection: Connection, item: Id) -> int:
        tables = self._tables
        this_item = equals(connection, tables.item, item)
        # Lock the item before its likes, as a flush does, so that the two cannot deadlock.
        connection.execute(select(tables.item).where(this_item).with_for_update()).all()
        of_item = equals(connection, tables.like_item, item)
        likes = select(*tables.identity[1:]).where(of_item, tables.is_like).with_for_update()
        rows = connection.execute(likes) if tables.on_flush else ()
        removed = {(item, *row) for row in rows if row[0] is not None}
        deleted = connection.execute(delete(tables.likes).where(of_item, tables.is_like)).rowcount
        # Its other rows, such as downvotes, cannot outlive it.
        if (tables.where or tables.kinds) and tables.like_item.foreign_keys:
            connection.execute(delete(tables.likes).where(of_item))
        with allowance.application_code(connection):
            call_hook(connection, tables, [], sorted(removed, key=lambda like: like[:2]))
        connection.execute(delete(tables.items).where(this_item))
        return deleted


def wrong_columns(
    connection: Connection, tables: LikeTables, tallies: Mapping[Id, Tally]
) -> dict[Id, list[tuple[str, int, int]]]:
    """Return ``Inspected.wrong_columns`` for each item that has any."""
    totals = tables.totals
    if totals is None or not totals.columns:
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
