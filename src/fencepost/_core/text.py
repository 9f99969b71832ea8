"""Make untrusted text safe for terminals and logs, and read and write the text of commands."""

import contextlib
import math
import re
import reprlib
from collections.abc import Collection
from enum import Enum
from typing import Final

# Control characters, line separators, bidirectional overrides and lone surrogates.
_UNSAFE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
_UNITS: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}
_TERM: Final = r"(\d+(?:\.\d+)?|\.\d+) ?(ms|s|m|h|d) ?"


class _BriefRepr(reprlib.Repr):
    def repr_int(self, x: int, level: int) -> str:
        if x.bit_length() > 256:  # repr() raises ValueError for thousands of digits.
            return f"an integer of {x.bit_length()} bits"
        return super().repr_int(x, level)


_BRIEF: Final = _BriefRepr()
_BRIEF.maxlevel = 2
_BRIEF.maxstring = _BRIEF.maxother = 60
_MAX_BRIEF: Final = 100


def brief(value: object) -> str:
    """Return a short ``repr`` of a rejected value, however large the value is."""
    text = _BRIEF.repr(value)
    return text if len(text) <= _MAX_BRIEF else f"{text[:_MAX_BRIEF]}..."


def printable(value: object) -> str:
    """Return ``str(value)`` as one line, with control characters written as escapes."""
    try:
        text = str(value)
    except Exception:  # A broken __str__ must not stop the code that reports a failure.
        text = f"<{type(value).__name__}: str() failed>"
    return _UNSAFE.sub(lambda match: ascii(match[0])[1:-1], text)


def parse_duration(text: str) -> float:
    """Return the seconds in a command's argument, such as ``30`` or ``1h30m``, or raise ValueError."""
    if text and not re.sub(_TERM, "", text):
        return sum(float(amount) * _UNITS[unit] for amount, unit in re.findall(_TERM, text))
    with contextlib.suppress(ValueError):
        if not math.isnan(seconds := float(text)):
            return seconds
    raise ValueError(f"{text!r} is not a duration such as 30, 90s, 10m or 1h30m.")


def progress_bar(done: int, total: int, width: int = 30) -> str:
    """Return a bar for an estimated total, such as ``[##--] 5 of about 10``."""
    filled = width * done // max(total, done, 1)
    return f"[{'#' * filled:-<{width}}] {done:,} of about {total:,}"


def reaction_change(added: Collection[object], removed: Collection[object], replaces: bool) -> str:
    """Describe a change of kinds, such as ``add "heart"; remove "eyes"``. The caller must escape it."""

    def listed(kinds: Collection[object]) -> str:
        names = (kind.name if isinstance(kind, Enum) else kind for kind in kinds)
        return ", ".join(sorted(f'"{name}"' for name in names))

    if replaces:
        return f"set {listed(added)}" if added else "remove all"
    steps = {"add": added, "remove": removed}
    return "; ".join(f"{verb} {listed(kinds)}" for verb, kinds in steps.items() if kinds)
