"""The rule for the part of an item's totals that has no like rows, such as imported likes.

It is in ``_core`` because Django's receivers need it without importing the likes.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class SurplusRule:
    """The relation between an item's counts and its score. Each method takes a number per column.

    A count below its rows has no surplus, so it rises to them. The score moves by the weight of those
    rows, so a score that fits its counts keeps fitting them.

    Attributes:
        weights: What 1 in each column adds to the score.
        score: The position of the score, if there is one.
        is_unsigned: Whether the score cannot be negative.
    """

    weights: Sequence[int]
    score: int | None = None
    is_unsigned: bool = False

    @staticmethod
    def weight(weights: Iterable[int]) -> int:
        """Return the weight of a count from those of its kinds. It is 0 unless they agree."""
        distinct = set(weights)
        return distinct.pop() if len(distinct) == 1 else 0

    def of(self, differences: Sequence[int]) -> tuple[int, ...]:
        """Return the surplus of columns that differ from their rows by these numbers."""
        # Counts that were never filled do not explain a score that equals its rows.
        has_none = max(differences) <= 0 and not self.score_in(differences)
        return self.with_own_score(differences, 0 if has_none else self.own_score(differences))

    def score_in(self, numbers: Sequence[int]) -> int:
        """Return the score's number, or 0 without a score."""
        return 0 if self.score is None else numbers[self.score]

    def own_score(self, numbers: Sequence[int]) -> int:
        """Return the part of the score that the counts do not explain."""
        return self.score_in(numbers) - self._explained(numbers)

    def with_own_score(self, numbers: Sequence[int], own: int) -> tuple[int, ...]:
        """Return a surplus: counts rise to their rows, and the score is ``own`` plus their part."""
        surplus = [max(number, 0) for number in numbers]
        if self.score is not None:
            score = own + self._explained(surplus)
            surplus[self.score] = max(score, 0) if self.is_unsigned else score
        return tuple(surplus)

    def _explained(self, numbers: Sequence[int]) -> int:
        return sum(weight * number for weight, number in zip(self.weights, numbers, strict=True))
