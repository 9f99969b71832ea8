"""Keyset pagination of likes, or of the reactions of one kind, newest first."""

import functools
from collections.abc import Sequence
from typing import Any, Final, TypeAlias, cast

import sqlalchemy as sa
from sqlalchemy.exc import DataError

from fencepost._core.iterables import batches
from fencepost.likes.sql.batches.postgres import array_literal, unnested
from fencepost.likes.sql.mapping import clock
from fencepost.likes.sql.mapping.ids import array_element_type, equals_parameter
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.store import NO_TIME, Cursor, Id, Like
from fencepost.sql import failures

_LISTS_PER_QUERY: Final = 100  # A list can take two parts of a UNION, and SQLite allows 500.
_PADDING: Final = 10
_FirstPage: TypeAlias = tuple[Id, int, str | None]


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
    With PostgreSQL's arrays, one short statement serves all lists of unique likes.
    """
    unique = tables.keys.read(connection).unique
    pages: list[list[Like]] = []
    if has_arrays and unique and tables.kinds is None:
        longest = max((limit for _, limit, _ in lists), default=0)
        items = array_literal([item for item, _, _ in lists])
        parameters = {"given_id": items, "fencepost_limit": longest}
        pages += _pages(connection, tables, _lateral_query(tables), parameters, len(lists))
    else:
        for batch in batches(lists, _LISTS_PER_QUERY):
            padded = _padded(batch)
            query = _first_likers_query(tables, len(padded), unique=unique)
            pages += _pages(connection, tables, query, _parameters(tables, padded), len(batch))
    return [likes[:limit] for likes, (_, limit, _) in zip(pages, lists, strict=True)]


def _pages(
    connection: sa.Connection,
    tables: LikeTables,
    query: Any,
    parameters: dict[str, Any],
    lists: int,
) -> list[list[Like]]:
    """Run a query for the number of a list, a user and any time. Return each list's likes."""
    found: list[list[Like]] = [[] for _ in range(lists)]
    column, unit = tables.liked_at, tables.liked_at_unit
    for row in _fetch(connection, tables, query, parameters):
        time = None if column is None else row[2]
        at_us = NO_TIME if time is None else clock.microseconds(time, column, unit)
        found[row[0]].append(Like(row[1], at_us))
    return found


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
        connection.execute(query.with_only_columns(*query.selected_columns[:-1]), parameters).all()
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
        for query in _likers_queries(tables, _of_list(tables, number), unique=unique):
            first = query.limit(limit).subquery()
            parts.append(sa.select(sa.literal_column(str(number)).label("fencepost_page"), first))
    return _newest_first(sa.union_all(*parts).subquery())


@functools.lru_cache(maxsize=64)
def _lateral_query(tables: LikeTables) -> Any:
    limit = sa.bindparam("fencepost_limit", type_=sa.Integer())
    parts = []
    given = unnested("given", {"id": array_element_type(tables.item)}, numbered=True)
    for query in _likers_queries(tables, tables.like_item == given.c.id, unique=True):
        first = query.limit(limit).correlate(given).lateral()
        number = (given.c.n - 1).label("fencepost_page")
        parts.append(sa.select(number, first).select_from(given.join(first, sa.true())))
    return _newest_first(sa.union_all(*parts).subquery())


def _newest_first(rows: Any) -> Any:
    _, user, *times = rows.c
    order = [key for at in times for key in (at.is_(None), at.desc())]
    return sa.select(rows).order_by(*order, user.desc())


def _of_list(
    tables: LikeTables, number: int, *, of_user: bool = False, has_kind: bool = True
) -> sa.ColumnElement[bool]:
    column = tables.like_user if of_user else tables.like_item
    ids = tables.user_ids if of_user else tables.item_ids
    where = equals_parameter(tables.dialect, column, f"fencepost_owner_{number}", ids.kind)
    if has_kind and (kinds := tables.kinds) is not None:
        where &= kinds.listing(sa.bindparam(f"fencepost_kind_{number}", type_=kinds.column.type))
    return where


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
