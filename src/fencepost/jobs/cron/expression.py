"""Compute the run times of a cron expression in a time zone, without I/O.

Daylight saving changes follow Debian's cron. If neither the minute nor the hour starts with ``*``,
the expression names fixed times, and each runs once per day. A skipped time runs right after the
change, and a repeated time runs on its first occurrence. Any other expression follows elapsed time:
skipped times do not run, and repeated times run twice.

cronsim parses the expression and finds the local times that match. It is given no time zone, because
it mishandles changes of 30 minutes and changes at midnight. This module converts its times to UTC.

Debian treats a change of three hours or more as a clock correction. This module draws that line at
a full day, such as Samoa's missing 30 December 2011, whose runs are dropped.

The syntax is that of Debian's cron: lists, ranges, steps, names of months and weekdays, and 7 for
Sunday. The extensions are ``5/15`` (every 15, starting at 5), ``L`` (last day of the month), ``LW``
(last working day), ``FRIL`` (last Friday) and ``FRI#2`` (second Friday).
"""

import heapq
import re
import zoneinfo
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import groupby, islice, takewhile, tee
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from fencepost._core import validate
from fencepost._core.text import brief
from fencepost.errors import Refused
from fencepost.jobs.options import no_time_zone

MAX_PREVIEW: Final = 100_000
_WEEKDAYS: Final = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
_WEEKDAY_NAMES: Final = "SUNDAY MONDAY TUESDAY WEDNESDAY THURSDAY FRIDAY SATURDAY"
_MONTH_NAMES: Final = (
    "JANUARY FEBRUARY MARCH APRIL MAY JUNE JULY AUGUST SEPTEMBER OCTOBER NOVEMBER DECEMBER"
)
_ALIASES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_FIELD_LENGTHS: Final = (60, 24, 31, 12, 7)
_FIELDS: Final = (
    "the five fields are minute (0-59), hour (0-23), day of month (1 to the month's length), "
    "month (1-12 or JAN-DEC) and weekday (0-7 or SUN-SAT), and a range must not end before it starts"
)
_DAY: Final = timedelta(days=1)
_MINUTE: Final = timedelta(minutes=1)
_RAREST_DAY: Final = 41 * 366 * _DAY  # 29 February returns to a weekday after at most 40 years.


def _for_cronsim(expression: str) -> str:
    """Return the five fields as cronsim spells them, and refuse what it would misread."""
    if expression.startswith("@") and expression not in _ALIASES:
        raise Refused(f"the aliases are {', '.join(_ALIASES)}; for an interval, use every()")
    fields = _ALIASES.get(expression, expression).upper().split()
    if len(fields) != len(_FIELD_LENGTHS):
        raise Refused(f"expected five fields, got {len(fields)}; for an interval, use every()")
    corrected = [
        *fields[:3],
        _shorten(fields[3], _MONTH_NAMES),
        _shorten(fields[4], _WEEKDAY_NAMES),
    ]
    if corrected != fields:
        raise Refused(
            f"the name of a month or a weekday has three letters, so write {' '.join(corrected)!r}"
        )
    for field, length in zip(fields, _FIELD_LENGTHS, strict=True):
        if any(int(step) > length for step in re.findall("/([0-9]+)", field)):
            raise Refused(
                f"a step starts again within its field, so it cannot exceed {length}; "
                "for a longer interval, use every()"
            )
    if re.search(r"\bLW?/|#0", " ".join(fields)):
        raise Refused("L and LW take no step, and an occurrence is from #1 to #5")
    return " ".join([*fields[:-1], ",".join(map(_weekday, fields[-1].split(",")))])


def _shorten(field: str, names: str) -> str:
    """Give each word that stands for one of ``names``, such as THURS or MONDAYS, its three letters."""

    def shorten(word: re.Match[str]) -> str:
        for suffix in ("", "S", "L"):
            found = [
                name for name in names.split() if name.startswith(word[0].removesuffix(suffix))
            ]
            if len(found) == 1:
                return found[0][:3] + ("L" if suffix == "L" else "")
        return word[0]

    return re.sub("[A-Z]{2,}", shorten, field)


