"""Compare client histories with the final state of SQL and the cache."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from robustness.model import Expected, Mark, Op, follow

Pair = tuple[int, str]


@dataclass(frozen=True)
class FinalState:
    """The state after traffic has stopped and the journal is drained.

    Args:
        rows: The (item, user) pairs in SQL.
        counts: Each item's ``like_count`` in SQL.
        cached: The cached state and count for each pair.
        backlog: The number of items still in the journal.
        audit: The differences that ``audit()`` reports.
    """

    rows: frozenset[Pair]
    counts: Mapping[int, int]
    cached: Mapping[Pair, tuple[bool, int]]
    backlog: int = 0
    audit: Sequence[str] = ()


@dataclass
class Validation:
    """The result of validating a run.

    Args:
        violations: One message per inconsistency.
        exact: The number of pairs with exactly one allowed state.
        pairs: The total number of pairs.
        requests: The number of requests by outcome.
    """

    violations: list[str] = field(default_factory=list)
    exact: int = 0
    pairs: int = 0
    requests: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        totals = ", ".join(f"{count} {outcome}" for outcome, count in sorted(self.requests.items()))
        head = f"{totals}; {self.exact} of {self.pairs} pairs known exactly"
        return "\n  ".join([head, *self.violations[:40]])


def validate_run(
    histories: Iterable[Sequence[Op | Mark]], unexpected: Sequence[str], final_state: FinalState
) -> Validation:
    """Check the final state against one history per client.

    ``unexpected`` lists undocumented responses, each of which is a violation.
    """
    expected, result = Expected(), Validation()
    for history in histories:
        follow(history, expected)
        result.requests.update(op.outcome for op in history if isinstance(op, Op))
    result.pairs = len(expected.pairs)
    result.exact = sum(len(pair.allowed) == 1 for pair in expected.pairs.values())
    result.violations += [f"unexpected response: {message}" for message in unexpected]
    result.violations += [f"a wrong answer: {message}" for message in expected.violations]
    if final_state.backlog:
        result.violations.append(f"{final_state.backlog} items are still in the journal")
    result.violations += _check_rows(expected, final_state)
    result.violations += _check_agreement(final_state)
    result.violations += [f"audit: {message}" for message in final_state.audit]
    return result


def _check_rows(expected: Expected, final_state: FinalState) -> list[str]:
    violations = []
    for (item, user), pair in sorted(expected.pairs.items()):
        has_row = (item, user) in final_state.rows
        if has_row in pair.allowed:
            continue
        problem = (
            "an acknowledged like is not in SQL" if not has_row else "an unliked like is in SQL"
        )
        violations.append(f"{problem}: {user} of item {item}")
    foreign = final_state.rows - expected.pairs.keys()
    return violations + [f"a row without a request: {pair}" for pair in sorted(foreign)]


def _check_agreement(final_state: FinalState) -> list[str]:
    """Return the disagreements between rows, counts and the cache."""
    by_item = Counter(item for item, _ in final_state.rows)
    violations = [
        f"like_count of item {item} is {count}, it has {by_item[item]} rows"
        for item, count in sorted(final_state.counts.items())
        if count != by_item[item]
    ]
    for pair, (liked, count) in sorted(final_state.cached.items()):
        if liked != (pair in final_state.rows):
            violations.append(
                f"the cache has {liked} of {pair}, SQL has {pair in final_state.rows}"
            )
        if count != by_item[pair[0]]:
            violations.append(
                f"the cache counts {count} of {pair}, SQL has {by_item[pair[0]]} rows"
            )
    return violations
