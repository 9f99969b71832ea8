"""Classification of an entry by its age and tags."""

from __future__ import annotations

from collections.abc import Mapping
from math import log
from typing import Any, Final

from fencepost._core.port import Port
from fencepost.cache.arguments import ReadOptions
from fencepost.cache.format import UNSAVED, StoredEntry

FRESH: Final = "fresh"
EARLY: Final = "early"
"""The entry is fresh, and this read was chosen to refresh it."""
STALE: Final = "stale"
GONE: Final = "gone"

_MAX_EARLY_FACTOR: Final = 40.0  # Exceeds -log() of the smallest random number.


def classify(
    io: Port,
    stored: StoredEntry[Any],
    read: ReadOptions,
    versions: Mapping[str, str | None],
    beta: float,
) -> str:
    """Return ``FRESH``, ``EARLY``, ``STALE`` or ``GONE``, given the current tag ``versions``."""
    if stored.fresh_until == UNSAVED:
        return FRESH  # The source has nothing newer, even if a tag was invalidated.
    stored_versions = stored.header.tag_versions
    if any(tag not in stored_versions for tag in read.tags):
        return GONE
    if any(versions[tag] != version for tag, version in stored_versions.items()):
        return GONE
    now_ms = io.server_ms()
    state = classify_age(stored, now_ms, read.stale)
    if state is FRESH and now_ms > early_refresh_start(stored, beta):
        # XFetch: the slower the load, the earlier some reader refreshes the entry.
        lead_ms = -stored.header.cost_ms * beta * log(1.0 - io.chance())
        if now_ms + lead_ms >= stored.fresh_until:
            return EARLY
    return state


def classify_age(stored: StoredEntry[Any], now_ms: float, stale: float | None) -> str:
    """Return ``FRESH``, ``STALE`` or ``GONE``. ``stale`` can only tighten the entry's own limit."""
    if stored.fresh_until > now_ms:
        return FRESH
    allowed_ms: float = stored.header.stale_ms
    if stored.fresh_until == 0:
        # After a soft invalidation, only the TTL of the Redis key bounds the entry's age.
        return STALE if allowed_ms > 0 and stale is None else GONE
    if stale is not None:
        allowed_ms = min(allowed_ms, stale * 1000)
    return STALE if now_ms - stored.fresh_until < allowed_ms else GONE


def early_refresh_start(stored: StoredEntry[Any], beta: float) -> float:
    """Return the server time, in milliseconds, before which no early refresh can be chosen."""
    return stored.fresh_until - stored.header.cost_ms * beta * _MAX_EARLY_FACTOR
