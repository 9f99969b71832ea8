"""How far a transaction's edits of like rows move the counts of their items.

An edit moves a count by its difference, unless the count equals the rows after the edit, as in an
import of items with their counts. Added rows never leave a count below its rows.

On PostgreSQL, items are locked only here, so that an open batch stops no flush. A concurrent commit
can then distort the difference that was seen around a statement. It changes the count too, as a
trigger does. Such a count keeps its *surplus* instead, which is the part that has no rows.

Above READ COMMITTED, and on the other databases, items are locked before the edit. PostgreSQL would
refuse to lock an item that a flush has changed since the snapshot. MySQL's foreign keys take shared
locks, so two transactions that locked an item only at the commit would wait for each other.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import sqlalchemy as sa

from fencepost._core.iterables import grouped
from fencepost._core.surplus import SurplusRule
from fencepost.likes.sql.checks.audit import as_counts, counts_of_rows
from fencepost.likes.sql.mapping.counts import Counts, Numbers
from fencepost.likes.sql.mapping.ids import longest_list, rows_in
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.reading.kinds import likes_by_kind
from fencepost.likes.store import Id
from fencepost.sql.dialects import is_mysql


@dataclass
class Moves:
    """The effect on the counts of one statement, or the sum for a transaction's statements.

    Attributes:
        added: The new likes that the counts must include.
        removed: The former likes that the counts must no longer include.
        before: The counts of the locked or read items, at their first read.
        surplus: For the items that were read without a lock, the part of each count without rows.
        counted: The items whose counts the application has written. None stands for any.
        unsure: The items whose first read came after a write of unknown counts.
        raced: The unlocked items whose counts have changed while a statement ran.
        inexact: The unlocked items, unless the database's row count confirms their likes.
        edited: The items whose like rows were changed directly, and not through a deletion.
        replaced: The items whose rows were deleted, even if a later statement inserts them again.
    """

    added: list[Any] = field(default_factory=list)
    removed: list[Any] = field(default_factory=list)
    before: dict[Id, Any] = field(default_factory=dict)
    surplus: dict[Id, list[int]] = field(default_factory=dict)
    counted: set[Any] = field(default_factory=set)
    unsure: set[Id] = field(default_factory=set)
    raced: set[Id] = field(default_factory=set)
    inexact: set[Id] = field(default_factory=set)
    edited: set[Id] = field(default_factory=set)
    replaced: set[Id] = field(default_factory=set)

    def include(self, later: Moves) -> None:
        """Add the effect of the next statement."""
        self.counted |= later.counted
        new = later.before.keys() - self.before.keys()
        if None in self.counted:
            self.unsure |= new
        self.before |= {item: later.before[item] for item in new}
        self.surplus |= later.surplus
        self.raced |= later.raced
        self.inexact |= later.inexact
        self.edited |= later.edited
        self.replaced |= later.replaced
        self.added += later.added
        self.removed += later.removed

    def apply(self, connection: sa.Connection, tables: LikeTables, *, is_final: bool) -> Numbers:
        """Lock the items in sorted order and move their counts. Return how far each has moved."""
        if (counts := tables.counts) is None:
            return {}
        deltas = tables.deltas(self.added, self.removed)
        grown = {like[0] for like in self.added}
        now = counts.read(connection, ((deltas.keys() | self.raced) - self.counted) | grown)
        nothing = [0] * len(counts.columns)
        moved = counts.moved(now, {item: deltas.get(item, nothing) for item in now})
        compared = now.keys() & (self.edited | self.raced | self.unsure | self.surplus.keys())
        rows = {item: differences(moved[item], self.surplus[item]) for item in self._settled(now)}
        rows |= counts_of_rows(connection, tables, [*compared - rows.keys()])
        steps = {}
        for item, stored in now.items():
            numbers = [n or 0 for n in stored]
            wanted = self._moved(item, numbers, moved[item], rows.get(item), is_final)
            steps[item] = differences(wanted, numbers)
        after = dict(counts.moved(now, steps))  # No count falls below zero.
        rule = SurplusRule([0]) if tables.totals is None else tables.totals.surplus_rule

        def corrected(found: Numbers) -> dict[Id, Sequence[int]]:
            right: dict[Id, Sequence[int]] = {}
            for item in found.keys() & self.edited:
                if _has_count(counts) and not any(differences(now[item], found[item])):
                    right[item] = found[item]
                elif item in grown:
                    right[item] = _sums(found[item], rule.of(differences(after[item], found[item])))
            return {item: row for item, row in right.items() if row != after[item]}

        changes = corrected(rows)
        if changes and is_mysql(connection.dialect):  # Only a locking read sees the latest rows.
            changes = corrected(counts_of_rows(connection, tables, [*changes], lock=True))
        moves = {item: differences(row, now[item]) for item, row in (after | changes).items()}
        counts.add(connection, moves)
        return moves

    def _settled(self, now: Numbers) -> list[Id]:
        """Return the items whose rows follow from their surplus, and so need no second count."""
        doubtful = self.raced | self.inexact | self.unsure | self.replaced
        return [
            item
            for item in (now.keys() & self.surplus.keys()) - doubtful
            if now[item] == self.before[item] and min(self.surplus[item]) >= 0
        ]

    def _moved(
        self, item: Id, now: list[int], moved: Sequence[int], rows: Any, is_final: bool
    ) -> Sequence[int]:
        """Return an item's counts with the difference, unless other code has applied that."""
        if item in self.counted or item in self.replaced:
            return now
        if item in self.unsure:  # Only the rows can show that a count still lacks the likes.
            return moved if moved == rows else now
        if item not in self.surplus:  # It was locked, so a trigger or SQL text has changed it.
            before = self.before.get(item)
            is_written = is_final and before is not None and any(differences(now, before))
            return now if is_written else moved
        kept = _sums(rows, self.surplus[item])
        if now == kept or (None in self.counted and moved != kept):
            return now
        return kept if item in self.raced else moved


def read_surplus(
    connection: sa.Connection, tables: LikeTables, counts: Counts, items: Iterable[Id]
) -> tuple[dict[Id, Any], dict[Id, list[int]]]:
    """Return the counts of items and their surplus on PostgreSQL. One statement sees both at once."""
    likes = likes_by_kind(tables).where(tables.of_item).correlate(tables.items).lateral()
    columns = [tables.items.c[column.key] for column in counts.columns]
    query = sa.select(tables.item, *columns, *[*likes.c][1:]).outerjoin(likes, sa.true())
    rows = rows_in(connection, query, tables.item, [*items], size=longest_list(connection))
    stored = {item: values[: len(columns)] for item, *values in rows}
    found = grouped((item, values[len(columns) :]) for item, *values in rows if values[-1])
    of_rows = {item: as_counts(tables, found.get(item, ())) for item in stored}
    return stored, {item: differences(stored[item], of_rows[item]) for item in stored}


def differences(new: Iterable[int | None], old: Iterable[int | None]) -> list[int]:
    """Return how far each count of an item has moved."""
    return [(after or 0) - (before or 0) for after, before in zip(new, old, strict=True)]


def _sums(numbers: Iterable[int], others: Iterable[int]) -> list[int]:
    return [first + second for first, second in zip(numbers, others, strict=True)]


def _has_count(counts: Counts) -> bool:
    """Return whether a column is not a score, which can equal its rows by chance."""
    return any(column.key != counts.score for column in counts.columns)
