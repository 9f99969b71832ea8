"""What a reaction cache returns, and how that is made from the engine's results."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from fencepost.likes import pending
from fencepost.likes.kinds import Kinds
from fencepost.likes.protocol.state import LikeResult, LikeStatus
from fencepost.likes.records import change_in, state_in
from fencepost.likes.store import DeadLetter, Id

_NO_KINDS: Final[frozenset[Any]] = frozenset()


@dataclass(slots=True)  # Created per item of a page. A frozen class is three times slower.
class ReactionStatus:
    """An item's reactions.

    Attributes:
        counts: The count of each of the store's ``kinds`` in order, including zeros, and then of
            other kinds that have rows. The dict is yours to change.
        mine: The user's kinds. It is empty without a user.
    """

    counts: dict[Any, int]
    mine: frozenset[Any]

    @property
    def total(self) -> int:
        """The number of reactions of all kinds."""
        return sum(self.counts.values())

    @property
    def score(self) -> int:
        """The sum of the integer kinds, such as upvotes minus downvotes, or of the store's weights."""
        return sum(kind * number for kind, number in self.counts.items() if isinstance(kind, int))

    @property
    def average(self) -> float | None:
        """The score per reaction, such as the mean of the stars. It is None without reactions."""
        total = self.total
        return self.score / total if total else None


@dataclass(slots=True)
class ReactionResult(ReactionStatus):
    """An item's reactions just after a call of ``react`` or ``unreact``.

    Attributes:
        changed: False if the user was already in this state.
    """

    changed: bool


@dataclass
class WeightedStatus(ReactionStatus):
    """The status of a store with ``weights``. Its ``score`` and ``average`` use them.

    Attributes:
        weights: A copy of the store's weights.
    """

    # A slot for the field would conflict with ReactionResult's. Without any, orjson omits the others.
    __slots__ = ("__dict__",)

    weights: dict[Any, int]

    @property
    def score(self) -> int:
        """The sum of the reactions' weights. A kind without a weight adds 0."""
        return sum(self.weights.get(kind, 0) * number for kind, number in self.counts.items())


@dataclass
class WeightedResult(WeightedStatus, ReactionResult):
    """The result of a store with ``weights``. Its ``score`` and ``average`` use them."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class ReactionDeadLetter:
    """A user's changes to one item, which the database has rejected together.

    Attributes:
        item: The item id.
        user: The user id.
        added: The kinds that the user has chosen.
        removed: The kinds that the user has removed by name.
        replaces: Whether the change removes all other kinds, as a switch does.
        reason: The database's error message, truncated.
        at: The Unix time of the rejection.
    """

    item: Id
    user: Id
    added: frozenset[Any]
    removed: frozenset[Any]
    replaces: bool
    reason: str
    at: float


def to_status(kinds: Kinds, status: LikeStatus) -> ReactionStatus:
    """Convert the engine's status of one item."""
    counts = kinds.counts(status.count)
    mine = kinds.values(state_in(status))
    if kinds.weights is None:
        return ReactionStatus(counts, mine)
    return WeightedStatus(counts, mine, kinds.weights.copy())


def to_page[K](kinds: Kinds, page: Mapping[K, LikeStatus]) -> dict[K, ReactionStatus]:
    """Convert the engine's statuses. The viewer has no reaction to most items."""
    if kinds.weights is not None:
        return {item: to_status(kinds, each) for item, each in page.items()}
    counts = kinds.counts
    return {
        item: ReactionStatus(
            counts(each.count), kinds.values(state_in(each)) if each.liked else _NO_KINDS
        )
        for item, each in page.items()
    }


def to_result(kinds: Kinds, result: LikeResult) -> ReactionResult:
    """Convert the engine's result of a change."""
    counts = kinds.counts(result.count)
    mine = kinds.values(state_in(result))
    if kinds.weights is None:
        return ReactionResult(counts, mine, result.changed)
    return WeightedResult(counts, mine, result.changed, kinds.weights.copy())


def to_dead_letter(kinds: Kinds, letter: DeadLetter) -> ReactionDeadLetter:
    """Convert a store's dead letter."""
    steps = pending.steps(change_in(letter)).items()
    return ReactionDeadLetter(
        item=letter.item,
        user=letter.user,
        added=frozenset(kinds.value(key) for key, is_added in steps if is_added),
        removed=frozenset(kinds.value(key) for key, is_added in steps if not is_added),
        replaces=pending.is_total(change_in(letter)),
        reason=letter.reason,
        at=letter.at,
    )
