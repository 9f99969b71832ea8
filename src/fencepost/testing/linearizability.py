"""Check a history of concurrent calls for linearizability.

A history is linearizable if each call can be assigned an instant between its start and its end so
that a sequential model gives the same results in that order. A call whose reply was lost may take
effect at any time after it started, or never::

    history = History()
    with history.call("u1", ("set", True)) as call:
        call.answered(await likes.set("1", "u1", liked=True))
    assert check(history.calls, model) is None

The checker uses the backtracking search of Wing and Gong (1993) with the memoization of Lowe
(2017), as Porcupine does.
"""

import itertools
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from fencepost._core.iterables import grouped

UNKNOWN: Final = sentinel("UNKNOWN")
"""The result of a call whose reply was lost. The call is applied at most once."""

_NEVER: Final = float("inf")


@dataclass(frozen=True, slots=True)
class Timed:
    """A recorded call with its start and end times.

    Args:
        key: The object that was called. Each object is checked separately.
        request: The operation and its arguments.
        answer: The result, or ``UNKNOWN``.
        begun: The start time, on any monotonic clock.
        ended: The end time, on the same clock.
    """

    key: Hashable
    request: Any
    answer: Any
    begun: float
    ended: float


@dataclass(slots=True)
class Open:
    """A call in progress."""

    answer: Any = UNKNOWN

    def answered(self, answer: Any) -> None:
        """Record the result. A call that ends without a result is recorded as ``UNKNOWN``."""
        self.answer = answer


@dataclass(slots=True)
class History:
    """Records concurrent calls, ordered by a counter instead of a clock."""

    calls: list[Timed] = field(default_factory=list)
    _ticks: Iterator[int] = field(default_factory=itertools.count)

    @contextmanager
    def call(self, key: Hashable, request: Any) -> Iterator[Open]:
        """Record a call that lasts as long as the ``with`` block."""
        begun, pending = next(self._ticks), Open()
        try:
            yield pending
        finally:
            self.calls.append(Timed(key, request, pending.answer, begun, next(self._ticks)))


@dataclass(frozen=True, slots=True)
class Model[S: Hashable]:
    """The sequential specification of one object.

    Args:
        start: The initial state. States must be hashable.
        step: ``step(state, request, answer)`` returns the next state, or None if the answer is
            impossible. For ``UNKNOWN`` it returns the state with the request applied.
    """

    start: S
    step: Callable[[S, Any, Any], S | None]


@dataclass(frozen=True, slots=True)
class Impossible:
    """Evidence that a history is not linearizable.

    Args:
        key: The affected object.
        calls: All calls on the object, sorted by start time.
        longest: The longest valid prefix of an order, as indices into ``calls``.
    """

    key: Hashable
    calls: tuple[Timed, ...]
    longest: tuple[int, ...]

    def __str__(self) -> str:
        lines = [
            f"no order of the {len(self.calls)} calls on {self.key!r} is valid; longest valid prefix:"
        ]
        lines += [f"  {self._line(number)}" for number in self.longest]
        lines.append("calls that cannot follow it:")
        lines += [
            f"  {self._line(number)}"
            for number in range(len(self.calls))
            if number not in self.longest
        ]
        return "\n".join(lines)

    def _line(self, number: int) -> str:
        call = self.calls[number]
        return f"[{call.begun:g}, {call.ended:g}] {call.request!r} -> {call.answer!r}"


def check(calls: Iterable[Timed], model: Model[Any]) -> Impossible | None:
    """Check each object of a history against a model.

    Args:
        calls: The recorded calls, in any order.
        model: The specification of a single object.

    Returns:
        None if the history is linearizable, otherwise the first violation.
    """
    for key, key_calls in grouped((call.key, call) for call in calls).items():
        ordered = tuple(sorted(key_calls, key=lambda call: call.begun))
        longest = _search(ordered, model)
        if longest is not None:
            return Impossible(key, ordered, longest)
    return None


def _search(calls: tuple[Timed, ...], model: Model[Any]) -> tuple[int, ...] | None:
    """Return None if a valid order exists, otherwise the longest valid prefix."""
    end_times = [_NEVER if call.answer is UNKNOWN else call.ended for call in calls]
    required = sum(1 << number for number, end in enumerate(end_times) if end != _NEVER)
    seen: set[tuple[int, Hashable]] = set()
    longest: tuple[int, ...] = ()
    stack: list[tuple[int, Any, tuple[int, ...]]] = [(0, model.start, ())]
    while stack:
        done, state, order = stack.pop()
        if done & required == required:
            return None  # The remaining calls had unknown outcomes and never took effect.
        if len(order) > len(longest):
            longest = order
        # Only a call that began before every other open call ended can be next.
        first_end = min(end for number, end in enumerate(end_times) if not done >> number & 1)
        for number in range(len(calls) - 1, -1, -1):
            if done >> number & 1 or calls[number].begun > first_end:
                continue
            after = model.step(state, calls[number].request, calls[number].answer)
            if after is None:
                continue
            configuration = (done | 1 << number, after)
            if configuration not in seen:
                seen.add(configuration)
                stack.append((*configuration, (*order, number)))
    return longest
