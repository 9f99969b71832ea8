"""Applies changes to the like rows and counts of any table, and calls the application's hook.

The caller has locked the items. The writer reads and locks the existing rows, and writes only what
differs, so it knows exactly which likes have changed. If other code inserts a missing row first, the
insert here violates the unique key. The caller then repeats the batch, which reads again.
"""

import contextlib
import datetime
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from fencepost._core.iterables import grouped
from fencepost._core.sql_limits import Watched
from fencepost.errors import Refused
from fencepost.journal.policy import describe
from fencepost.likes import pending
from fencepost.likes.records import change_in
from fencepost.likes.sql.batches.postgres import array_literal, unnested
from fencepost.likes.sql.batches.sqlite import NotEncodable
from fencepost.likes.sql.mapping.counts import Numbers
from fencepost.likes.sql.mapping.ids import array_element_type, fits_array
from fencepost.likes.sql.mapping.kinds import KindColumn
from fencepost.likes.sql.mapping.tables import Keys, LikeTables
from fencepost.likes.sql.mapping.values import Pairs, PerLike, python_defaults
from fencepost.likes.sql.reading.reads import Reads
from fencepost.likes.sql.writing.observers import Observers
from fencepost.likes.store import Change, Id
from fencepost.sql import failures, idle
from fencepost.sql.user_code import conflicts

Changes = dict[Id, list[Change]]
Times = Mapping[tuple[int, int], datetime.datetime | int]
NewLike = tuple[Any, ...]
"""The values of ``LikeTables.identity``, and the time or None."""
BeforeDelete = Callable[[sa.Connection, list[Any]], None]
"""Receives the ``LikeTables.identity`` of the likes that are about to be deleted."""
ARRAYS_FROM = 32
"""The number of likes from which arrays save more time than the search for observers takes."""
AFTER_COMMIT: Final = "fencepost_after_commit"
"""The key in ``Connection.info`` of a list of callbacks, which a rolled-back step must not keep."""

Reaction = tuple[Id, Id, Any]
"""An item, a user and a kind."""


class HookFailed(Refused):
    """The ``on_flush`` hook or a function of ``values`` raised an error, so its changes were rolled back."""


