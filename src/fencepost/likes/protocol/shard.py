"""One shard of a like cache, as its algorithms take it."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from fencepost._core.keys import LikeShard
from fencepost.journal.protocol import ShardEpoch, ShardId
from fencepost.likes import scripts as s
from fencepost.likes.options import LikeOptions
from fencepost.likes.store import LikeStore
from fencepost.observe import Hook, OnceAMinute


@dataclass(slots=True)
class RateLimiter:
    """How many of something are allowed a second, a second's worth at once.

    It is the generic cell rate algorithm (ITU-T I.371): one time says how much is taken.
    """

    rate: float
    _paid: float = 0.0  # when all that was taken is paid back

    def take(self, now: float) -> bool:
        """Take one, if one is left; whether it was."""
        paid = max(self._paid, now)
        if paid - now > 1.0:
            return False
        self._paid = paid + 1 / self.rate
        return True

    def give_back(self) -> None:
        """It was not needed."""
        self._paid -= 1 / self.rate


async def _all_are(item: str) -> bool:
    return True


@dataclass(frozen=True, slots=True)
class Shard:
    """One shard of one like cache: where it is, and how it behaves.

    ``unknown`` says how many items that may not exist are looked up one by one; ``is_there`` looks
    for one of the others, together with all who ask at the time. ``telling`` says how often the log
    tells of changes that the database refuses.
    """

    name: str
    keys: LikeShard
    place: ShardId
    store: LikeStore
    options: LikeOptions
    hook: Hook = field(default_factory=Hook, compare=False, repr=False)
    scripts: s.Scripts = field(default=s.SCRIPTS, compare=False, repr=False)
    unknown: RateLimiter = field(
        default_factory=lambda: RateLimiter(math.inf), compare=False, repr=False
    )
    is_there: Callable[[str], Awaitable[bool]] = field(default=_all_are, compare=False, repr=False)
    telling: OnceAMinute = field(default_factory=OnceAMinute, compare=False, repr=False)
    together: Callable[[], Awaitable[ShardEpoch | None]] | None = field(
        default=None, compare=False, repr=False
    )
    what: str = field(default="likes", init=False, compare=False, repr=False)
