"""Exponential backoff with jitter."""

import random
from dataclasses import dataclass
from typing import Final

jitter: Final = random.SystemRandom().random
"""Returns a number in [0, 1). Background retries must not advance the application's seeded generator."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """Retry delays that double after each failure. Each delay is 50-100% of its ceiling.

    Args:
        base: Ceiling of the first delay, in seconds.
        cap: Ceiling of every delay, in seconds.
    """

    base: float = 0.05
    cap: float = 2.0

    def delay(self, tries: int, chance: float) -> float:
        """Return the seconds to wait after ``tries`` failures, given a random ``chance`` in [0, 1)."""
        ceiling = min(self.cap, self.base * 2.0 ** min(tries, 30))
        return ceiling * (0.5 + chance / 2)
