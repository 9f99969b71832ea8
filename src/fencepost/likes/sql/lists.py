"""Pages of likes, the newest first: each begins below the last row of the one before."""

from __future__ import annotations

import datetime
from typing import Any, Final

from sqlalchemy import Column, ColumnElement, Connection, String, and_, literal, or_, select
from sqlalchemy.types import TypeDecorator

from fencepost.likes.store import NO_TIME, Cursor, Like

_DAWN: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_MICROSECOND: Final = datetime.timedelta(microseconds=1)


def page(
    connection: Connection,
    what: Column[Any],
    at: Column[Any] | None,
    where: ColumnElement[bool],
    limit: int,
    after: Cursor | None,
) -> list[Like]:
    """Some rows of a list, below a cursor; those without a time come last.

    Args:
        connection: Where to ask.
        what: The column that is listed.
        at: The column of the time; None if there is none.
        where: Whose list it is.
        limit: Rows at most.
        after: The last row of the page before.
    """
    rows: list[Like] = []
    if at is not None and not (at.nullable and after is not None and after.at_us == NO_TIME):
        # Rows without a time are read separately: an ordinary index cannot serve NULLS LAST.
        timed = select(what, at).where(where, at.is_not(None)).order_by(at.desc(), what.desc())
        if after is not None:
            timed = timed.where(_below(what, at, after, texts=connection.dialect.name == "sqlite"))
        rows = [Like(id_, _micros(time)) for id_, time in connection.execute(timed.limit(limit))]
        if len(rows) == limit or not at.nullable:
            return rows
        after = None
    untimed = select(what).where(where).order_by(what.desc()).limit(limit - len(rows))
    if at is not None:
        untimed = untimed.where(at.is_(None))
    if after is not None:
        untimed = untimed.where(what < after.id)
    return rows + [Like(id_, NO_TIME) for id_ in connection.scalars(untimed)]


def _below(
    what: Column[Any], at: Column[Any], cursor: Cursor, *, texts: bool
) -> ColumnElement[bool]:
    """Select the rows after a cursor. ``texts`` is True if times are stored as strings."""
    lower = what < cursor.id
    moment = _time(cursor.at_us, at)
    earlier, same = at < moment, at == moment
    if texts and not moment.microsecond:
        # CURRENT_TIMESTAMP writes no fraction: another text of the same moment, and a smaller one.
        short = literal(moment.replace(tzinfo=None).isoformat(" "), String())
        earlier, same = at < short, or_(at == short, same)
    below = or_(earlier, and_(same, lower))
    return and_(at <= moment, below)  # says nothing new, but tells an index where to begin


def _micros(moment: datetime.datetime) -> int:
    """A time as whole microseconds; what a database gives without a zone is UTC."""
    return (
        (moment if moment.tzinfo else moment.replace(tzinfo=datetime.UTC)) - _DAWN
    ) // _MICROSECOND


def _time(micros: int, column: Column[Any]) -> datetime.datetime:
    """The inverse, as the column takes it; a type of the application's own is told the zone."""
    moment = _DAWN + datetime.timedelta(microseconds=micros)
    aware = isinstance(column.type, TypeDecorator) or getattr(column.type, "timezone", False)
    return moment if aware else moment.replace(tzinfo=None)
