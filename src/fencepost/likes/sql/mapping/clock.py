"""Gives a new like the time that the application's own INSERT would give it."""

import contextlib
import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, Final, Literal

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError
from sqlalchemy.types import TypeDecorator, TypeEngine

from fencepost._core.text import brief
from fencepost.errors import Refused
from fencepost.likes.sql.mapping.ids import Decorated
from fencepost.likes.sql.mapping.values import NeedsContext, python_value
from fencepost.sql import dialects

_MICROSECOND: Final = timedelta(microseconds=1)
_ZONE_STEP: Final = timedelta(minutes=15)  # Zones differ by multiples of it, and change on them.
_SESSION_TIME: Final = sa.literal_column("LOCALTIMESTAMP", sa.DateTime())

Unit = Literal["s", "ms", "us"]
MICROSECONDS: Final = {"s": 1_000_000, "ms": 1_000, "us": 1}
"""The length of each unit."""
UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
CONVERSION_ERRORS: Final = (AttributeError, OverflowError, TypeError, ValueError)
"""The exceptions that converting a value raises if that value is not a time."""


class Clock:
    """The clock of a ``liked_at`` column: that of its default, and otherwise UTC.

    Attributes:
        has_own_type: Whether the column's type converts a value, which an array would bypass.
        converts_in_sql: Whether it does that with an SQL expression.
        array_type: The type of an array of times that need no conversion.
    """

    def __init__(self, column: sa.Column[Any], unit: str | None, dialect: sa.Dialect) -> None:
        self._column = column
        self._unit = unit
        self._dialect = dialect
        fresh = type(dialect)()  # IdColumn explains the new dialect.
        layers = Decorated(column.type, fresh)
        own = column.type.dialect_impl(fresh)
        self.converts_in_sql = own.bind_expression(sa.bindparam("time")) is not None
        self.has_own_type = self.converts_in_sql or own.bind_processor(fresh) is not None
        self._stored = layers.stored
        self._is_decorated = layers.binds
        self._has_zone = dialect.name == "postgresql" and getattr(self._stored, "timezone", False)
        self.array_type: TypeEngine[Any] = sa.BigInteger() if unit else sa.DateTime(self._has_zone)
        self._sql_default = _sql_default(column, dialect)
        self._offset = -1, timedelta()

    def times(self, connection: sa.Connection, number: int) -> list[Any]:
        """Return times from now on, one microsecond apart."""
        now = datetime.now(UTC) if self._unit else self._now(connection)
        times = [now + index * _MICROSECOND for index in range(number)]
        return [unix_time(each, self._unit) for each in times] if self._unit else times

    def for_array(
        self, dialect: sa.Dialect, times: Sequence[Any]
    ) -> tuple[TypeEngine[Any], list[str]]:
        """Convert times with the column's type. Return the type of their array, and its elements."""
        if convert := self._column.type.dialect_impl(dialect).bind_processor(dialect):
            times = [*map(convert, times)]
        is_aware = bool(times) and getattr(times[0], "tzinfo", None) is not None
        return self.array_type if self._unit else sa.DateTime(is_aware), [*map(str, times)]

    def moment(self, microseconds: int) -> datetime:
        """Return the value to compare the column with, for a time that was read from it.

        It is naive if the type keeps naive times. PostgreSQL would move an aware one to its own zone.
        """
        aware = UNIX_EPOCH + microseconds * _MICROSECOND
        if self._has_zone or self.converts_in_sql:
            return aware
        naive = aware.replace(tzinfo=None)
        own = self._column.type.dialect_impl(self._dialect)
        with contextlib.suppress(Exception):  # The type may reject a naive time.
            steps = own.bind_processor(self._dialect), own.result_processor(self._dialect, None)
            time: Any = naive
            for step in filter(None, steps):
                time = step(time)
            if time == naive:
                return naive
        return aware if isinstance(self._column.type, TypeDecorator) else naive

    def _now(self, connection: sa.Connection) -> Any:
        default = self._column.default
        if default is not None and default.is_callable:
            with contextlib.suppress(NeedsContext):
                now = python_value(default)()
                if self._is_decorated and hasattr(now, "tzinfo"):
                    return now
                if isinstance(now, datetime) and not self._has_zone:
                    return self._without_zone(connection, now) if now.tzinfo else now
        now = datetime.now(UTC)
        if self._is_decorated or self._has_zone:
            return now
        if dialects.is_mysql(self._dialect) and isinstance(self._stored, sa.TIMESTAMP):
            # Unlike DATETIME, this type interprets values in the session's time zone.
            return connection.exec_driver_sql("SELECT NOW(6)").scalar_one()
        return now.replace(tzinfo=None) + self._zone(connection, now, self._sql_default)

    def _without_zone(self, connection: sa.Connection, now: datetime) -> datetime:
        """Return what a column without a zone stores for an aware time."""
        if self._dialect.name != "postgresql":
            return now.replace(tzinfo=None)
        now = now.astimezone(UTC)
        return now.replace(tzinfo=None) + self._zone(connection, now, _SESSION_TIME)

    def _zone(self, connection: sa.Connection, now: datetime, clock: Any) -> timedelta:
        """Return how far an SQL clock is ahead of UTC. That is read once per quarter of an hour."""
        step = (now - UNIX_EPOCH) // _ZONE_STEP
        known_at, offset = self._offset
        if clock is None or known_at == step:
            return offset
        try:
            with contextlib.suppress(*CONVERSION_ERRORS):
                ahead = connection.execute(sa.select(clock)).scalar_one() - now.replace(tzinfo=None)
                if abs(ahead) < timedelta(hours=15):  # Any other default is no clock.
                    offset = round(ahead / _ZONE_STEP) * _ZONE_STEP
        except DBAPIError as error:
            if not error.connection_invalidated:  # The next attempt does without the default.
                self._offset = step, offset
            raise
        self._offset = step, offset
        return offset


def _sql_default(column: sa.Column[Any], dialect: sa.Dialect) -> Any:
    """Return the column's default as a time without a zone, if the database computes it."""
    default = getattr(column.default or column.server_default, "arg", None)
    if not isinstance(default, sa.ClauseElement):
        return None
    if isinstance(default, sa.TextClause):  # MySQL's reflection includes this clause.
        default = sa.literal_column(re.split(r"(?i)\sON UPDATE\s", default.text)[0])
    return (sa.type_coerce if dialect.name == "sqlite" else sa.cast)(default, sa.DateTime())


# -- Converting between Unix time and the values of a liked_at column.


def unix_time(moment: datetime, unit: str) -> int:
    """Return an aware moment as a number of whole units."""
    return (moment - UNIX_EPOCH) // timedelta(microseconds=MICROSECONDS[unit])


def microseconds(time: Any, column: object, unit: str | None, zone: tzinfo = UTC) -> int:
    """Return a column's value as Unix microseconds. A naive time is taken to be in ``zone``."""
    try:
        if unit is not None:
            return int(time) * MICROSECONDS[unit]
        return unix_time(time if time.tzinfo else time.replace(tzinfo=zone), "us")
    except CONVERSION_ERRORS:
        raise unreadable(column, time) from None


def unreadable(column: object, found: object) -> Refused:
    """Return the error for a value that is not a time. ``found`` is it, or the error of reading it."""
    # Django reads some such values as None.
    got = "" if found is None else f" (got {brief(found)})"
    return Refused(
        f"{column} holds a value that is not a time, such as 0000-00-00{got}; "
        "update those rows to a valid time, or to NULL if the column is nullable"
    )
