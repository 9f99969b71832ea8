"""Converts between Unix time and the values of a ``liked_at`` column."""

from __future__ import annotations

import datetime
from typing import Any, Final, Literal

from fencepost._core.text import brief
from fencepost.errors import Refused

Unit = Literal["s", "ms", "us"]
MICROSECONDS: Final = {"s": 1_000_000, "ms": 1_000, "us": 1}
"""The length of each unit."""
UNIX_EPOCH: Final = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
CONVERSION_ERRORS: Final = (AttributeError, OverflowError, TypeError, ValueError)
"""The exceptions that converting a value raises if that value is not a time."""


def unix_time(moment: datetime.datetime, unit: str) -> int:
    """Return an aware moment as a number of whole units."""
    return (moment - UNIX_EPOCH) // datetime.timedelta(microseconds=MICROSECONDS[unit])


def microseconds(
    time: Any, column: object, unit: str | None, zone: datetime.tzinfo = datetime.UTC
) -> int:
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
