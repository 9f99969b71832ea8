"""Keep users signed in when their session cannot be read.

Django takes a failed read for an expired session and deletes the cookie. The backend returns an
empty ``UnreadSession`` instead. That request is anonymous, but the cookie stays, and the backend
never stores the placeholder over the real session.
"""

from __future__ import annotations

import re
from typing import Any, Final

_SESSION_KEY: Final = re.compile(r"django\.contrib\.sessions\.cache(?!d_db)")


class UnreadSession(dict[str, Any]):
    """Stands in for the session under ``key``."""

    def __init__(self, key: str) -> None:
        self.key = key

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)  # A login stores the data under a new key.


def is_session(key: object) -> bool:
    """Return whether a key belongs to the session engine that has no database behind it."""
    return isinstance(key, str) and _SESSION_KEY.match(key) is not None


def contains_session(stored: str) -> bool:
    """Return whether a Redis key was made from the key of such a session."""
    return _SESSION_KEY.search(stored) is not None


def is_placeholder(key: object, value: object) -> bool:
    """Return whether storing ``value`` would overwrite a session that was never read."""
    return type(value) is UnreadSession and value.key == key
