"""Compute a row's run times, and convert them to and from the times that its columns hold."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import count
from typing import Final
from zoneinfo import ZoneInfo

from django.conf import settings
from django.core.exceptions import ValidationError

from fencepost.errors import Refused
from fencepost.jobs.cron.expression import Cron, zone_of

_MIN_INTERVAL: Final = timedelta(minutes=1)
_MAX_INTERVAL: Final = timedelta(days=366)


@dataclass(frozen=True, slots=True)
class Timing:
    """A valid cron expression or interval, and the zone in which its times are shown."""

    trigger: Cron | timedelta
    zone: ZoneInfo

    def after(self, now: datetime, planned: datetime | None) -> Iterator[datetime]:
        """Return the run times after ``now``. An interval keeps in step with the ``planned`` run."""
        if isinstance(trigger := self.trigger, Cron):
            return trigger.after(now)
        # Rows are checked on the minute, so a time between two checks would always be late.
        start = planned or now.replace(second=0, microsecond=0)
        first = max((now - start) // trigger + 1, 0)
        return (start + number * trigger for number in count(first))


def parse(cron: str, every: timedelta | None, timezone: str) -> Timing:
    """Return the timing of a row, or raise ``ValidationError`` for the field that is wrong."""
    try:
        zone = zone_of(zone_name(timezone))
    except Refused as error:
        raise ValidationError({"timezone": str(error)}) from None
    if bool(cron) == (every is not None):
        raise ValidationError({"cron": "Set either “cron” or “every”, and leave the other empty."})
    if every is None:
        try:
            return Timing(Cron(cron, zone), zone)
        except Refused as error:
            raise ValidationError({"cron": str(error).replace("every()", "“every”")}) from None
    if not _MIN_INTERVAL <= every <= _MAX_INTERVAL:
        problem = f"An interval must be from a minute (00:01:00) to 366 days, got {every}."
        raise ValidationError({"every": problem})
    return Timing(every, zone)


def zone_name(timezone: str) -> str:
    """Return the zone of a row, which defaults to the site's."""
    return timezone or settings.TIME_ZONE or "UTC"


def to_column(moment: datetime) -> datetime:
    """Return an aware time as the site stores it. Without ``USE_TZ``, that is its local time."""
    if settings.USE_TZ:
        return moment
    return datetime.fromtimestamp(moment.timestamp(), _site_zone()).replace(tzinfo=None)


def from_column(moment: datetime) -> datetime:
    """Return a time of the site in UTC."""
    return moment.replace(tzinfo=moment.tzinfo or _site_zone()).astimezone(UTC)


def _site_zone() -> ZoneInfo | None:
    return ZoneInfo(settings.TIME_ZONE) if settings.TIME_ZONE else None
