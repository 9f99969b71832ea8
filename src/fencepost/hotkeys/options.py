"""Options of hot key detection."""

import hashlib
import re
from dataclasses import field
from typing import Final, Literal, get_args

from fencepost._core import option
from fencepost._core.option import Seconds
from fencepost.errors import Refused

Names = Literal["plain", "prefix", "hashed"]
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")  # UTF-8 can encode everything else.
_MAX_RATE: Final = 10**9
_MAX_NAME: Final = 256
"""Keys with more characters are reported as a prefix and a hash."""


@option.group
class HotKeysOptions:
    """Options of ``client.hotkeys.start()``. Use the same values in every process.

    The report of a stopped process is removed after three intervals, or after twelve if no process
    reports. Keys longer than 256 characters appear as a prefix and a hash.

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

    every: int = option.integer(32, minimum=1, maximum=10_000)
    counters: int = option.integer(512, minimum=16, maximum=65_536)
    rows: int = option.integer(32, minimum=1, maximum=256)
    interval: Seconds = option.seconds(1.0, minimum=0.1, maximum=60)
    enter: float = option.number(1_000.0, minimum=1, maximum=_MAX_RATE)
    leave: float = option.number(500.0, minimum=0, maximum=_MAX_RATE)
    names: Names = option.choice("plain", get_args(Names))
    prefix: int = option.integer(8, minimum=0, maximum=64)
    secret: str | None = field(default=None, repr=False)

    @staticmethod
    def _follow(draft: option.Draft) -> None:
        draft.keep_ascending("rows", "counters")
        if draft["leave"] >= draft["enter"]:
            draft.derive("leave", draft["enter"] / 2)
            draft.derive("enter", min(draft["leave"] * 2, _MAX_RATE))

    def __post_init__(self) -> None:
        if self.leave >= self.enter:
            raise Refused(
                f"leave must be less than enter ({self.enter:g}), got {self.leave:g}; otherwise a "
                "key at the threshold would flap"
            )
        if self.rows > self.counters:
            raise Refused(f"rows must be at most counters ({self.counters}), got {self.rows}")
        if self.secret is not None and not (isinstance(self.secret, str) and self.secret.strip()):
            raise Refused("secret must be a str that is not empty")

    @property
    def keep_ms(self) -> int:
        """Milliseconds after which the report of a stopped process is discarded."""
        return int(self.interval * 3000)

    def shown(self, label: str, key: str) -> str:
        """Return the name under which ``key`` of the cache ``label`` is reported."""
        encodable = key.isascii() or not _SURROGATE.search(key)
        if self.names == "plain" and len(key) <= _MAX_NAME and encodable:
            return f"{label}:{key}"
        digest = hashlib.blake2b(
            f"{label}:{key}".encode("utf-8", "surrogatepass"),
            digest_size=8,
            key=hashlib.sha256((self.secret or "").encode()).digest(),
        ).hexdigest()
        if not encodable:
            key = ""
        visible = {"plain": _MAX_NAME // 4, "prefix": self.prefix, "hashed": 0}[self.names]
        return f"{label}:{key[:visible]}~{digest}"
