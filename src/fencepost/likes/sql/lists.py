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
    query = select(what, literal(None) if at is None else at).where(where).limit(limit)
    if at is not None:
        # Only where it is needed: an index that PostgreSQL was not told of this for can't serve it.
        query = query.order_by(at.desc().nulls_last() if at.nullable else at.desc())
    query = query.order_by(what.desc())
    if after is not None:
        sqlite = connection.dialect.name == "sqlite"
        query = query.where(_below(what, at, after, texts=sqlite))
    return [Like(one, _micros(moment)) for one, moment in connection.execute(query)]


def _below(
    what: Column[Any], at: Column[Any] | None, cursor: Cursor, *, texts: bool
) -> ColumnElement[bool]:
    """What comes after a row; ``texts`` where times are kept, and compared, as text."""
    lower = what < cursor.id
    if at is None:
        return lower
    if at.nullable and cursor.at_us == NO_TIME:
        return and_(at.is_(None), lower)
    moment = _time(cursor.at_us, at)
    earlier, same = at < moment, at == moment
    if texts and not moment.microsecond:
        # CURRENT_TIMESTAMP writes no fraction: another text of the same moment, and a smaller one.
        short = literal(moment.replace(tzinfo=None).isoformat(" "), String())
        earlier, same = at < short, or_(at == short, same)
    below = or_(earlier, and_(same, lower))
    if at.nullable:
        return or_(below, at.is_(None))
    return and_(at <= moment, below)  # says nothing new, but tells an index where to begin


def _micros(moment: datetime.datetime | None) -> int:
    """A time as whole microseconds; what a database gives without a zone is UTC."""
    if moment is None:
        return NO_TIME
    return (
        (moment if moment.tzinfo else moment.replace(tzinfo=datetime.UTC)) - _DAWN
    ) // _MICROSECOND


def _time(micros: int, column: Column[Any]) -> datetime.datetime:
    """The inverse, as the column takes it; a type of the application's own is told the zone."""
    moment = _DAWN + datetime.timedelta(microseconds=micros)
    aware = isinstance(column.type, TypeDecorator) or getattr(column.type, "timezone", False)
    return moment if aware else moment.replace(tzinfo=None)
