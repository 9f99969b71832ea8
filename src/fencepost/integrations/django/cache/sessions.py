"""Keep users signed in when their session cannot be read.

Django takes a failed read for an expired session and deletes the cookie. The backend returns an
empty ``UnreadSession`` instead. That request is anonymous, but the cookie stays, and the backend
never stores the placeholder over the real session.
"""

import re
from typing import Any, Final

_SESSION_KEY: Final = re.compile(r"django\.contrib\.sessions\.cache(?!d_db)")
_STORED_SESSION: Final = re.compile(rf"{_SESSION_KEY.pattern}\w*")


class UnreadSession(dict[str, Any]):
    """Stands in for the session under ``key``."""

    def __init__(self, key: str) -> None:
        self.key = key

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)  # A login stores the data under a new key.


def is_session(key: object) -> bool:
    """Return whether a key belongs to the session engine that has no database behind it."""
    return isinstance(key, str) and _SESSION_KEY.match(key) is not None


def session_in(stored: str) -> str | None:
    """Return the key of such a session, if a Redis key was made from one."""
    match = _STORED_SESSION.search(stored)
    return None if match is None else match[0]


def is_placeholder(key: object, value: object) -> bool:
    """Return whether storing ``value`` would overwrite a session that was never read."""
    return type(value) is UnreadSession and value.key == key
