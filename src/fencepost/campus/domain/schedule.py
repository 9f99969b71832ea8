"""The board's order: upcoming activities, soonest first, then past ones, most recent first."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Self

from sqlalchemy import Select, or_

from fencepost.campus.domain.tables import activities
from fencepost.campus.problems import invalid

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_CURSOR: Final = re.compile(r"([0-9]{1,16})_(-?[0-9]{1,16})_([0-9]{1,18})")


@dataclass(frozen=True)
class ScheduleCursor:
    """The position at which a page of the board begins.

    Args:
        now: Separates upcoming from past activities. All pages use the first page's value, so an
            activity that starts in the meantime is neither repeated nor skipped.
        first: The start time and id of the page's first activity, or None for the first page.
    """

    now: datetime
    first: tuple[datetime, int] | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Decode the result of ``str(cursor)``, or raise a 422 problem."""
        if not text:
            return cls(datetime.now(UTC))
        match = _CURSOR.fullmatch(text)
        if match is None:
            raise invalid({"after": "must come from the link on the previous page"})
        now, starts_at, activity_id = map(int, match.groups())
        return cls(_EPOCH + now * _MICROSECOND, (_EPOCH + starts_at * _MICROSECOND, activity_id))

    def __str__(self) -> str:
        if self.first is None:
            return ""
        now, starts_at = ((time - _EPOCH) // _MICROSECOND for time in (self.now, self.first[0]))
        return f"{now}_{starts_at}_{self.first[1]}"

    def ranges(self, query: Select[Any]) -> Iterator[Select[Any]]:
        """Yield ``query`` for each index range that remains from this position, in order."""
        start, id_ = activities.c.starts_at, activities.c.id
        first_start, first_id = self.first or (self.now, 0)
        past = query.order_by(start.desc(), id_.desc())
        if first_start >= self.now:
            upcoming = query.order_by(start, id_)
            yield upcoming.where(start >= first_start, or_(start > first_start, id_ >= first_id))
            yield past.where(start < self.now)
        else:
            yield past.where(start <= first_start, or_(start < first_start, id_ <= first_id))
