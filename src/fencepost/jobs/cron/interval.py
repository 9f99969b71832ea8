"""Run times at a fixed interval."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from datetime import datetime, timedelta

from fencepost._core import validate
from fencepost._core.validate import Duration
from fencepost.jobs.cron.expression import to_utc
from fencepost.jobs.options import UNIX_EPOCH


class Interval:
    """Every multiple of an interval in Unix time, so that all schedulers agree on the runs."""

    def __init__(self, interval: Duration) -> None:
        # Job ids contain the run time in seconds, so runs must be at least a second apart.
        milliseconds = round(1000 * validate.seconds("interval", interval, 1, 366 * 86_400))
        self._step = timedelta(milliseconds=milliseconds)
        self.key = f"every {milliseconds}ms"

    def after(self, moment: datetime) -> Iterator[datetime]:
        """Return the run times after an aware datetime, in order and in UTC."""
        return map(self._time, itertools.count(self._index(moment) + 1))

    def latest(self, after: datetime, until: datetime, limit: int) -> tuple[list[datetime], int]:
        """Return the last ``limit`` run times in ``(after, until]``, and the total in that range."""
        indexes = range(self._index(after) + 1, self._index(until) + 1)
        return [self._time(index) for index in indexes[-limit:]], len(indexes)

    def preview(self, n: int, after: datetime) -> list[datetime]:
        """Return the next ``n`` run times after an aware datetime."""
        return list(itertools.islice(self.after(after), n))

    def _index(self, moment: datetime) -> int:
        return (to_utc(moment) - UNIX_EPOCH) // self._step

    def _time(self, index: int) -> datetime:
        return UNIX_EPOCH + index * self._step
