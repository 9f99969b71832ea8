"""The merge script and its typed reply."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from fencepost._core.script import Script, load_script


@dataclass(frozen=True, slots=True)
class HotKey:
    """The call rate of one key, summed over all reporting processes.

    Attributes:
        name: The cache and the key, such as ``cache:products:42``.
        estimate: Estimated calls per second, which is ``reads + writes``.
        error: The most by which the sketches can have undercounted. Sampling adds a random error.
        reads: Estimated reads per second.
        writes: Estimated writes per second.
        since: Unix time at which the key became hot, or None if it is not hot.
    """

    name: str
    estimate: int
    error: int
    reads: int
    writes: int
    since: float | None

    @property
    def hot(self) -> bool:
        """Whether the rate reached ``enter`` and has not fallen below ``leave`` since."""
        return self.since is not None


@dataclass(frozen=True, slots=True)
class Merged:
    """The busiest keys in descending order, at the server's Unix time ``at``."""

    at: float
    processes: int
    keys: tuple[HotKey, ...]


def _parse(reply: Any) -> Merged:
    now_ms, processes, floor, *rows = reply
    keys = [
        HotKey(
            name.decode(),
            calls,
            max(floor, 0),
            calls - min(max(writes, 0), calls),
            min(max(writes, 0), calls),
            since / 1000 if since else None,
        )
        for name, calls, writes, since in zip(*[iter(rows)] * 4, strict=True)
    ]
    return Merged(now_ms / 1000, processes, tuple(keys))


MERGE: Final[Script[Merged]] = load_script(__package__, "merge", _parse)
