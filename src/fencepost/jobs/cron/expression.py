"""Compute the run times of a cron expression in a time zone, without a clock or I/O.

Daylight saving changes follow Debian's cron. If neither the minute nor the hour starts with ``*``,
the expression names fixed times, and each runs once per day. A skipped time runs right after the
change, and a repeated time runs on its first occurrence. Any other expression follows elapsed time:
skipped times do not run, and repeated times run twice.

The search walks through UTC one day at a time. Walking local time, as cronsim 2.8 does, mishandles
changes of 30 minutes and changes at midnight. Between changes, local time is UTC plus a constant,
so a day with a change consists of two such spans. No zone has changed twice in one day since 1972.

Debian treats a change of three hours or more as a clock correction. This module draws that line at
a full day, such as Samoa's missing 30 December 2011, whose runs are dropped.
"""

from __future__ import annotations

import zoneinfo
from bisect import bisect_left
from datetime import UTC, date, datetime, time, timedelta
from functools import cached_property
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Final
from zoneinfo import ZoneInfo

from fencepost.errors import Refused
from fencepost.jobs.cron.fields import parse_fields

if TYPE_CHECKING:
    from collections.abc import Iterator

_DAY: Final = timedelta(days=1)
_SECOND: Final = timedelta(seconds=1)
_ERA: Final = 146_097  # The Gregorian calendar, including weekdays, repeats after this many days.
_LAST: Final = datetime.max - 4 * _DAY


