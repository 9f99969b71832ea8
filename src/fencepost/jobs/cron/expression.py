"""Compute the run times of a cron expression in a time zone, without I/O.

Daylight saving changes follow Debian's cron. If neither the minute nor the hour starts with ``*``,
the expression names fixed times, and each runs once per day. A skipped time runs right after the
change, and a repeated time runs on its first occurrence. Any other expression follows elapsed time:
skipped times do not run, and repeated times run twice.

The search walks through UTC one day at a time. Walking local time, as cronsim 2.8 does, mishandles
changes of 30 minutes and changes at midnight. Between changes, local time is UTC plus a constant,
so a day with a change consists of two such spans. No zone has changed twice in one day since 1972.

Debian treats a change of three hours or more as a clock correction. This module draws that line at
a full day, such as Samoa's missing 30 December 2011, whose runs are dropped.

The syntax is that of Debian's cron: lists, ranges, steps, names of months and weekdays, and 7 for
Sunday. The extensions are ``5/15`` (every 15, starting at 5), ``L`` (last day of the month), ``LW``
(last working day), ``FRIL`` (last Friday) and ``FRI#2`` (second Friday).
"""

from __future__ import annotations

import calendar
import zoneinfo
from bisect import bisect_left
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import cached_property
from itertools import islice, product, takewhile
from typing import TYPE_CHECKING, Final
from zoneinfo import ZoneInfo

from fencepost._core.text import brief
from fencepost.errors import Refused
from fencepost.jobs.options import no_time_zone

if TYPE_CHECKING:
    from collections.abc import Iterator

_MONTHS: Final = (
    "JAN",
    "FEB",
    "MAR",
    "APR",
    "MAY",
    "JUN",
    "JUL",
    "AUG",
    "SEP",
    "OCT",
    "NOV",
    "DEC",
)
_DAYS: Final = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_ALIASES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_DAY: Final = timedelta(days=1)
_SECOND: Final = timedelta(seconds=1)
_ERA: Final = 146_097  # The Gregorian calendar, including weekdays, repeats after this many days.
_YEARS: Final = range(2000, 2028)  # Both common and leap years start on every weekday in these.
_RAREST_DAY: Final = 41 * 366 * _DAY  # 29 February returns to a weekday after at most 40 years.
_LAST: Final = datetime.max - 4 * _DAY


@dataclass(frozen=True, slots=True)
class _Field:
    """The name, bounds and symbolic values of one field."""

    name: str
    low: int
    high: int
    names: tuple[str, ...] = ()

    def error(self, text: str, reason: str) -> Refused:
        return Refused(f"{self.name} {text!r}: {reason}")

    def number(self, text: str) -> int:
        """Parse a number or a name, and check the field's bounds."""
        if text in self.names:
            return self.names.index(text) + self.low
        if not (text.isascii() and text.isdecimal()):
            named = f" or {self.names[0]} … {self.names[-1]}" if self.names else ""
            raise self.error(text, f"expected a number from {self.low} to {self.high}{named}")
        if not self.low <= (value := int(text)) <= self.high:
            raise self.error(text, f"must be between {self.low} and {self.high}")
        return value

    def values(self, text: str) -> set[int]:
        """Expand one list item, such as ``*``, ``7``, ``1-5``, ``*/10``, ``5/15`` or ``8-18/2``."""
        base, slash, step_text = text.partition("/")
        first, dash, last = base.partition("-")
        if base == "*":
            low, high = self.low, self.high
        elif dash:
            low, high = self.number(first), self.number(last)
            if self.names is _DAYS and high == 0 < low:
                high = 7  # A range such as FRI-SUN ends on Sunday.
            if low > high:
                raise self.error(text, "the range ends before it starts; split it into two ranges")
        else:
            low = high = self.number(first)
            if slash:
                high = max(low, 6) if self.names is _DAYS else self.high  # Do not wrap to Sunday.
        if slash and not (step_text.isascii() and step_text.isdecimal() and int(step_text) > 0):
            raise self.error(text, f"the step {step_text!r} must be a positive integer")
        step = int(step_text) if slash else 1
        span = 7 if self.names is _DAYS else self.high - self.low + 1
        if step > span:
            raise self.error(
                text,
                f"a step starts again within its field, so it cannot exceed {span}; "
                "for a longer interval, use the queue's every()",
            )
        return set(range(low, high + 1, step))


_MINUTE: Final = _Field("minute", 0, 59)
_HOUR: Final = _Field("hour", 0, 23)
_DAY_OF_MONTH: Final = _Field("day of month", 1, 31)
_MONTH: Final = _Field("month", 1, 12, _MONTHS)
_WEEKDAY: Final = _Field("day of week", 0, 7, _DAYS)
_ORDER: Final = (_MINUTE, _HOUR, _DAY_OF_MONTH, _MONTH, _WEEKDAY)


