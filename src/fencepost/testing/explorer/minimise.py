"""Shorten a failing schedule by removing steps while it still fails.

This is a simplified form of delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating
Failure-Inducing Input", 2002). It removes halves, then quarters, and finally single steps.
"""

from __future__ import annotations

from collections.abc import Callable

from fencepost.testing.explorer.report import Finding
from fencepost.testing.sim.world import View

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
