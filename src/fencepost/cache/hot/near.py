"""A near cache for hot keys alone: what the fleet asks for most is held in the process while it does.

It is a ``Near`` with all its rules; only who may leave a mark differs: a key that is hot. So what is held is
kept right likewise, and a key that cools is dropped with its mark. An answer that was under way then may be
held once more: for its ``ttl``, kept right, and counted for nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from fencepost._core.aio import clock
from fencepost.cache.near import Near, NearOptions
from fencepost.errors import Refused


@dataclass(frozen=True, slots=True, kw_only=True)
class HotOptions:
    """What a cache does about its hot keys, while ``client.hotkeys`` counts; keyword-only and frozen.

    Args:
        near: How they are held in the process; None, with ``copies`` or ``replica_lag``: they are not.
        copies: So many copies of a hot entry are laid over several slots, and read by chance, so that not all
            readers ask one node of a cluster; 0 lays none. For what is not held near.
        copies_ttl: Seconds for which a process may be given a copy after its entry was read: how old an answer
            may be when another process changed the key. Longer than two ``interval``s of ``client.hotkeys``.
        replica_lag: A hot entry is read from a replica of its node, which is at most so many seconds behind; None
            reads none. For what is not held near, nor copied. Longer than two ``interval``s of
            ``client.hotkeys``.
        read_share: Of a hot key's calls, how many are reads at least: one that is written all the time would
            be dropped all the time.

    Raises:
        Refused: A value that can't work.
    """

    near: NearOptions | None = field(default_factory=lambda: NearOptions(maxsize=1_000))
    copies: int = 0
    copies_ttl: float = 3.0
    replica_lag: float | None = None
    read_share: float = 0.8

    def __post_init__(self) -> None:
        if self.near is not None and not isinstance(self.near, NearOptions):
            raise Refused(f"near is a NearOptions or None, got {self.near!r}")
        if type(self.copies) is not int or not 0 <= self.copies <= 64:
            raise Refused(f"copies is a whole number from 0 to 64, got {self.copies!r}")
        if self.near is not None and self.copies:
            raise Refused(
                "what is held near is not read from copies: give near=None with copies, or copies=0"
            )
        if self.replica_lag is not None and (self.near is not None or self.copies):
            raise Refused(
                "what is held near or copied is not read from replicas: give near=None and copies=0 with "
                "replica_lag, or replica_lag=None"
            )
        if self.near is None and not self.copies and self.replica_lag is None:
            raise Refused(
                "near=None alone does nothing about hot keys: give copies or replica_lag with it, or leave hot out"
            )
        for name in ("copies_ttl", "replica_lag"):
            age = getattr(self, name)
            if age is None and name == "replica_lag":
                continue
            if isinstance(age, bool) or not isinstance(age, int | float) or not 0.1 <= age <= 3600:
                raise Refused(f"{name} is 0.1 to 3600 seconds, got {age!r}")
        share = self.read_share
        if isinstance(share, bool) or not isinstance(share, int | float) or not 0 <= share <= 1:
            raise Refused(f"read_share is a share, 0 to 1, got {share!r}")


def mostly_read(calls: dict[str, tuple[int, int]], share: float) -> frozenset[str]:
    """The keys of whose calls a second so many are reads."""
    return frozenset(
        key for key, (reads, writes) in calls.items() if reads >= share * (reads + writes)
    )


class HotNear(Near):
    """Holds hot keys; none at first.

    Args:
        options: See ``HotOptions``.
        entry: As for ``Near``.
        start: As for ``Near``.
        now: As for ``Near``.
    """

    __slots__ = ("_read_share", "hot")

    def __init__(
        self,
        options: HotOptions,
        entry: Callable[[str], str],
        start: Callable[[], None] = lambda: None,
        now: Callable[[], float] = clock,
    ) -> None:
        self._read_share = options.read_share
        super().__init__(options.near or NearOptions(), entry, start, now)

    def _begin(self) -> None:
        super()._begin()
        self.hot: frozenset[str] = frozenset()

    def mark(self, key: str) -> object | None:
        """As ``Near.mark``, if the key is hot."""
        return super().mark(key) if key in self.hot else None

    def heat(self, calls: dict[str, tuple[int, int]]) -> tuple[set[str], set[str]]:
        """These are hot now, with their reads and writes a second; which came, and which went."""
        hot = mostly_read(calls, self._read_share)
        before, self.hot = self.hot, hot
        # After the change: a reader who looks now leaves no mark.
        for key in before - hot:
            self.drop(key)
        return set(hot - before), set(before - hot)