def _weekday(item: str) -> str:
    if re.fullmatch(r"(L|[-/].*)", item[3:]) and item[:3] in _WEEKDAYS:  # FRIL becomes 5L.
        item = f"{_WEEKDAYS.index(item[:3])}{item[3:]}"
    item = re.sub(r"^(0*[1-7])-(SUN|0+)\b", r"\1-7", item)  # FRI-SUN ends on Sunday.
    return re.sub(r"^(0*[0-6])/", r"\1-6/", item)  # MON/2 does not wrap to Sunday.


class Cron:
    """Computes the run times of a cron expression in a time zone. It schedules nothing.

    Args:
        expression: Minute, hour, day of month, month and weekday, or an alias like ``@daily``.
        tz: An IANA name, a ``ZoneInfo`` or ``datetime.UTC``.

    Raises:
        Refused: The expression is invalid or never matches, or the time zone is unknown.
    """

    def __init__(self, expression: str, tz: str | tzinfo = "UTC") -> None:
        if not isinstance(expression, str) or len(expression) > 1000:
            raise Refused(
                f"a cron expression must be a str of at most 1000 characters, got {brief(expression)}; "
                "for an interval, use every()"
            )
        self.expression = " ".join(expression.split())
        self.zone = zone_of(tz)
        self.key = f"{self.expression}|{self.zone.key}"
        now = datetime.now(UTC).replace(tzinfo=None)
        try:
            self._fields = _for_cronsim(self.expression)
            matches = CronSim(self._fields, now)
        except CronSimError as error:
            raise Refused(
                f"cron expression {expression!r} can never run: {str(error).lower()}; {_FIELDS}"
            ) from None
        except Refused as error:
            raise Refused(f"cron expression {expression!r}: {error}") from None
        self._is_fixed = not any(field.startswith("*") for field in self._fields.split()[:2])
        if not any(self._in_utc(takewhile(lambda at: at < now + _RAREST_DAY, matches), 0)):
            raise Refused(
                f"cron expression {expression!r} never matches; if a month has that day, the clocks "
                f"of {self.zone.key} always skip those times, so choose another hour"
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
        except StopIteration, OverflowError:
            raise Refused(f"after is too close to the year 1 or 9999, got {after}") from None

    def after(self, moment: datetime) -> Iterator[datetime]:
        """Return the run times after an aware datetime, in order and in UTC."""
        start = to_utc(moment)
        # Before a change that repeats an hour, local times that have passed are yet to come again.
        offset = self._offset(start.astimezone(self.zone).replace(tzinfo=None), fold=1)
        first, second = tee(CronSim(self._fields, start.replace(tzinfo=None) + offset))
        runs = heapq.merge(self._in_utc(first, 0), self._in_utc(second, 1))
        return (at for at, _ in groupby(runs) if at > start)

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
        validate.integer("n", n, 0, MAX_PREVIEW)
        return [at.astimezone(self.zone) for at in islice(times, n)]

    def latest(self, after: datetime, until: datetime, limit: int) -> tuple[list[datetime], int]:
        """Return the last ``limit`` run times in ``(after, until]``, and the total in that range."""
        times = list(self.between(after, until))
        return times[-limit:], len(times)

    def _in_utc(self, matches: Iterable[datetime], fold: int) -> Iterator[datetime]:
        """Convert naive local times. ``fold`` selects the first or second occurrence of a repeated one."""
        for local in matches:
            jump = self._jump(local)
            runs_once = self._is_fixed and abs(jump) < _DAY
            if jump > timedelta() and not runs_once:
                continue
            shown = local
            while self._jump(shown) > timedelta():
                shown += _MINUTE
            yield shown.replace(tzinfo=UTC) - self._offset(shown, 0 if runs_once else fold)

    def _jump(self, local: datetime) -> timedelta:
        """Return the change of the clocks that skips (positive) or repeats (negative) a local time."""
        return self._offset(local, fold=1) - self._offset(local, fold=0)

    def _offset(self, local: datetime, fold: int) -> timedelta:
        return self.zone.utcoffset(local.replace(fold=fold)) or timedelta()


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
    except zoneinfo.ZoneInfoNotFoundError, ValueError, OSError, TypeError, RecursionError:
        hint = "use a name of the tz database such as Europe/Berlin"
        if not zoneinfo.available_timezones():
            hint = "this machine has no tz database: pip install tzdata"
        raise Refused(f"unknown time zone {brief(tz)}; {hint}") from None
