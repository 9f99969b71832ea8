"""Set-based statements for SQLite, which take all rows of a batch as one JSON parameter.

The sqlite3 module releases the GIL for each row that it writes or fetches. Next to a busy event
loop, getting the GIL back takes milliseconds, so a flush that works row by row cannot keep up.
Each statement here runs in one step and returns at most one row.
"""

from __future__ import annotations

import datetime
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec
from sqlalchemy import (
    URL,
    Column,
    ColumnElement,
    Connection,
    Dialect,
    and_,
    bindparam,
    delete,
    exists,
    func,
    insert,
    literal_column,
    select,
    update,
)

from fencepost.likes.sql.counts import count_after
from fencepost.likes.sql.effects import NoEffect
from fencepost.likes.sql.schema import versions
from fencepost.likes.store import Change, Id

MIN_VERSION: Final = (3, 38)
"""The first SQLite version that has the JSON functions built in by default."""

# A table with a row per element of the JSON array: `key` is its index, `value` a nested array.
_ROWS: Final = func.json_each(bindparam("json_rows")).table_valued("key", "value").alias("given")


def is_supported(dialect: Dialect, url: URL) -> bool:
    """Return whether a database can use these statements.

    In-memory databases cannot. Test suites reset them with ``Connection.deserialize()``, after which
    SQLite 3.40 can crash in ``json_each``.
    """
    in_memory = ":memory:" in (url.database or ":memory:") or url.query.get("mode") == "memory"
    return not in_memory and getattr(dialect.dbapi, "sqlite_version_info", ()) >= MIN_VERSION


class NotEncodable(Exception):
    """A value would not survive JSON. Nothing was written, so the caller can use plain SQL."""


class SqliteBatches:
    """The statements of one store. The arguments are the columns that ``SqlLikes`` takes."""

    def __init__(
        self,
        item: Column[Any],
        count: Column[Any],
        like_item: Column[Any],
        like_user: Column[Any],
        liked_at: Column[Any] | None,
    ) -> None:
        self._item = item
        self._pair = [like_item, like_user]
        self._inserted = self._pair if liked_at is None else [*self._pair, liked_at]
        self._find = select(func.json_group_array(_ROWS.c.key)).where(
            exists().where(like_item == _field(0), like_user == _field(1))
        )
        self._insert = insert(like_item.table).from_select(
            self._inserted, _fields(len(self._inserted))
        )
        # One statement per item: SQLite does not use the whole index for `(item, user) IN (...)`.
        self._delete = delete(like_item.table).where(
            like_item == bindparam("of_item"), like_user.in_(_fields(1))
        )
        self._add_to_counts = (
            update(item.table)
            .where(item == _field(0), item.in_(_fields(1).correlate(None)))
            .values({count: count_after(count, _field(1))})
        )
        has_version = and_(versions.c.scope == bindparam("of_scope"), versions.c.item == _field(1))
        version = func.json_array(_ROWS.c.key, versions.c.epoch, versions.c.seq)
        self._read_versions = (
            select(func.json_group_array(version))
            .select_from(_ROWS.outerjoin(versions, has_version))
            .where(exists().where(item == _field(0)))
        )
        self._write_versions = (
            insert(versions)
            .prefix_with("OR REPLACE")
            .from_select(["scope", "item", "epoch", "seq"], _fields(4))
        )

    def find(self, connection: Connection, pairs: Sequence[tuple[Id, Id]]) -> set[tuple[Id, Id]]:
        """Return the (item, user) pairs that have a row."""
        result = connection.execute(self._find, _encode(connection, self._pair, pairs))
        return {pairs[index] for index in msgspec.json.decode(result.scalar_one())}

    def read_versions(
        self, connection: Connection, scope: str, items: Sequence[Id], keys: Sequence[str]
    ) -> dict[Id, tuple[int, int]]:
        """Return the committed version of each item that exists."""
        rows = _encode(connection, [self._item], zip(items, keys, strict=True))
        result = connection.execute(self._read_versions, {"of_scope": scope, **rows})
        return {
            items[index]: (epoch or 0, seq or 0)
            for index, epoch, seq in msgspec.json.decode(result.scalar_one())
        }

    def apply(
        self,
        connection: Connection,
        changes: Mapping[Id, Sequence[Change]],
        times: Mapping[tuple[int, int], datetime.datetime],
        new_versions: Sequence[Mapping[str, Any]],
    ) -> int:
        """Write likes, counts and versions under the write lock. Return the rows changed."""
        pairs = [(item, change.user) for item, batch in changes.items() for change in batch]
        existing = self.find(connection, pairs)
        timed = len(self._inserted) > len(self._pair)
        added: list[tuple[Any, ...]] = []
        deltas, changed = [], 0
        # Everything is encoded before the first write, because encoding can fail.
        writes: list[tuple[Any, dict[str, Any]]] = []
        for item, batch in changes.items():
            new = [
                (item, user, times[version]) if timed else (item, user)
                for user, liked, version in batch
                if liked and (item, user) not in existing
            ]
            old = [(user,) for user, liked, _ in batch if not liked and (item, user) in existing]
            if old:
                users = _encode(connection, self._pair[1:], old)
                writes.append((self._delete, {"of_item": item, **users}))
            if len(new) != len(old):
                deltas.append((item, len(new) - len(old)))
            added += new
            changed += len(new) + len(old)
        if added:
            writes.append((self._insert, _encode(connection, self._inserted, added)))
        if deltas:
            writes.append((self._add_to_counts, _encode(connection, [self._item], deltas)))
        if new_versions:
            rows = [(row["scope"], row["item"], row["epoch"], row["seq"]) for row in new_versions]
            writes.append((self._write_versions, _encode(connection, [], rows)))
        written = 0
        for statement, parameters in writes:
            affected = connection.execute(statement, parameters).rowcount
            if statement is self._add_to_counts and affected < len(deltas):
                raise NoEffect(self._item.table)
            written += affected
        # A trigger has skipped rows, or has written them itself.
        if written < changed + len(deltas) + len(new_versions):
            liked = {(item, c.user) for item, batch in changes.items() for c in batch if c.liked}
            if self.find(connection, pairs) != liked:
                raise NoEffect(self._pair[0].table)
        return changed


def _field(index: int) -> ColumnElement[Any]:
    return func.json_extract(_ROWS.c.value, literal_column(f"'$[{index}]'"))


def _fields(count: int) -> Any:
    return select(*map(_field, range(count)))


def _encode(
    connection: Connection, columns: Sequence[Column[Any]], rows: Iterable[tuple[Any, ...]]
) -> dict[str, str]:
    """Return the JSON parameter, with each row's leading values converted for ``columns``."""
    dialect = connection.dialect
    values = list(zip(*rows, strict=True))
    for index, column in enumerate(columns if values else ()):
        column_type = column.type.dialect_impl(dialect)
        if convert := column_type.bind_processor(dialect):
            values[index] = tuple(map(convert, values[index]))
        if not set(map(type, values[index])) <= {int, str}:
            raise NotEncodable
        if column_type.bind_expression(bindparam("value")) is not None:
            raise NotEncodable
    text = msgspec.json.encode(list(zip(*values, strict=True))).decode()
    if "\\u0000" in text:  # SQLite truncates a JSON string at a NUL.
        raise NotEncodable
    return {"json_rows": text}
