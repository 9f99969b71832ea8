"""Keyset pagination of likes, newest first."""

from __future__ import annotations

import datetime
from typing import Any, Final

from sqlalchemy import (
    Column,
    ColumnElement,
    Connection,
    String,
    and_,
    func,
    literal,
    or_,
    select,
    true,
)
from sqlalchemy.types import TypeDecorator

from fencepost.likes.sql.tables import LikeTables
from fencepost.likes.store import NO_TIME, Cursor, Like

_UNIX_EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_MICROSECOND: Final = datetime.timedelta(microseconds=1)


def page(
    connection: Connection,
    tables: LikeTables,
    id_column: Any,
    where: ColumnElement[bool],
    limit: int,
    after: Cursor | None,
) -> list[Like]:
    """Return one page of a list. Rows without a timestamp come last.

    Args:
        connection: The connection to query.
        tables: The store's tables.
        id_column: The column whose values are listed.
        where: Selects the item or user whose list this is.
        limit: The maximum number of rows.
        after: The last row of the previous page.
    """
    rows: list[Like] = []
    at: Any = tables.liked_at
    where, nullable = and_(where, tables.is_like), at is not None and at.nullable
    if id_column.nullable:
        where = and_(where, id_column.is_not(None))
    if not tables.keys.read(connection).unique:  # List duplicate rows once, at their latest time.
        latest = [] if at is None else [func.max(at).label(at.name)]
        merged = select(id_column, *latest).where(where).group_by(id_column).subquery()
        id_column, at, where = merged.c[0], merged.c[1] if latest else None, true()
    if at is not None and not (nullable and after is not None and after.at_us == NO_TIME):
        # Rows without a time are read separately: an ordinary index cannot serve NULLS LAST.
        timed = (
            select(id_column, at)
            .where(where, at.is_not(None))
            .order_by(at.desc(), id_column.desc())
        )
        if after is not None:
            timed = timed.where(
                _after_cursor(id_column, at, after, texts=connection.dialect.name == "sqlite")
            )
        rows = [Like(id_, _micros(time)) for id_, time in connection.execute(timed.limit(limit))]
        if len(rows) == limit or not nullable:
            return rows
        after = None
    untimed = select(id_column).where(where).order_by(id_column.desc()).limit(limit - len(rows))
    if at is not None:
        untimed = untimed.where(at.is_(None))
    if after is not None:
        untimed = untimed.where(id_column < after.id)
    return rows + [Like(id_, NO_TIME) for id_ in connection.scalars(untimed)]


def _after_cursor(
    id_column: Column[Any], at: Column[Any], cursor: Cursor, *, texts: bool
) -> ColumnElement[bool]:
    """Select the rows after a cursor. ``texts`` is True if times are stored as strings."""
    lower = id_column < cursor.id
    moment = _time(cursor.at_us, at)
    earlier, same = at < moment, at == moment
    if texts and not moment.microsecond:
        # CURRENT_TIMESTAMP omits the fraction, so the same instant can be a smaller string.
        short = literal(moment.replace(tzinfo=None).isoformat(" "), String())
        earlier, same = at < short, or_(at == short, same)
    below = or_(earlier, and_(same, lower))
    return and_(at <= moment, below)  # The redundant bound lets an index seek to the cursor.


def _micros(moment: datetime.datetime) -> int:
    """Return a time as Unix microseconds. A naive time is taken as UTC."""
    return (
        (moment if moment.tzinfo else moment.replace(tzinfo=datetime.UTC)) - _UNIX_EPOCH
    ) // _MICROSECOND


def _time(micros: int, column: Column[Any]) -> datetime.datetime:
    """Convert Unix microseconds to the column's kind of datetime. TypeDecorators get an aware one."""
    moment = _UNIX_EPOCH + datetime.timedelta(microseconds=micros)
    aware = isinstance(column.type, TypeDecorator) or getattr(column.type, "timezone", False)
    return moment if aware else moment.replace(tzinfo=None)
