"""Preserve the time zones of datetimes, which msgpack stores as UTC timestamps.

The zones are stored in a separate list, in the order in which the datetimes occur. A worker of an
earlier release ignores that list and still receives the correct instants.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

Zone = tuple[float, str | None]
"""A UTC offset in seconds, and the zone's IANA name if it has one."""


def collect_zones(value: Any) -> list[Zone]:
    """Return the zones of the aware datetimes in builtin containers, or [] if all are UTC."""
    zones: list[Zone] = []

    def collect(moment: datetime) -> datetime:
        name = moment.tzinfo.key if isinstance(moment.tzinfo, ZoneInfo) else None
        zones.append(((moment.utcoffset() or timedelta()).total_seconds(), name))
        return moment

    _map_datetimes(value, collect)
    return zones if any(offset or name for offset, name in zones) else []


def restore_zones(value: Any, zones: Sequence[Zone]) -> Any:
    """Return a copy of a decoded value whose datetimes are in their original zones."""
    remaining = iter(zones)

    def restore(moment: datetime) -> datetime:
        seconds, name = next(remaining, (0, None))
        offset = timedelta(seconds=seconds)
        if name:
            # This machine's tz database may lack the zone, or have other rules for it.
            with contextlib.suppress(ZoneInfoNotFoundError, ValueError, OSError):
                local = moment.astimezone(ZoneInfo(name))
                if local.utcoffset() == offset:
                    return local
        return moment.astimezone(timezone(offset))

    return _map_datetimes(value, restore)


def _map_datetimes(value: Any, function: Callable[[datetime], datetime]) -> Any:
    if isinstance(value, datetime):
        return value if value.tzinfo is None else function(value)
    if isinstance(value, list | tuple):
        return type(value)(_map_datetimes(item, function) for item in value)
    if isinstance(value, dict):
        return dict(_map_datetimes(pair, function) for pair in value.items())
    return value
