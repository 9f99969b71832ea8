"""Converts between moments and an integer ``liked_at`` column, which holds Unix time."""

from __future__ import annotations

import datetime
from typing import Final, Literal

Unit = Literal["s", "ms", "us"]
MICROSECONDS: Final = {"s": 1_000_000, "ms": 1_000, "us": 1}
"""The length of each unit."""
UNIX_EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)


def unix_time(moment: datetime.datetime, unit: str) -> int:
    """Return an aware moment as a number of whole units."""
    return (moment - UNIX_EPOCH) // datetime.timedelta(microseconds=MICROSECONDS[unit])
