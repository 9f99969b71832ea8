"""Set-based statements for SQLite, which take all rows of a batch as one JSON parameter.

The sqlite3 module releases the GIL for each row that it writes or fetches. Next to a busy event
loop, getting the GIL back takes milliseconds, so a flush that works row by row cannot keep up.
Each statement here runs in one step and, except for ``rows_of``, returns at most one row.
"""

import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec
import sqlalchemy as sa

from fencepost._core.iterables import grouped
from fencepost.likes.sql.mapping.counts import Counts, NoEffect, Numbers
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.schema import versions
from fencepost.likes.store import Id

MIN_VERSION: Final = (3, 38)
"""The first SQLite version that has the JSON functions built in by default."""

# A table with a row per element of the JSON array: `key` is its index, `value` a nested array.
_ROWS: Final = (
    sa.func.json_each(sa.bindparam("json_rows")).table_valued("key", "value").alias("given")
)


def is_supported(dialect: sa.Dialect, url: sa.URL) -> bool:
    """Return whether a database can use these statements.

    In-memory databases cannot. Test suites reset them with ``Connection.deserialize()``, after which
    SQLite 3.40 can crash in ``json_each``.
    """
    in_memory = ":memory:" in (url.database or ":memory:") or url.query.get("mode") == "memory"
    return not in_memory and getattr(dialect.dbapi, "sqlite_version_info", ()) >= MIN_VERSION


class NotEncodable(Exception):
    """A value would not survive JSON. Nothing was written, so the caller can use plain SQL."""


class SqliteBatches:
    """The statements of one store. Each method may raise ``NotEncodable``."""

    def __init__(self, tables: LikeTables) -> None:
        self._tables, item = tables, tables.item
        self._pair = [tables.like_item, tables.like_user]
        fixed = [sa.type_coerce(value, column.type) for column, value in tables.values.items()]
        self._insert = sa.insert(tables.likes).from_select(
            [*tables.written, *tables.values], _fields(len(tables.written)).add_columns(*fixed)
        )
        # One statement per item: SQLite does not use the whole index for `(item, user) IN (...)`.
        self._delete = sa.delete(tables.likes).where(
            tables.like_item == sa.bindparam("of_item"),
            tables.like_user.in_(_fields(1)),
            tables.is_like,
        )
        has_version = sa.and_(versions.c.scope == _field(2), versions.c.item == _field(1))
        version = sa.func.json_array(_ROWS.c.key, versions.c.epoch, versions.c.seq)
        self._read_versions = (
            sa.select(sa.func.json_group_array(version))
            .select_from(_ROWS.outerjoin(versions, has_version))
            .where(sa.exists().where(item == _field(0)))
        )
        self._write_versions = (
            sa.insert(versions)
            .prefix_with("OR REPLACE")
            .from_select(["scope", "item", "epoch", "seq"], _fields(4))
        )

    def find(
        self,
        connection: sa.Connection,
        pairs: Sequence[tuple[Id, Id]],
        condition: sa.ColumnElement[bool],
    ) -> set[tuple[Id, Id]]:
        """Return the (item, user) pairs that have a row which meets the condition."""
        query = _find_query(self._tables, condition)
        result = connection.execute(query, _encode(connection, self._pair, pairs))
        return {pairs[index] for index in msgspec.json.decode(result.scalar_one())}

    def rows_of(
        self, connection: sa.Connection, pairs: Sequence[tuple[Id, Id]], query: sa.Select[Any]
    ) -> list[Any]:
        """Run a query of the like table for each pair. Each row ends with its pair's index."""
        given = _encode(connection, self._pair, pairs)
        return [*connection.execute(_for_pairs(self._tables, query), given).all()]

    def read_versions(
        self, connection: sa.Connection, scopes: Mapping[Id, str], keys: Sequence[str]
    ) -> dict[Id, tuple[int, int]]:
        """Return the committed version of each item that exists. ``scopes`` has each item's scope."""
        items = [*scopes]
        rows = zip(items, keys, scopes.values(), strict=True)
        values = _encode(connection, [self._tables.item], rows)
        result = connection.execute(self._read_versions, values)
        return {
            items[index]: (epoch or 0, seq or 0)
            for index, epoch, seq in msgspec.json.decode(result.scalar_one())
        }

    def insert(self, connection: sa.Connection, rows: Sequence[tuple[Any, ...]]) -> int:
        """Insert likes, given in the order of ``LikeTables.written``. Return the rows inserted."""
        values = _encode(connection, self._tables.written, rows)
        return connection.execute(self._insert, values).rowcount

    def delete(self, connection: sa.Connection, pairs: Sequence[tuple[Id, Id]]) -> int:
        """Delete the likes of (item, user) pairs. Return the rows deleted."""
        users = grouped((item, (user,)) for item, user in pairs)
        parameters = [
            {"of_item": item, **_encode(connection, self._pair[1:], rows)}
            for item, rows in users.items()
        ]
        return connection.execute(self._delete, parameters).rowcount

    def read_counts(
        self, connection: sa.Connection, counts: Counts, items: Sequence[Id]
    ) -> Numbers:
        """Return the counts of locked items."""
        values = _encode(connection, [counts.item], zip(items))
        rows = msgspec.json.decode(connection.execute(_count_query(counts), values).scalar_one())
        return {items[index]: row for index, row in rows if row}

    def write_counts(self, connection: sa.Connection, counts: Counts, numbers: Numbers) -> None:
        """Set the counts of each item."""
        values = _encode(connection, [counts.item], [(item, *row) for item, row in numbers.items()])
        if connection.execute(_count_update(counts), values).rowcount < len(numbers):
            raise NoEffect(counts.item.table)

    def write_versions(self, connection: sa.Connection, rows: Sequence[Mapping[str, Any]]) -> None:
        """Store rows of the version table."""
        values = [(row["scope"], row["item"], row["epoch"], row["seq"]) for row in rows]
        connection.execute(self._write_versions, _encode(connection, [], values))


