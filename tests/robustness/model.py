"""Compute the allowed states of each like from a client's history.

Each user belongs to one client, which sends requests sequentially. A successful reply therefore
determines the state. A write with an unknown outcome stays in doubt, because it may be applied
later. A ``recovered`` mark resolves that: the fault has healed and every client has had replies
since, so no old request is still in flight. Between a ``loss`` mark and the next recovery, any
state is allowed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal

BOTH = frozenset({False, True})
Outcome = Literal["ok", "refused", "unknown"]


@dataclass(frozen=True, slots=True)
class Op:
    """One completed request.

    Args:
        item: The item's id.
        user: The user's id.
        want: The requested state, or None for a read.
        outcome: ``ok``, ``refused`` (not applied) or ``unknown``.
        liked: The state in the response.
        detail: The status and service, for failure messages.
    """

    item: int
    user: str
    want: bool | None
    outcome: Outcome
    liked: bool | None = None
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Mark:
    """A point in a history at which the system recovered or began to lose data."""

    kind: Literal["recovered", "loss"]


@dataclass(slots=True)
class Pair:
    """One user's like of one item."""

    possible: frozenset[bool] = frozenset({False})
    in_doubt: frozenset[bool] = frozenset()
    lost: bool = False

    @property
    def allowed(self) -> frozenset[bool]:
        """The states that are consistent with the history."""
        return BOTH if self.lost else self.possible | self.in_doubt

    def apply(self, op: Op) -> str:
        """Apply a request. Return a violation or an empty string."""
        if op.outcome == "unknown" and op.want is not None:
            self.in_doubt |= {op.want}
        if op.outcome != "ok":
            return ""
        if op.want is not None:
            self.possible = frozenset({op.want})
            return "" if op.liked == op.want else f"requested {op.want}, got {op.liked}"
        if op.liked not in self.allowed:
            return f"read {op.liked}, expected one of {set(self.allowed)}"
        assert op.liked is not None
        self.possible = frozenset({op.liked})
        return ""

    def mark(self, mark: Mark) -> None:
        """Apply a loss or recovery mark."""
        if mark.kind == "loss":
            self.lost = True
        else:
            self.possible, self.in_doubt, self.lost = self.allowed, frozenset(), False


@dataclass(slots=True)
class Expected:
    """The allowed states of all likes, and the responses that contradicted them."""

    pairs: dict[tuple[int, str], Pair] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)


def follow(history: Iterable[Op | Mark], expected: Expected) -> Expected:
    """Add one client's history to ``expected``."""
    pairs: dict[tuple[int, str], Pair] = {}
    lost = False
    for number, event in enumerate(history):
        if isinstance(event, Mark):
            lost = event.kind == "loss"
            for pair in pairs.values():
                pair.mark(event)
            continue
        key = (event.item, event.user)
        pair = pairs.setdefault(key, Pair(lost=lost))
        if violation := pair.apply(event):
            expected.violations.append(
                f"{event.user} of item {event.item}, request {number}: {violation} ({event.detail})"
            )
    expected.pairs.update(pairs)
    return expected
