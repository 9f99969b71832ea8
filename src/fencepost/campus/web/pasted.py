"""Removes the invisible direction controls that contacts and chat apps put around copied text.

Validation rejects these controls, because they can disguise text, but an author can neither see nor
find them. Around a phone number they have a purpose: without them, right-to-left text shows the
number's groups in reverse order. There they are replaced with harmless direction marks.
"""

from __future__ import annotations

import re
from typing import Final
from unicodedata import bidirectional

_LEFT_TO_RIGHT: Final = "\u200e"
_RIGHT_TO_LEFT: Final = "\u200f"
_CONTROLS: Final = "\u202a-\u202e\u2066-\u2069"
_CONTROL: Final = re.compile(f"[{_CONTROLS}]")
_NUMBER: Final = re.compile(rf"[\u202a\u202d\u2066\u2068]( *[+(\d][^{_CONTROLS}\n]*)")
_SEPARATOR: Final = re.compile(r"\D+")


def without_controls(text: str) -> str:
    """Remove the controls from text that is not published, such as a search."""
    return _CONTROL.sub("", text)


def for_display(text: str) -> str:
    """Remove the controls, and keep each number that they enclosed in its order."""
    plain = without_controls(text)
    if plain == text or {"R", "AL", "AN"}.isdisjoint(map(bidirectional, plain)):
        return plain
    marked = without_controls(_NUMBER.sub(_mark_number, text))
    # A page takes a text's direction from its first letter, and a mark counts as one.
    if _starts_right_to_left(plain) and not _starts_right_to_left(marked):
        return _RIGHT_TO_LEFT + marked
    return marked


def _mark_number(match: re.Match[str]) -> str:
    number = match[1]
    if "AN" in map(bidirectional, number):  # Arabic digits reverse what stands between them.
        number = _SEPARATOR.sub(rf"{_LEFT_TO_RIGHT}\g<0>{_LEFT_TO_RIGHT}", number)
    return _LEFT_TO_RIGHT + number.removeprefix(_LEFT_TO_RIGHT)


def _starts_right_to_left(text: str) -> bool:
    directions = (kind for kind in map(bidirectional, text) if kind in ("L", "R", "AL"))
    return next(directions, "L") != "L"
