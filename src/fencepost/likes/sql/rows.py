"""Applies changes to the like rows and counts of any table, and calls the application's hook.

The caller has locked the items. The writer reads and locks the existing rows, and writes only what
differs, so it knows exactly which likes have changed. If other code inserts a missing row first, the
insert here violates the unique key. The caller then repeats the batch, which reads again.
"""

from __future__ import annotations

import contextlib
import datetime
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from sqlalchemy import Column, Connection, and_, bindparam, delete, insert, update
from sqlalchemy.exc import DBAPIError

from fencepost._core.sql_limits import Watched
from fencepost.errors import Refused
from fencepost.journal.policy import describe
from fencepost.likes.sql.reads import Reads
from fencepost.likes.sql.sqlite import NotEncodable
from fencepost.likes.sql.tables import LikeTables, Pairs
from fencepost.likes.sql.values import PerLike
from fencepost.likes.store import Change, Id
from fencepost.sql import failures
from fencepost.sql.user_code import conflicts

Changes = dict[Id, list[Change]]
Times = Mapping[tuple[int, int], datetime.datetime | int]
NewLike = tuple[Id, Id, datetime.datetime | int | None]
BeforeDelete = Callable[[Connection, Pairs], None]
AFTER_COMMIT: Final = "fencepost_after_commit"
"""The key in ``Connection.info`` of a list of callbacks, which a rolled-back step must not keep."""


class HookFailed(Refused):
    """The ``on_flush`` hook or a function of ``values`` raised an error, so its changes were rolled back."""


class RowWriter:
    """The statements of one store. ``before_delete`` deletes the rows that refer to likes."""

    def __init__(
        self, tables: LikeTables, reads: Reads, before_delete: BeforeDelete | None
    ) -> None:
        self._tables, self._reads, self._before_delete = tables, reads, before_delete
        self._keys = [column.key for column in tables.written]
        self._pair = and_(
            tables.like_item == bindparam("p_item"), tables.like_user == bindparam("p_user")
        )
        self._insert = insert(tables.likes).values(_fixed(tables.values))
        marks = _fixed(tables.on_unlike)
        removal = update(tables.likes).values(marks) if tables.on_unlike else delete(tables.likes)
        self._removal = removal.where(tables.is_like)

    def apply(self, connection: Connection, fresh: Changes, times: Times) -> tuple[int, bool]:
        """Return the number of likes changed, and whether the driver confirmed each write."""
        tables = self._tables
        changes = {(item, change.user): change for item, batch in fresh.items() for change in batch}
        existing = self._reads.find_likes(connection, [*changes], lock=True)
        added = [pair for pair, change in changes.items() if change.liked and pair not in existing]
        removed = [
            pair for pair, change in changes.items() if not change.liked and pair in existing
        ]
        # Remove first, in case the collation treats an added id as equal.
        written = self._remove(connection, removed) if removed else 0
        new = [(*pair, times.get(changes[pair].version)) for pair in added]
        converted, new = self._convert(connection, new)
        written += converted + (self._add(connection, new) if new else 0)
        deltas = Counter(item for item, _ in added)
        deltas.subtract(item for item, _ in removed)
        self._add_to_counts(connection, {item: delta for item, delta in deltas.items() if delta})
        call_hook(connection, tables, added, removed)
        return len(added) + len(removed), written == len(added) + len(removed)

    def trial_row(self, connection: Connection, like: NewLike) -> dict[str, Any]:
        """Return all values of a new like."""
        return self._rows(connection, [like])[0] | _fixed(self._tables.values)

    def _rows(self, connection: Connection, likes: list[NewLike]) -> list[dict[str, Any]]:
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

    def _remove(self, connection: Connection, pairs: Pairs) -> int:
        marks = self._tables.on_unlike
        if self._before_delete is not None and not marks:
            with conflicts.raising(connection):
                self._before_delete(connection, pairs)
        if self._reads.sqlite is not None and not marks:
            with contextlib.suppress(NotEncodable):
                return self._reads.sqlite.delete(connection, pairs)
        rows = [{"p_item": item, "p_user": user, **_computed(marks)} for item, user in pairs]
        return connection.execute(self._removal.where(self._pair), rows).rowcount

    def _convert(self, connection: Connection, new: list[NewLike]) -> tuple[int, list[NewLike]]:
        """Turn the rows that hold the new likes' keys into likes. Return their number and the rest."""
        tables = self._tables
        if not tables.where or (conflict := tables.keys.read(connection).conflict) is None:
            return 0, new
        found = self._reads.find(connection, [like[:2] for like in new], conflict, lock=True)
        if not found:
            return 0, new
        identity = {tables.like_item, tables.like_user, *tables.likes.primary_key}
        kept = {column.key for column in identity - tables.where.keys()}

        def assigned(values: dict[str, Any]) -> dict[str, Any]:
            return {key: value for key, value in values.items() if key not in kept}

        statement = update(tables.likes).where(self._pair, conflict)
        converted = [like for like in new if like[:2] in found]
        rows = [
            {"p_item": like[0], "p_user": like[1], **assigned(row)}
            for like, row in zip(converted, self._rows(connection, converted), strict=True)
        ]
        result = connection.execute(statement.values(assigned(_fixed(tables.values))), rows)
        return result.rowcount, [like for like in new if like[:2] not in found]

    def _add(self, connection: Connection, new: list[NewLike]) -> int:
        if self._reads.sqlite is not None and not self._tables.has_python_defaults:
            with contextlib.suppress(NotEncodable):
                return self._reads.sqlite.insert(connection, new)
        return connection.execute(self._insert, self._rows(connection, new)).rowcount

    def _add_to_counts(self, connection: Connection, deltas: Mapping[Id, int]) -> None:
        counts = self._tables.counts
        if counts is None or not deltas:
            return
        # One statement for all items cannot compute an on-update value for each.
        batches = self._reads.sqlite or self._reads.postgres
        if batches is not None and not counts.has_python_onupdate:
            with contextlib.suppress(NotEncodable):
                batches.add_to_counts(connection, counts, deltas)
                return
        counts.add(connection, deltas)


def call_hook(connection: Connection, tables: LikeTables, added: Pairs, removed: Pairs) -> None:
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
def _application_code(connection: Connection, name: str) -> Iterator[None]:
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


def _fixed(values: Mapping[Column[Any], Any]) -> dict[str, Any]:
    return {
        column.key: value
        for column, value in values.items()
        if not (callable(value) or isinstance(value, PerLike))
    }


def _computed(values: Mapping[Column[Any], Any]) -> dict[str, Any]:
    return {column.key: value() for column, value in values.items() if callable(value)}
