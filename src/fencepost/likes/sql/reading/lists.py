"""Keyset pagination of likes, or of the reactions of one kind, newest first."""

import functools
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Any, Final, TypeAlias, cast

import sqlalchemy as sa
from sqlalchemy.exc import DataError

from fencepost._core.iterables import batches, grouped
from fencepost.likes.sql.batches.postgres import array_literal, unnested
from fencepost.likes.sql.mapping import clock
from fencepost.likes.sql.mapping.ids import array_element_type, equals_parameter
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.store import NO_TIME, Cursor, Id, Like
from fencepost.sql import failures

_LISTS_PER_QUERY: Final = 100  # A list can take two parts of a UNION, and SQLite allows 500.
_PADDING: Final = 10
_ROWS_PER_SUBQUERY: Final = 5  # On MariaDB, reading this many rows costs less than one subquery.
_FirstPage: TypeAlias = tuple[Id, int, str | None]
_Statement: TypeAlias = tuple[Any, dict[str, Any], int]
"""A query for the number of a list, a user and any time, its parameters, and the list numbered 0."""
_time_of: Final = attrgetter("at_us")


def page(
    connection: sa.Connection,
    tables: LikeTables,
    id_column: Any,
    owner: Id,
    kind: str | None,
    limit: int,
    after: Cursor | None,
) -> list[Like]:
    """Return one page of a list. Rows without a timestamp come last.

    Args:
        connection: The connection to query.
        tables: The store's tables.
        id_column: The column whose values are listed.
        owner: The item or user whose list this is.
        kind: The key of the kind to list, or None for likes.
        limit: The maximum number of rows.
        after: The last row of the previous page.
    """
    rows: list[Like] = []
    unique = tables.keys.read(connection).unique
    id_column, at, timed, untimed = _page_queries(
        tables, id_column, unique=unique, has_kind=kind is not None
    )
    parameters = _parameters(tables, [(owner, limit, kind)])
    nullable = tables.liked_at is not None and tables.liked_at.nullable
    unit = tables.liked_at_unit
    if at is not None and not (nullable and after is not None and after.at_us == NO_TIME):
        if after is not None:
            timed = timed.where(_after_cursor(tables, id_column, at, after))
        found = _fetch(connection, tables, timed, parameters)
        rows = [Like(id_, clock.microseconds(time, tables.liked_at, unit)) for id_, time in found]
        if len(rows) == limit or not nullable:
            return rows
        after = None
    parameters["fencepost_limit_0"] -= len(rows)
    if after is not None:
        untimed = untimed.where(id_column < after.id)
    return rows + [Like(id_, NO_TIME) for id_ in connection.scalars(untimed, parameters)]


@functools.lru_cache(maxsize=64)
def _page_queries(
    tables: LikeTables, id_column: Any, *, unique: bool, has_kind: bool
) -> tuple[Any, Any, Any, Any]:
    """Return a list's id and time columns, and its queries for rows with and without a time."""
    where = _of_list(tables, 0, of_user=id_column is tables.like_item, has_kind=has_kind)
    id_column, at, where = _entries(tables, id_column, where, unique=unique)
    limit = sa.bindparam("fencepost_limit_0", type_=sa.Integer())
    timed = None if at is None else _timed(id_column, at, where).limit(limit)
    return id_column, at, timed, _untimed(id_column, at, where).limit(limit)


def first_likers(
    connection: sa.Connection, tables: LikeTables, lists: Sequence[_FirstPage], *, has_arrays: bool
) -> list[list[Like]]:
    """Return the first ``page`` of each (item, limit, kind), with one statement per 100 lists.

    Each list has a subquery with its own LIMIT. A window function would read all likes of an item.
    With PostgreSQL's arrays, one subquery serves all lists of a kind, if their rows are unique.
    """
    unique = tables.keys.read(connection).unique
    statements = (
        _with_arrays if has_arrays and unique else functools.partial(_with_unions, unique=unique)
    )
    pages: list[list[Like]] = [[] for _ in lists]
    for query, parameters, first in statements(tables, lists):
        for row in _fetch(connection, tables, query, parameters):
            pages[first + row[0]].append(_like(tables, *row[1:]))
    return [_newest(likes, limit) for likes, (_, limit, _) in zip(pages, lists, strict=True)]