class RowWriter:
    """The statements of one store. ``before_delete`` deletes the rows that refer to likes."""

    def __init__(
        self, tables: LikeTables, reads: Reads, before_delete: BeforeDelete | None
    ) -> None:
        self._tables, self._reads, self._before_delete = tables, reads, before_delete
        self._keys = [column.key for column in tables.written]
        # A reaction's row also needs its kind to match, which KindWriter adds.
        self._same_like = self._pair = sa.and_(
            tables.like_item == sa.bindparam("p_item"), tables.like_user == sa.bindparam("p_user")
        )
        ids = {tables.like_item, tables.like_user, *tables.likes.primary_key}
        self._kept = {column.key for column in ids.difference(tables.where, tables.identity[2:])}
        self._insert = sa.insert(tables.likes).values(_fixed(tables.values))
        marks = _fixed(tables.on_unlike)
        removal = (
            sa.update(tables.likes).values(marks) if tables.on_unlike else sa.delete(tables.likes)
        )
        self._removal = removal.where(tables.is_like)
        has_arrays = reads.postgres is not None and RowArrays.fit(tables)
        self._arrays = RowArrays(tables, self._removal, self._kept) if has_arrays else None
        self.observers = Observers(tables)

    def apply(
        self, connection: sa.Connection, fresh: Changes, times: Times, *, always_arrays: bool
    ) -> tuple[Pairs, bool]:
        """Return the pairs whose rows were right already, and whether the driver confirmed each write.

        ``always_arrays`` keeps a batch in one statement, even if the application can observe that.
        """
        tables = self._tables
        changes = {(item, change.user): change for item, batch in fresh.items() for change in batch}
        existing = self._reads.find_likes(connection, [*changes], lock=True)
        added = [pair for pair, change in changes.items() if change.liked and pair not in existing]
        removed = [
            pair for pair, change in changes.items() if not change.liked and pair in existing
        ]
        arrays = self._arrays
        if arrays and not (always_arrays or self._may_merge(connection, len(added) + len(removed))):
            arrays = None
        counts = self._counts_after(connection, added, removed)
        # Remove first, in case the collation treats an added id as equal.
        written = self._remove(connection, removed, arrays) if removed else 0
        new = [(*pair, times.get(changes[pair].version)) for pair in added]
        converted, new = self._convert(connection, new, arrays)
        written += converted + (self._add(connection, new, arrays) if new else 0)
        self._write_counts(connection, counts)
        call_hook(connection, tables, added, removed)
        unchanged = [pair for pair, change in changes.items() if change.liked == (pair in existing)]
        return unchanged, written == len(added) + len(removed)

    def trial_rows(
        self, connection: sa.Connection, item: Id, change: Change, times: Times
    ) -> list[dict[str, Any]]:
        """Return all values of the rows that a removal must not leave behind."""
        time = times.get(change.version)
        likes = [(*like, time) for like in self._removed_by(item, change)]
        return [row | _fixed(self._tables.values) for row in self._rows(connection, likes)]

    def _may_merge(self, connection: sa.Connection, size: int) -> bool:
        """Return whether one statement for a batch is faster on PostgreSQL, and has the same effect."""
        return size >= ARRAYS_FROM and not self.observers.exist(connection)

    def _removed_by(self, item: Id, change: Change) -> list[Any]:
        return [(item, change.user)]

    def _rows(self, connection: sa.Connection, likes: list[NewLike]) -> list[dict[str, Any]]:
        """Return the values of new likes that differ between rows."""
        values = self._tables.values
        rows = [dict(zip(self._keys, like, strict=False)) | _computed(values) for like in likes]
        for column, value in values.items():
            if isinstance(value, PerLike):
                with _application_code(connection, f"the value for {column.key}"):
                    results = value.compute(connection, [like[:2] for like in likes])
                for row, result in zip(rows, results, strict=True):
                    row[column.key] = result
        return rows

    def _remove(self, connection: sa.Connection, likes: list[Any], arrays: RowArrays | None) -> int:
        marks = self._tables.on_unlike
        if self._before_delete is not None and not marks:
            with conflicts.raising(connection):
                self._before_delete(connection, likes)
        if arrays is not None:
            return arrays.remove(connection, likes)
        if self._reads.sqlite is not None and not marks and self._tables.kinds is None:
            try:
                return self._reads.sqlite.delete(connection, likes)
            except NotEncodable:
                pass  # The plain SQL below takes any value.
        rows = [_parameters(like) | _computed(marks) for like in likes]
        return idle.execute_many(connection, self._removal.where(self._same_like), rows)

    def _convert(
        self, connection: sa.Connection, new: list[NewLike], arrays: RowArrays | None
    ) -> tuple[int, list[NewLike]]:
        """Turn the rows that hold the new likes' keys into likes. Return their number and the rest."""
        tables = self._tables
        if not tables.where or (conflict := tables.keys.read(connection).conflict) is None:
            return 0, new
        found = self._reads.find(connection, [like[:2] for like in new], conflict, lock=True)
        if not found:
            return 0, new
        converted = {like[:2]: like for like in new if like[:2] in found}
        if arrays is not None:
            written = arrays.convert(connection, [*converted.values()], conflict)
        else:
            written = self._update_each(connection, converted, sa.and_(self._pair, conflict))
        return written, [like for like in new if like[:2] not in found]

    def _update_each(
        self, connection: sa.Connection, likes: Mapping[Any, NewLike], match: sa.ColumnElement[bool]
    ) -> int:
        """Turn rows, which are given by their identity, into new likes."""
        statement = (
            sa.update(self._tables.likes)
            .where(match)
            .values(self._assigned(_fixed(self._tables.values)))
        )
        new_rows = self._rows(connection, [*likes.values()])
        rows = [
            _parameters(old) | self._assigned(row) for old, row in zip(likes, new_rows, strict=True)
        ]
        return idle.execute_many(connection, statement, rows)

    def _assigned(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the values of a new like that a converted row takes."""
        return {key: value for key, value in values.items() if key not in self._kept}

    def _add(self, connection: sa.Connection, new: list[NewLike], arrays: RowArrays | None) -> int:
        if arrays is not None:
            return arrays.insert(connection, new)
        if self._reads.sqlite is not None and not self._tables.has_python_defaults:
            try:
                return self._reads.sqlite.insert(connection, new)
            except NotEncodable:
                pass  # The plain SQL below takes any value.
        rows = self._rows(connection, new)
        if connection.dialect.driver == "psycopg" and self._may_merge(connection, len(rows)):
            # With RETURNING, SQLAlchemy puts many rows into each statement.
            return len(connection.execute(self._insert.returning(sa.true()), rows).all())
        return idle.execute_many(connection, self._insert, rows)

    def _counts_after(
        self, connection: sa.Connection, added: list[Any], removed: list[Any]
    ) -> Numbers:
        """Return the counts that change. This must precede the writes, which can fire triggers."""
        counts = self._tables.counts
        if counts is None or not (deltas := self._tables.deltas(added, removed)):
            return {}
        if batches := self._reads.sqlite or self._reads.postgres:
            try:
                return counts.moved(batches.read_counts(connection, counts, [*deltas]), deltas)
            except NotEncodable:
                pass  # The plain SQL below takes any value.
        return counts.moved(counts.read(connection, deltas), deltas)

    def _write_counts(self, connection: sa.Connection, numbers: Numbers) -> None:
        counts = self._tables.counts
        if counts is None or not numbers:
            return
        # One statement for all items cannot compute an on-update value for each.
        batches = self._reads.sqlite or self._reads.postgres
        if batches is not None and not counts.has_python_onupdate:
            try:
                batches.write_counts(connection, counts, numbers)
                return
            except NotEncodable:
                pass  # The plain SQL below takes any value.
        counts.write(connection, numbers)


def call_hook(
    connection: sa.Connection, tables: LikeTables, added: list[Any], removed: list[Any]
) -> None:
    """Call ``on_flush``, if there is one and a like has changed.

    Raises:
        HookFailed: The hook raised an error.
        DBAPIError: Its SQL met a lock, a deadlock or a lost connection, which is not its fault.
    """
    if tables.on_flush is None or not (added or removed):
        return
    with _application_code(connection, "on_flush"):
        tables.on_flush(connection, [*added], [*removed])


@contextlib.contextmanager
def _application_code(connection: sa.Connection, name: str) -> Iterator[None]:
    """Run the application's code in a flush, with the errors of ``call_hook``."""
    vars(connection).update(commit=_refuse_to_end, rollback=_refuse_to_end)
    try:
        with Watched(by_application=True), conflicts.raising(connection):
            yield
    except Exception as error:
        if not isinstance(error, DBAPIError):
            raise HookFailed(f"{name} raised {describe(error)}") from error
        if error.connection_invalidated or failures.is_lock_conflict(error):
            raise
        raise HookFailed(f"{name} failed: {failures.message(error)}") from error
    finally:
        del vars(connection)["commit"], vars(connection)["rollback"]


def _refuse_to_end() -> None:
    raise Refused("the hook must not end the transaction; the flush commits it")


def _parameters(identity: tuple[Any, ...]) -> dict[str, Any]:
    return dict(zip(("p_item", "p_user", "p_kind"), identity, strict=False))


def _fixed(values: Mapping[sa.Column[Any], Any]) -> dict[str, Any]:
    return {
        column.key: value
        for column, value in values.items()
        if not (callable(value) or isinstance(value, PerLike))
    }


def _computed(values: Mapping[sa.Column[Any], Any]) -> dict[str, Any]:
    return {column.key: value() for column, value in values.items() if callable(value)}


# -- PostgreSQL, which removes, converts and inserts a whole batch with one statement each


class RowArrays:
    """The three writes of one store. Each takes the values of ``LikeTables.written``.

    Args:
        tables: Tables that ``fit``.
        removal: The statement that removes all likes.
        kept: The keys of the columns that a conversion leaves unchanged.
    """

    def __init__(self, tables: LikeTables, removal: Any, kept: set[str]) -> None:
        kinds = tables.kinds
        types = [*map(array_element_type, (tables.item, tables.like_user))]
        if kinds is not None:
            is_boolean = kinds.stored_type is bool
            types.append(sa.Boolean() if is_boolean else array_element_type(kinds.column))
        if tables.clock is not None:
            types.append(tables.clock.array_type)
        given = unnested("given", {f"p_{n}": type_ for n, type_ in enumerate(types)})
        self._names = [f"given_{column.name}" for column in given.c]
        row = dict(zip(tables.written, given.c, strict=True))
        row |= {
            column: sa.type_coerce(value, column.type) for column, value in tables.values.items()
        }
        pair = [column == row[column] for column in (tables.like_item, tables.like_user)]
        self._has_kind = [] if kinds is None else [kinds.equals(row[kinds.column])]
        self._removal = removal.where(*pair, *self._has_kind)
        assigned = {column: value for column, value in row.items() if column.key not in kept}
        self._update = sa.update(tables.likes).where(*pair).values(assigned)
        self._conversion: Any = None
        self._insert = (
            sa.insert(tables.likes)
            .from_select([*row], sa.select(*row.values()))
            .execution_options(preserve_rowcount=True)
        )

    @staticmethod
    def fit(tables: LikeTables) -> bool:
        """Return whether rows can be written without Python code for each of them."""
        computed = [
            tables.has_python_defaults,
            tables.clock is not None and tables.clock.has_own_type,
            *map(callable, tables.on_unlike.values()),
            python_defaults(tables.likes, "onupdate"),
        ]
        return not any(computed) and all(map(fits_array, tables.identity))

    def remove(self, connection: sa.Connection, likes: Sequence[Any]) -> int:
        """Remove likes, and return the number of rows."""
        return self._run(connection, self._removal, likes)

    def convert(
        self,
        connection: sa.Connection,
        likes: Sequence[Any],
        blocks_any: sa.ColumnElement[bool],
        blocks_own: sa.ColumnElement[bool] | None = None,
    ) -> int:
        """Turn the rows that hold the likes' keys into those likes, and return their number.

        A row holds the key if it meets ``blocks_any``, or has the like's kind and meets ``blocks_own``.
        """
        if self._conversion is None:
            if blocks_own is not None:
                blocks_any |= sa.and_(blocks_own, *self._has_kind)
            self._conversion = self._update.where(blocks_any)
        return self._run(connection, self._conversion, likes)

    def insert(self, connection: sa.Connection, likes: Sequence[Any]) -> int:
        """Insert likes, and return the number of rows."""
        return self._run(connection, self._insert, likes)

    def _run(
        self, connection: sa.Connection, statement: Any, rows: Sequence[tuple[Any, ...]]
    ) -> int:
        arrays = dict.fromkeys(self._names, "{}")  # A removal has no times.
        arrays.update(zip(self._names, map(array_literal, zip(*rows, strict=True)), strict=False))
        return connection.execute(statement, arrays).rowcount


# -- Which rows a change of kinds removes, converts and inserts.
#
# The kind is a parameter, so the number of statements does not depend on the number of kinds.


class _Row(NamedTuple):
    """An existing row. It may hold the unique key that any new kind needs, or that its own needs."""

    kind: Any
    is_reaction: bool
    blocks_any: bool
    blocks_own: bool


@dataclass(slots=True)
class _Plan:
    """The reactions that a batch adds and removes, and the writes that achieve it."""

    unchanged: Pairs = field(default_factory=list)
    added: list[Reaction] = field(default_factory=list)
    removed: list[Reaction] = field(default_factory=list)
    removals: list[Reaction] = field(default_factory=list)
    conversions: dict[Reaction, NewLike] = field(default_factory=dict)
    inserts: list[NewLike] = field(default_factory=list)

    def include(
        self,
        kinds: KindColumn,
        pair: tuple[Id, Id],
        change: pending.StateChange,
        rows: Sequence[_Row],
        time: Any,
    ) -> None:
        """Plan one user's change, given the user's rows."""
        before = frozenset([kinds.key(row.kind) for row in rows if row.is_reaction])
        after = pending.kinds_in(pending.after(change, before))
        if before == after:
            self.unchanged.append(pair)
        old = [*map(kinds.value, sorted(before - after))]
        self.removed += [(*pair, kind) for kind in old]
        # A reaction that stays is never converted. If it holds the key, SQL rejects the insert.
        spare = [row for row in rows if not row.is_reaction or row.kind in old]
        for kind in map(kinds.value, sorted(after - before)):
            self.added.append((*pair, kind))
            holders = [row for row in spare if row.blocks_own and row.kind == kind]
            holders += _convertible(spare)
            if not holders:
                self.inserts.append((*pair, kind, time))
                continue
            spare.remove(holder := holders[0])
            self.conversions[*pair, holder.kind] = (*pair, kind, time)
        left = dict.fromkeys(row.kind for row in spare if row.is_reaction)
        self.removals += [(*pair, kind) for kind in left]


def _convertible(spare: list[_Row]) -> list[_Row]:
    """Return the rows that can take any kind. An UPDATE must be able to find each by its old kind.

    Duplicates rule that out. Reactions come first, because a removal could make one a duplicate.
    """
    rows = [row for row in spare if row.blocks_any]
    if len({row.kind for row in rows}) < len(rows):
        return []
    return sorted(rows, key=lambda row: not row.is_reaction)


class KindWriter(RowWriter):
    """The row writer of a store with kinds."""

    def __init__(
        self,
        tables: LikeTables,
        kinds: KindColumn,
        reads: Reads,
        before_delete: BeforeDelete | None,
    ) -> None:
        super().__init__(tables, reads, before_delete)
        self._kinds = kinds
        self._given_kind = sa.bindparam("p_kind", type_=kinds.column.type)
        self._same_like = self._pair & kinds.equals(self._given_kind)

    def apply(
        self, connection: sa.Connection, fresh: Changes, times: Times, *, always_arrays: bool
    ) -> tuple[Pairs, bool]:
        """Do what ``RowWriter.apply`` does. Reactions always use arrays if their columns fit."""
        tables = self._tables
        keys = tables.keys.read(connection)
        changes = {(item, change.user): change for item, batch in fresh.items() for change in batch}
        found = self._reads.rows_of(connection, [*changes], _lock_query(tables, self._kinds, keys))
        rows = grouped((pair, _Row(*row)) for pair, row in found)
        plan = _Plan()
        for pair, change in changes.items():
            plan.include(
                self._kinds, pair, change_in(change), rows.get(pair, ()), times.get(change.version)
            )
        counts = self._counts_after(connection, plan.added, plan.removed)
        # Remove first, in case the collation treats an added kind as equal.
        written = [
            self._remove(connection, plan.removals, self._arrays) if plan.removals else 0,
            self._switch(connection, plan.conversions, keys) if plan.conversions else 0,
            self._add(connection, plan.inserts, self._arrays) if plan.inserts else 0,
        ]
        self._write_counts(connection, counts)
        call_hook(connection, tables, plan.added, plan.removed)
        planned = [len(plan.removals), len(plan.conversions), len(plan.inserts)]
        return plan.unchanged, written == planned

    def _removed_by(self, item: Id, change: Change) -> list[Any]:
        named = [*map(self._kinds.value, pending.steps(change_in(change)))]
        return [(item, change.user, kind) for kind in named or self._kinds.samples()]

    def _switch(self, connection: sa.Connection, likes: dict[Reaction, NewLike], keys: Keys) -> int:
        # If several of a user's rows can hold a key, only its former kind identifies the right one.
        is_only_holder = keys.conflict is None or (keys.one_kind and keys.conflict_in_kind is None)
        if self._arrays is not None and is_only_holder:
            return self._arrays.convert(connection, [*likes.values()], *_blocks(keys))
        column = self._kinds.column
        written = 0
        # The column's type may convert a None parameter, which would then not match NULL.
        for is_null, group in grouped((old[2] is None, old) for old in likes).items():
            had_kind = column.is_(None) if is_null else column == self._given_kind
            match = sa.and_(self._pair, had_kind, sa.or_(*_blocks(keys)))
            written += self._update_each(connection, {old: likes[old] for old in group}, match)
        return written


def _blocks(keys: Keys) -> list[sa.ColumnElement[bool]]:
    """Return the conditions for ``blocks_any`` and ``blocks_own``."""
    return [sa.false() if each is None else each for each in (keys.conflict, keys.conflict_in_kind)]


@functools.lru_cache(maxsize=256)
def _lock_query(tables: LikeTables, kinds: KindColumn, keys: Keys) -> Any:
    """Build the query for a ``_Row``."""
    conditions = [tables.is_like, *_blocks(keys)]
    flags = [sa.case((each, sa.true()), else_=sa.false()) for each in conditions]
    query = sa.select(kinds.column, *flags).where(sa.or_(*conditions))
    return query.with_for_update(of=tables.likes if tables.dialect.name == "postgresql" else None)
