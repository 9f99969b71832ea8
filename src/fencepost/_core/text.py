"""Make untrusted text safe for terminals and logs."""

from __future__ import annotations

import re
from typing import Final

# Control characters, line separators, bidirectional overrides and lone surrogates.
_UNSAFE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")


def printable(value: object) -> str:
    """Return ``str(value)`` as one line, with control characters written as escapes."""
    return _UNSAFE.sub(lambda match: ascii(match[0])[1:-1], str(value))