class Cron:
    """A cron expression in a time zone.

    Args:
        expression: Minute, hour, day of month, month and weekday, or an alias like ``@daily``.
        tz: The time zone, or its IANA name.

    Raises:
        Refused: The expression is invalid or never matches, or the time zone is unknown.
    """

    def __init__(self, expression: str, tz: str | ZoneInfo = "UTC") -> None:
        self.fields = parse_fields(expression)
        self.expression = " ".join(expression.split())
        self.zone = zone_of(tz)
        self.key = f"{self.expression}|{self.zone.key}"
        if self._next_day(date(2000, 1, 1)) is None:
            raise Refused(
                f"cron expression {expression!r} never matches, because no month has that day"
            )

    def __repr__(self) -> str:
        return f"Cron({self.expression!r}, tz={self.zone.key!r})"

    def after(self, moment: datetime) -> Iterator[datetime]:
        """Return the run times after an aware datetime, in order and in UTC."""
        start = to_utc(moment).replace(tzinfo=None)
        return (at.replace(tzinfo=UTC) for at in self._walk(start) if at > start)

    def between(self, after: datetime, until: datetime) -> Iterator[datetime]:
        """Return the run times in ``(after, until]``, in UTC. Both bounds must be aware."""
        # Datetimes of one zone compare by wall time, which is wrong in a repeated hour.
        end = to_utc(until)
        return takewhile(lambda at: at <= end, self.after(after))

    def preview(self, n: int, after: datetime) -> list[datetime]:
        """Return the next ``n`` run times after an aware datetime, in the expression's zone."""
        return [at.astimezone(self.zone) for at in islice(self.after(after), n)]

    def latest(self, after: datetime, until: datetime, limit: int) -> tuple[list[datetime], int]:
        """Return the last ``limit`` run times in ``(after, until]``, and the total in that range."""
        times = list(self.between(after, until))
        return times[-limit:], len(times)

    # -- The methods below use naive datetimes, in UTC unless they are named local.

    def _walk(self, start: datetime) -> Iterator[datetime]:
        """Yield every run time from the start of ``start``'s day."""
        begin = datetime.combine(start.date(), time())
        while begin < _LAST:
            # A UTC day overlaps the same local date and one of the adjacent dates.
            near = begin.date() - _DAY
            if (found := self._next_day(near)) is None:
                return
            if found - near > 2 * _DAY:
                begin = datetime.combine(found - _DAY, time())
            yield from self._day(begin, begin + _DAY)
            begin += _DAY

    def _next_day(self, day: date) -> date | None:
        """Return the first matching date on or after ``day``."""
        for _ in range(_ERA):
            if self.fields.matches(day):
                return day
            if day.month not in self.fields.months:
                day = (day.replace(day=1) + 32 * _DAY).replace(day=1)
            else:
                day += _DAY
            if day.year >= _LAST.year:
                break
        return None

    def _day(self, begin: datetime, end: datetime) -> Iterator[datetime]:
        old, new = self._offset(begin), self._offset(end)
        if old == new:
            yield from self._span(begin, end, old)
            return
        change = self._change(begin, end, old)
        yield from self._span(begin, change, old)
        jumped = self.fields.fixed and timedelta() < new - old < _DAY
        if jumped and any(True for _ in self._local(change + old, change + new)):
            yield change
            # The moment of the change may also match, and must not run twice.
            change += _SECOND
        yield from self._span(change, end, new)

    def _span(self, begin: datetime, end: datetime, offset: timedelta) -> Iterator[datetime]:
        for local in self._local(begin + offset, end + offset):
            if not (self.fields.fixed and self._shown_before(local, offset)):
                yield local - offset

    def _local(self, begin: datetime, end: datetime) -> Iterator[datetime]:
        """Yield the matching local times in ``[begin, end)``."""
        day = begin.date()
        while (midnight := datetime.combine(day, time())) < end:
            if self.fields.matches(day):
                first = bisect_left(self._times, begin - midnight)
                for since in islice(self._times, first, None):
                    if (at := midnight + since) >= end:
                        return
                    yield at
            day += _DAY

    @cached_property
    def _times(self) -> list[timedelta]:
        """The run times of a matching day, as offsets from midnight."""
        return [
            timedelta(hours=hour, minutes=minute)
            for hour in self.fields.hours
            for minute in self.fields.minutes
        ]

    def _shown_before(self, local: datetime, offset: timedelta) -> bool:
        """Return whether this is the second occurrence of a repeated local time."""
        earlier = local.replace(tzinfo=self.zone, fold=0).utcoffset() or timedelta()
        # In a gap, fold 0 has the smaller offset, but a span contains no such times.
        return timedelta() < earlier - offset < _DAY

    def _offset(self, at: datetime) -> timedelta:
        return at.replace(tzinfo=UTC).astimezone(self.zone).utcoffset() or timedelta()

    def _change(self, begin: datetime, end: datetime, old: timedelta) -> datetime:
        """Return the first second of the day whose UTC offset differs from ``old``."""
        low, high = 0, int((end - begin) / _SECOND)
        while high - low > 1:
            middle = (low + high) // 2
            if self._offset(begin + middle * _SECOND) == old:
                low = middle
            else:
                high = middle
        return begin + high * _SECOND


def to_utc(moment: datetime) -> datetime:
    """Convert an aware datetime to UTC, or raise ``Refused`` for a naive one."""
    if moment.utcoffset() is None:
        raise Refused(f"{moment!r} has no time zone; pass an aware datetime")
    return moment.astimezone(UTC)


def zone_of(tz: str | ZoneInfo) -> ZoneInfo:
    """Return the time zone with an IANA name, or raise ``Refused`` if it is unknown."""
    if isinstance(tz, ZoneInfo):
        if not tz.key:
            raise Refused("the time zone has no name; use an IANA name such as Europe/Berlin")
        return tz
    try:
        return ZoneInfo(tz)
    except (zoneinfo.ZoneInfoNotFoundError, ValueError, OSError, TypeError):
        missing = not zoneinfo.available_timezones()
        hint = (
            "this machine has no tz database: pip install tzdata"
            if missing
            else "use a name of the tz database such as Europe/Berlin"
        )
        raise Refused(f"unknown time zone {tz!r}; {hint}") from None
