"""Parse the five fields of a cron expression.

The syntax is that of Debian's cron: lists, ranges, steps, names of months and weekdays, and 7 for
Sunday. The extensions are ``5/15`` (every 15, starting at 5), ``L`` (last day of the month), ``LW``
(last working day), ``FRIL`` (last Friday) and ``FRI#2`` (second Friday).
"""

from __future__ import annotations

import calendar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from fencepost.errors import Refused

if TYPE_CHECKING:
    from datetime import date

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
        return set(range(low, high + 1, int(step_text) if slash else 1))


_MINUTE: Final = _Field("minute", 0, 59)
_HOUR: Final = _Field("hour", 0, 23)
_DAY: Final = _Field("day of month", 1, 31)
_MONTH: Final = _Field("month", 1, 12, _MONTHS)
_WEEKDAY: Final = _Field("day of week", 0, 7, _DAYS)
_ORDER: Final = (_MINUTE, _HOUR, _DAY, _MONTH, _WEEKDAY)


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
        return _parse(expression)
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
    found = {value for item in plain for value in _DAY.values(item)}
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