def from_all_rows(
    connection: sa.Connection, tables: LikeTables, lists: Sequence[_FirstPage], expected: int
) -> list[list[Like]] | None:
    """Do what ``first_likers`` does for reactions by reading all rows of the items, if that is cheaper.

    Return None if it is not, or if there are far more rows than ``expected``.
    """
    items = [*dict.fromkeys(item for item, _, _ in lists)]
    is_cheaper = expected <= _ROWS_PER_SUBQUERY * len(lists) and len(items) <= _LISTS_PER_QUERY
    # A LIMIT without an order would tempt PostgreSQL to scan the table.
    if not is_cheaper or tables.kinds is None or tables.dialect.name == "postgresql":
        return None
    if not tables.keys.read(connection).unique:
        return None
    most = 2 * _ROWS_PER_SUBQUERY * len(lists)
    parameters = {"fencepost_items": items, "fencepost_limit": most + 1}
    rows = _fetch(connection, tables, _all_rows_query(tables), parameters)
    if len(rows) > most:
        return None
    # The foreign key column may return another Python type than the id column.
    found = grouped(
        ((str(item), tables.kinds.key(kind)), _like(tables, *rest)) for item, kind, *rest in rows
    )
    return [_newest(found.get((str(item), str(kind)), []), limit) for item, limit, kind in lists]


def _like(tables: LikeTables, user: Id, time: Any = None) -> Like:
    if time is None:
        return Like(user, NO_TIME)
    return Like(user, clock.microseconds(time, tables.liked_at, tables.liked_at_unit))


def _newest(likes: list[Like], limit: int) -> list[Like]:
    """Sort by time, for which MySQL would need a temporary table. Ties keep their order by id."""
    return sorted(likes, key=_time_of, reverse=True)[:limit]


def _with_unions(
    tables: LikeTables, lists: Sequence[_FirstPage], *, unique: bool
) -> Iterator[_Statement]:
    for first in range(0, len(lists), _LISTS_PER_QUERY):
        padded = _padded(lists[first : first + _LISTS_PER_QUERY])
        query = _first_likers_query(tables, len(padded), unique=unique)
        yield query, _parameters(tables, padded), first


def _with_arrays(tables: LikeTables, lists: Sequence[_FirstPage]) -> Iterator[_Statement]:
    by_kind = grouped((kind, number) for number, (_, _, kind) in enumerate(lists))
    for kinds in batches(by_kind, _LISTS_PER_QUERY):
        parameters: dict[str, Any] = {"fencepost_limit": max(limit for _, limit, _ in lists)}
        for index, kind in enumerate(kinds):
            parameters[f"given{index}_id"] = array_literal([lists[n][0] for n in by_kind[kind]])
            parameters[f"given{index}_list"] = array_literal(by_kind[kind])
            if kind is not None and tables.kinds is not None:
                parameters[f"fencepost_kind_{index}"] = tables.kinds.value(kind)
        yield _lateral_query(tables, len(kinds)), parameters, 0


def _fetch(
    connection: sa.Connection, tables: LikeTables, query: Any, parameters: dict[str, Any]
) -> Sequence[Any]:
    """Return the rows of a query whose last column is the time, if the table has one."""
    try:
        return connection.execute(query, parameters).all()
    except (*clock.CONVERSION_ERRORS, DataError) as error:
        if tables.liked_at is None or (isinstance(error, DataError) and failures.sqlstate(error)):
            raise
        # If the time is not the cause, this raises the same error.
        connection.execute(sa.select(*[*query.subquery().c][:-1]), parameters).all()
        raise clock.unreadable(tables.liked_at, getattr(error, "orig", error)) from error


def _padded(lists: Sequence[_FirstPage]) -> Sequence[_FirstPage]:
    """Add empty lists of a kind. Their number differs on each page, which would need a new statement."""
    item, _, kind = lists[-1]
    if kind is None or len(lists) < _PADDING:
        return lists
    return [*lists, *[(item, 0, kind)] * (-len(lists) % _PADDING)]


def _parameters(tables: LikeTables, lists: Sequence[_FirstPage]) -> dict[str, Any]:
    parameters: dict[str, Any] = {}
    for number, (owner, limit, kind) in enumerate(lists):
        parameters[f"fencepost_owner_{number}"] = owner
        parameters[f"fencepost_limit_{number}"] = limit
        if kind is not None and tables.kinds is not None:
            parameters[f"fencepost_kind_{number}"] = tables.kinds.value(kind)
    return parameters


# Building the statement costs several times as much as running it.
@functools.lru_cache(maxsize=64)
def _first_likers_query(tables: LikeTables, lists: int, *, unique: bool) -> Any:
    parts = []
    for number in range(lists):
        limit = sa.bindparam(f"fencepost_limit_{number}", type_=sa.Integer())
        label: Any = sa.literal_column(str(number)).label("fencepost_page")
        for query in _likers_queries(tables, _of_list(tables, number), unique=unique):
            first = query.limit(limit)
            if tables.dialect.name == "sqlite":  # It allows no LIMIT in a part of a union.
                parts.append(sa.select(label, first.subquery()))
            else:
                parts.append(first.with_only_columns(label, *first.selected_columns))
    return sa.union_all(*parts)