@dataclass(frozen=True, slots=True)
class Fields:
    """The local dates and times that an expression matches.

    Attributes:
        minutes: Matching minutes, sorted.
        hours: Matching hours, sorted.
        days: Matching days of the month.
        months: Matching months.
        weekdays: Matching weekdays, where 0 is Sunday.
        last_day: Whether the last day of the month matches.
        last_workday: Whether the month's last day from Monday to Friday matches.
        nth: Pairs of a weekday and its occurrence in the month, where -1 is the last.
        both: Whether both day fields must match, rather than either.
        fixed: Whether neither the minute nor the hour starts with ``*``.
    """

    minutes: tuple[int, ...]
    hours: tuple[int, ...]
    days: frozenset[int]
    months: frozenset[int]
    weekdays: frozenset[int]
    last_day: bool
    last_workday: bool
    nth: frozenset[tuple[int, int]]
    both: bool
    fixed: bool

    def matches(self, day: date) -> bool:
        """Return whether a date matches."""
        if day.month not in self.months:
            return False
        if self.both:
            return self._matches_day(day) and self._matches_weekday(day)
        return self._matches_day(day) or self._matches_weekday(day)

    def ever_matches(self) -> bool:
        """Return whether any date matches."""
        if not self.both:  # The weekday suffices, and even February can have five of each.
            return True
        days = set(self.days)
        if self.last_day or self.last_workday:
            days.update(range(26, 32))
        for year, month in product(_YEARS, self.months):
            length = calendar.monthrange(year, month)[1]
            if any(self.matches(date(year, month, day)) for day in days if day <= length):
                return True
        return False

    def _matches_day(self, day: date) -> bool:
        if day.day in self.days:
            return True
        if day.day < 26 or not (self.last_day or self.last_workday):
            return False
        end = calendar.monthrange(day.year, day.month)[1]
        if self.last_day and day.day == end:
            return True
        weekday = day.weekday()
        return self.last_workday and (
            (weekday < 5 and day.day == end) or (weekday == 4 and day.day >= end - 2)
        )

    def _matches_weekday(self, day: date) -> bool:
        weekday = day.isoweekday() % 7
        if weekday in self.weekdays:
            return True
        if not self.nth:
            return False
        last = day.day + 7 > calendar.monthrange(day.year, day.month)[1]
        return (weekday, (day.day + 6) // 7) in self.nth or (last and (weekday, -1) in self.nth)


def parse_fields(expression: str) -> Fields:
    """Parse an expression or an alias like ``@daily``. ``Refused`` names the invalid field."""
    if not isinstance(expression, str) or len(expression) > 1000:
        raise Refused("a cron expression must be a str of at most 1000 characters")
    try:
        return _parse(expression.strip())
    except Refused as error:
        raise Refused(f"cron expression {expression!r}: {error}") from None


def _parse(expression: str) -> Fields:
    if expression.startswith("@") and expression not in _ALIASES:
        raise Refused(f"the supported aliases are {', '.join(_ALIASES)}")
    parts = _ALIASES.get(expression, expression).upper().split()
    if len(parts) != len(_ORDER):
        raise Refused(
            f"expected five fields ({', '.join(field.name for field in _ORDER)}), got {len(parts)}"
        )
    minutes, hours, days, months, weekdays = parts
    of_month, last_day, last_workday = _days(days)
    of_week, nth = _weekdays(weekdays)
    return Fields(
        minutes=tuple(sorted(_expand(_MINUTE, minutes))),
        hours=tuple(sorted(_expand(_HOUR, hours))),
        days=frozenset(of_month),
        months=frozenset(_expand(_MONTH, months)),
        weekdays=frozenset(weekday % 7 for weekday in of_week),
        last_day=last_day,
        last_workday=last_workday,
        nth=frozenset(nth),
        # As in Debian's cron, a day field that starts with `*` (even `*/2`) restricts the other.
        both=days.startswith("*") or weekdays.startswith("*"),
        fixed=not minutes.startswith("*") and not hours.startswith("*"),
    )


def _expand(field: _Field, text: str) -> set[int]:
    return {value for item in text.split(",") for value in field.values(item)}


def _days(text: str) -> tuple[set[int], bool, bool]:
    """Return the listed days of the month, and whether ``L`` and ``LW`` are present."""
    items = text.split(",")
    plain = [item for item in items if item not in ("L", "LW")]
    found = {value for item in plain for value in _DAY_OF_MONTH.values(item)}
    return found, "L" in items, "LW" in items


def _weekdays(text: str) -> tuple[set[int], set[tuple[int, int]]]:
    """Return the plain weekdays, and the weekdays that are limited to one week of the month."""
    plain: set[int] = set()
    nth: set[tuple[int, int]] = set()
    for item in text.split(","):
        day, sign, count = item.partition("#")
        if sign:
            if count not in ("1", "2", "3", "4", "5"):
                raise _WEEKDAY.error(item, "the occurrence must be between #1 and #5")
            nth.add((_WEEKDAY.number(day) % 7, int(count)))
        elif item.endswith("L") and len(item) > 1:
            nth.add((_WEEKDAY.number(item[:-1]) % 7, -1))
        else:
            plain |= _WEEKDAY.values(item)
    return plain, nth


class Cron:
    """Computes the run times of a cron expression in a time zone. It schedules nothing.

    Args:
        expression: Minute, hour, day of month, month and weekday, or an alias like ``@daily``.
        tz: An IANA name, a ``ZoneInfo`` or ``datetime.UTC``.

    Raises:
        Refused: The expression is invalid or never matches, or the time zone is unknown.
    """

    def __init__(self, expression: str, tz: str | tzinfo = "UTC") -> None:
        self.fields = parse_fields(expression)
        self.expression = " ".join(expression.split())
        self.zone = zone_of(tz)
        self.key = f"{self.expression}|{self.zone.key}"
        if not self.fields.ever_matches():
            raise Refused(
                f"cron expression {expression!r} never matches, because no month has that day"
            )
        today = datetime.now(UTC).replace(tzinfo=None)
        if not (self.fields.fixed or any(self._walk(today, today + _RAREST_DAY))):
            raise Refused(
                f"cron expression {expression!r} never matches, because the clocks of "
                f"{self.zone.key} always skip those times; choose another hour"
            )

    def __repr__(self) -> str:
        return f"Cron({self.expression!r}, tz={self.zone.key!r})"

    def next(self, after: datetime | None = None) -> datetime:
        """Return the next run time, in UTC.

        Args:
            after: An aware datetime. The result is later than it. The default is the current time.

        Raises:
            Refused: ``after`` has no time zone, or is at either end of the range of ``datetime``.
        """
        try:
            return next(self.after(datetime.now(UTC) if after is None else after))
        except (StopIteration, OverflowError):
            raise Refused(f"after is too close to the year 1 or 9999, got {after}") from None

    def after(self, moment: datetime) -> Iterator[datetime]:
        """Return the run times after an aware datetime, in order and in UTC."""
        start = to_utc(moment).replace(tzinfo=None)
        return (at.replace(tzinfo=UTC) for at in self._walk(start) if at > start)

    def between(self, after: datetime, until: datetime) -> Iterator[datetime]:
        """Return the run times in ``(after, until]``, in UTC. Both bounds must be aware."""
        # Datetimes of one zone compare by wall time, which is wrong in a repeated hour.
        end = to_utc(until)
        return takewhile(lambda at: at <= end, self.after(after))

    def preview(self, n: int = 5, after: datetime | None = None) -> list[datetime]:
        """Return the next run times, in the expression's time zone.

        Args:
            n: Number of times to return.
            after: Aware datetime to start after. The default is the current time.
        """
        times = self.after(datetime.now(UTC) if after is None else after)
        return [at.astimezone(self.zone) for at in islice(times, n)]

    def latest(self, after: datetime, until: datetime, limit: int) -> tuple[list[datetime], int]:
        """Return the last ``limit`` run times in ``(after, until]``, and the total in that range."""
        times = list(self.between(after, until))
        return times[-limit:], len(times)

    # -- The methods below use naive datetimes, in UTC unless they are named local.

    def _walk(self, start: datetime, end: datetime = _LAST) -> Iterator[datetime]:
        """Yield every run time from the start of ``start``'s day, until about ``end``."""
        begin = datetime.combine(start.date(), time())
        while begin < end:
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
    if not isinstance(moment, datetime):
        raise Refused(f"expected an aware datetime, got {brief(moment)}")
    if moment.utcoffset() is None:
        raise no_time_zone(moment)
    return moment.astimezone(UTC)


def zone_of(tz: str | tzinfo) -> ZoneInfo:
    """Return the zone of the tz database that ``tz`` stands for, or raise ``Refused``."""
    if isinstance(tz, ZoneInfo) and tz.key:
        return tz
    if isinstance(tz, tzinfo):
        if tz != UTC:  # Workers share a schedule by its zone's name.
            raise Refused(
                f"the time zone has no name in the tz database, got {tz!r}; "
                "use an IANA name such as Europe/Berlin"
            )
        tz = "UTC"
    try:
        return ZoneInfo(tz)
    except (zoneinfo.ZoneInfoNotFoundError, ValueError, OSError, TypeError, RecursionError):
        missing = not zoneinfo.available_timezones()
        hint = (
            "this machine has no tz database: pip install tzdata"
            if missing
            else "use a name of the tz database such as Europe/Berlin"
        )
        raise Refused(f"unknown time zone {brief(tz)}; {hint}") from None
