"""Keep recent samples in memory and lay them out as charts."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

WINDOW: Final = 300.0
_MAX_GAP: Final = 60.0


@dataclass(frozen=True, slots=True)
class Chart:
    """SVG points in a box of 100 by 100, whose vertical axis runs from zero to ``peak``."""

    points: str
    peak: float
    seconds: float


class History:
    """The samples of the last ``WINDOW`` seconds."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, dict[tuple[str, ...], float]]] = deque()

    def add(self, now: float, values: dict[tuple[str, ...], float]) -> None:
        """Record the values of all charts at the monotonic time ``now``."""
        if self._samples and now - self._samples[-1][0] > _MAX_GAP:
            self._samples.clear()  # A line across the gap would show values that nobody measured.
        self._samples.append((now, values))
        while self._samples[0][0] < now - WINDOW:
            self._samples.popleft()

    def chart(self, *id: str) -> Chart | None:
        """Return the chart with this id, or None until it has two samples."""
        samples = [(at, values[id]) for at, values in self._samples if id in values]
        if len(samples) < 2:
            return None
        start, peak = samples[0][0], max(value for _, value in samples)
        seconds = samples[-1][0] - start
        points = (
            f"{100 * (at - start) / seconds:.1f},{100 - 100 * value / (peak or 1):.0f}"
            for at, value in samples
        )
        return Chart(" ".join(points), peak, seconds)