@functools.lru_cache(maxsize=64)
def _lateral_query(tables: LikeTables, kinds: int) -> Any:
    limit = sa.bindparam("fencepost_limit", type_=sa.Integer())
    types = {"id": array_element_type(tables.item), "list": sa.Integer()}
    parts = []
    for number in range(kinds):
        given = unnested(f"given{number}", types)
        where = sa.and_(tables.like_item == given.c.id, *_of_kind(tables, number))
        for query in _likers_queries(tables, where, unique=True):
            first = query.limit(limit).correlate(given).lateral()
            label = given.c.list.label("fencepost_page")
            parts.append(sa.select(label, first).select_from(given.join(first, sa.true())))
    return sa.union_all(*parts)


@functools.lru_cache(maxsize=64)
def _all_rows_query(tables: LikeTables) -> Any:
    item, user, kind = tables.identity
    times = [] if tables.liked_at is None else [tables.liked_at]
    of_items = item.in_(sa.bindparam("fencepost_items", expanding=True))
    query = sa.select(item, kind, user, *times).where(of_items, tables.is_like, user.is_not(None))
    rows = query.limit(sa.bindparam("fencepost_limit", type_=sa.Integer())).subquery()
    return sa.select(rows).order_by(rows.c[2].desc())


def _of_list(
    tables: LikeTables, number: int, *, of_user: bool = False, has_kind: bool = True
) -> sa.ColumnElement[bool]:
    column = tables.like_user if of_user else tables.like_item
    ids = tables.user_ids if of_user else tables.item_ids
    where = equals_parameter(tables.dialect, column, f"fencepost_owner_{number}", ids.kind)
    return sa.and_(where, *_of_kind(tables, number)) if has_kind else where


def _of_kind(tables: LikeTables, number: int) -> list[sa.ColumnElement[bool]]:
    if (kinds := tables.kinds) is None:
        return []
    return [kinds.listing(sa.bindparam(f"fencepost_kind_{number}", type_=kinds.column.type))]


def _likers_queries(
    tables: LikeTables, of_item: sa.ColumnElement[bool], *, unique: bool
) -> list[Any]:
    """Return ordered queries for an item's likers, with their times if the table has any."""
    user, at, where = _entries(tables, tables.like_user, of_item, unique=unique)
    if tables.liked_at is None:
        return [_untimed(user, at, where)]
    if tables.liked_at.nullable:
        return [_timed(user, at, where), _untimed(user, at, where).add_columns(at)]
    return [_timed(user, at, where)]


def _entries(
    tables: LikeTables, id_column: Any, where: sa.ColumnElement[bool], *, unique: bool
) -> tuple[Any, Any, sa.ColumnElement[bool]]:
    """Return the id column, the time column or None, and the condition of a list's entries."""
    at = tables.liked_at
    where = sa.and_(where, tables.is_like)
    if id_column.nullable:
        where = sa.and_(where, id_column.is_not(None))
    if unique:
        return id_column, at, where
    # List duplicate rows once, at their latest time.
    latest = [] if at is None else [sa.func.max(at).label(at.name)]
    merged = sa.select(id_column, *latest).where(where).group_by(id_column).subquery()
    return merged.c[0], merged.c[1] if latest else None, sa.true()


def _timed(id_column: Any, at: Any, where: sa.ColumnElement[bool]) -> Any:
    return (
        sa.select(id_column, at).where(where, at.is_not(None)).order_by(at.desc(), id_column.desc())
    )


def _untimed(id_column: Any, at: Any, where: sa.ColumnElement[bool]) -> Any:
    """Select the rows without a time separately, because an ordinary index cannot serve NULLS LAST."""
    query = sa.select(id_column).where(where).order_by(id_column.desc())
    return query if at is None else query.where(at.is_(None))


def _after_cursor(
    tables: LikeTables, id_column: sa.Column[Any], at: sa.Column[Any], cursor: Cursor
) -> sa.ColumnElement[bool]:
    """Select the rows after a cursor."""
    lower = id_column < cursor.id
    if (unit := tables.liked_at_unit) is not None:
        number = sa.literal(cursor.at_us // clock.MICROSECONDS[unit], sa.BigInteger())
        return sa.and_(at <= number, sa.or_(at < number, lower))
    moment = cast("clock.Clock", tables.clock).moment(cursor.at_us)
    earlier, same = at < moment, at == moment
    if tables.dialect.name == "sqlite" and not moment.microsecond:
        # CURRENT_TIMESTAMP omits the fraction, so the same instant can be a smaller string.
        short = sa.literal(moment.replace(tzinfo=None).isoformat(" "), sa.String())
        earlier, same = at < short, sa.or_(at == short, same)
    below = sa.or_(earlier, sa.and_(same, lower))
    return sa.and_(at <= moment, below)  # The redundant bound lets an index seek to the cursor.
