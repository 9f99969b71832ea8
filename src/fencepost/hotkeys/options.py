"""Options of hot key detection."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from typing import Final, Literal

from fencepost._core import validate
from fencepost._core.validate import Duration
from fencepost.errors import Refused

Names = Literal["plain", "prefix", "hashed"]
_MAX_NAME: Final = 256
"""Keys with more characters are reported as a prefix and a hash."""
_set: Final = object.__setattr__  # The dataclass is frozen.


@dataclass(frozen=True, slots=True, kw_only=True, init=False)
class HotKeysOptions:
    """Options of ``client.hotkeys.start()``. Use the same values in every process.

    Args:
        every: Sample one call in this many. For a key with ``c`` calls per interval, the sampling
            error is about ``sqrt(c * every)``.
        counters: Number of keys that each process tracks.
        rows: Number of keys that each process reports. This determines the cost of a merge.
        interval: Time between merges, from 0.1 to 60 seconds.
        enter: Calls per second, over all processes, at which a key becomes hot.
        leave: Calls per second below which it stops being hot. Must be less than ``enter``.
        names: Report each key as it is (``"plain"``), as a prefix with a hash (``"prefix"``), or
            as a hash only (``"hashed"``). The cache name is always visible.
        prefix: Number of characters to keep with ``names="prefix"``.
        secret: Key for the hashes. Without one, a reader can confirm guesses of hashed keys.

    Raises:
        Refused: An option is invalid.
    """

    every: int
    counters: int
    rows: int
    interval: float
    enter: float
    leave: float
    names: Names
    prefix: int
    secret: str = field(repr=False)

    def __init__(
        self,
        *,
        every: int = 32,
        counters: int = 512,
        rows: int = 32,
        interval: Duration = 1.0,
        enter: float = 1_000.0,
        leave: float = 500.0,
        names: Names = "plain",
        prefix: int = 8,
        secret: str = "",
    ) -> None:
        _set(self, "every", validate.integer("every", every, 1, 10_000))
        _set(self, "counters", validate.integer("counters", counters, 16, 65_536))
        _set(self, "rows", validate.integer("rows", rows, 1, 256))
        _set(self, "interval", validate.seconds("interval", interval, 0.1, 60))
        _set(self, "enter", validate.number("enter", enter, 1, 10**9))
        _set(self, "leave", validate.number("leave", leave, 0, 10**9))
        _set(self, "names", validate.choice("names", names, ("plain", "prefix", "hashed")))
        _set(self, "prefix", validate.integer("prefix", prefix, 0, 64))
        _set(self, "secret", secret)
        if leave >= enter:
            raise Refused(
                f"leave must be less than enter ({enter:g}), got {leave:g}; otherwise a key at the "
                "threshold would flap"
            )
        if rows > counters:
            raise Refused(f"rows must be at most counters ({counters}), got {rows}")
        if not isinstance(secret, str):
            raise Refused(f"secret must be a str, got {type(secret).__name__}")

    @property
    def keep_ms(self) -> int:
        """Milliseconds after which the report of a stopped process is discarded."""
        return int(self.interval * 3000)

    def shown(self, label: str, key: str) -> str:
        """Return the name under which ``key`` of the cache ``label`` is reported."""
        encodable = key.isascii() or _is_encodable(key)
        if self.names == "plain" and len(key) <= _MAX_NAME and encodable:
            return f"{label}:{key}"
        digest = hashlib.blake2b(
            f"{label}:{key}".encode("utf-8", "surrogatepass"),
            digest_size=8,
            key=hashlib.sha256(self.secret.encode()).digest(),
        ).hexdigest()
        if not encodable:
            key = ""
        visible = {"plain": _MAX_NAME // 4, "prefix": self.prefix, "hashed": 0}[self.names]
        return f"{label}:{key[:visible]}~{digest}"


def _is_encodable(key: str) -> bool:
    """Return whether the key is free of lone surrogates."""
    try:
        key.encode()
    except UnicodeEncodeError:
        return False
    return True