@functools.lru_cache(maxsize=256)
def _find_query(tables: LikeTables, condition: sa.ColumnElement[bool]) -> Any:
    pair = tables.like_item == _field(0), tables.like_user == _field(1)
    return sa.select(sa.func.json_group_array(_ROWS.c.key)).where(
        sa.exists().where(*pair, condition)
    )


@functools.lru_cache(maxsize=256)
def _for_pairs(tables: LikeTables, query: sa.Select[Any]) -> Any:
    # The subquery also hides the columns of json_each, such as `value`, from an index's predicate.
    fields = _ROWS.c.key.label("p_index"), _field(0).label("p_item"), _field(1).label("p_user")
    given = sa.select(*fields).limit(-1).subquery("pairs")
    pair = tables.like_item == given.c.p_item, tables.like_user == given.c.p_user
    return query.add_columns(given.c.p_index).where(*pair)


@functools.lru_cache(maxsize=256)
def _count_query(counts: Counts) -> Any:
    row = (
        sa.select(sa.func.json_array(*counts.columns))
        .where(counts.item == _field(0))
        .correlate(_ROWS)
    )
    found = sa.func.json_array(_ROWS.c.key, sa.func.json(row.scalar_subquery()))
    return sa.select(sa.func.json_group_array(found))


@functools.lru_cache(maxsize=256)
def _count_update(counts: Counts) -> Any:
    numbers = [_field(n + 1).label(f"number{n}") for n in range(len(counts.columns))]
    # The limit keeps the subquery separate, so that SQLite can index it. Joined directly, the JSON
    # may be read again for each row of the table.
    given = sa.select(_field(0).label("id"), *numbers).limit(-1).subquery("numbers")
    return (
        sa.update(counts.item.table)
        .where(counts.item == given.c.id)
        .values(dict(zip(counts.columns, [*given.c][1:], strict=True)))
    )


def _field(index: int) -> sa.ColumnElement[Any]:
    return sa.func.json_extract(_ROWS.c.value, sa.literal_column(f"'$[{index}]'"))


def _fields(count: int) -> Any:
    return sa.select(*map(_field, range(count)))


def _encode(
    connection: sa.Connection, columns: Sequence[sa.Column[Any]], rows: Iterable[tuple[Any, ...]]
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
        if column_type.bind_expression(sa.bindparam("value")) is not None:
            raise NotEncodable
    text = msgspec.json.encode(list(zip(*values, strict=True))).decode()
    if "\\u0000" in text:  # SQLite truncates a JSON string at a NUL.
        raise NotEncodable
    return {"json_rows": text}
