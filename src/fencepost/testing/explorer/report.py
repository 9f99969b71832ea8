"""Results and progress of an exploration."""

import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any

from fencepost.testing.sim.world import View


class Found(AssertionError):
    """An exploration found a schedule that violates a check."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """A progress update, passed to the ``progress`` callback a few times per second.

    Args:
        search: ``graph``, ``walks`` or ``re-execution``.
        states: Distinct states found so far.
        transitions: Steps taken so far.
        schedules: Runs completed so far.
        frontier: Queued states, or for re-execution the choices on the current path with unexplored
            options. The search ends when none are left.
        bound: The limit on states, schedules or walks.
        seconds: The elapsed time.
    """

    search: str
    states: int = 0
    transitions: int = 0
    schedules: int = 0
    frontier: int = 0
    bound: int = 0
    seconds: float = 0.0

    @property
    def rate(self) -> float:
        """Schedules per second, or transitions per second for the graph search."""
        return (self.schedules or self.transitions) / max(self.seconds, 1e-9)

    @property
    def share(self) -> float:
        """The fraction of ``bound`` used so far, from 0 to 1."""
        return min(1.0, (self.schedules or self.states) / self.bound) if self.bound else 0.0

    def __str__(self) -> str:
        counts = f"{self.schedules:,} schedules" if self.schedules else f"{self.states:,} states"
        unit = "schedules" if self.schedules else "transitions"
        queued = f", {self.frontier:,} queued" if self.frontier else ""
        return f"{counts}{queued}, {self.share:.0%} of the bound, {self.rate:,.0f} {unit}/s"


def ending_of(view: View) -> Hashable:
    """Return a final state in the form of ``Report.endings``."""
    return view.server.words, tuple((name, repr(result)) for name, result in view.results.items())


ProgressCallback = Callable[[Progress], None]
_UPDATE_INTERVAL = 0.2  # Seconds between progress updates.


class ProgressReporter:
    """Times a search and limits the rate of calls to its optional progress callback."""

    def __init__(self, callback: ProgressCallback | None, search: str, bound: int) -> None:
        self._callback, self._search, self._bound = callback, search, bound
        self.started = self._last = time.perf_counter()

    @property
    def seconds(self) -> float:
        return time.perf_counter() - self.started

    def due(self, last: bool = False) -> bool:
        """Return whether an update is due. The last update is never delayed."""
        return self._callback is not None and (
            last or time.perf_counter() - self._last >= _UPDATE_INTERVAL
        )

    def report(self, **sizes: int) -> None:
        """Call the callback with the given ``Progress`` fields."""
        self._last = time.perf_counter()
        progress = Progress(search=self._search, bound=self._bound, seconds=self.seconds, **sizes)
        if self._callback is not None:
            self._callback(progress)


@dataclass(frozen=True, slots=True)
class Finding:
    """A violation and the schedule that reproduces it.

    Args:
        message: The description of the violation.
        schedule: The shortest known failing schedule, which ``replay`` accepts.
        view: The state in which the check failed.
    """

    message: str
    schedule: str
    view: View

    def __str__(self) -> str:
        results = "".join(f"\n  {name}: {result!r}" for name, result in self.view.results.items())
        return f"{self.message}\n  schedule: {self.schedule or '(the first state)'}{results}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The coverage and result of an exploration.

    Args:
        search: ``graph``, ``graph, then walks`` or ``re-execution``.
        states: The number of distinct states, or 0 for re-execution.
        transitions: The number of steps taken between states.
        schedules: The number of complete runs in re-execution or random walks.
        asked: The number of calls sent to the server.
        bounded_by: The limit that restricted the search, or an empty string.
        is_cut_short: Whether it reached ``limit`` and no walks followed, or no run terminates.
        seconds: The elapsed time.
        finding: The first violation, or None.
        endings: If requested, each final state as a pair of the server's data and the results.
    """

    search: str
    states: int = 0
    transitions: int = 0
    schedules: int = 0
    asked: int = 0
    bounded_by: str = ""
    is_cut_short: bool = False
    seconds: float = 0.0
    finding: Finding | None = None
    endings: frozenset[Any] = frozenset()

    @property
    def complete(self) -> bool:
        """Whether the search ran without being restricted by a limit."""
        return not self.bounded_by

    def check(self) -> Report:
        """Return this report if the search has ended without a violation.

        Raises:
            Found: A schedule violates a check.
            AssertionError: The search was cut short, so it may have missed a violation.
        """
        __tracebackhide__ = True  # Pytest omits this frame from the traceback.
        if self.finding is not None:
            raise Found(f"{self.finding}\n  {self}")
        if self.is_cut_short:
            raise AssertionError(
                f"the search is incomplete ({self.bounded_by}); if no run terminates, add an actor "
                "that ends the wait. Otherwise raise limit=, or pass walks= to explore() for a sample"
            )
        return self

    def __str__(self) -> str:
        counts = f"{self.states:,} states, {self.transitions:,} transitions" if self.states else ""
        runs = f"{self.schedules:,} schedules" if self.schedules else ""
        size = ", ".join(part for part in (counts, runs) if part) or "nothing"
        outcome = "stopped at a finding" if self.finding else self.bounded_by or "exhausted"
        return (
            f"{self.search}: {size}; {outcome}; {self.asked:,} server calls, {self.seconds:.1f} s"
        )


# -- Shorten a failing schedule by removing steps while it still fails.
#
# This is a simplified form of delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating
# Failure-Inducing Input", 2002). It removes halves, then quarters, and finally single steps.

Follow = Callable[[list[str]], tuple[list[str], str]]


def minimise(actions: list[str], follow: Follow) -> list[str]:
    """Return a failing subsequence from which no single step can be removed.

    Args:
        actions: A failing schedule.
        follow: Runs a schedule and skips the steps that are not enabled. It returns the executed
            steps and the violation, or an empty string.
    """
    size = max(1, len(actions) // 2)
    while True:
        start, shorter = 0, False
        while start < len(actions):
            executed, message = follow(actions[:start] + actions[start + size :])
            if message and len(executed) < len(actions):
                actions, shorter = executed, True
            else:
                start += size
        if size == 1 and not shorter:
            return actions
        size = max(1, size // 2)


def shortest_finding(
    actions: list[str], follow: Callable[[list[str], bool], tuple[list[str], str, View]]
) -> Finding:
    """Shorten a failing schedule and describe it. The second argument of ``follow`` is ``strict``."""
    shortest = minimise(actions, lambda candidate: follow(candidate, False)[:2])
    executed, message, view = follow(shortest, True)
    return Finding(message, " ".join(executed), view)
