"""The error bounds and the recall of the Space-Saving sketch."""

from __future__ import annotations

import random
from collections import Counter
from itertools import accumulate

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fencepost.hotkeys.meter import SpaceSaving


def faults(sketch: SpaceSaving, events: list[tuple[str, bool]]) -> list[str]:
    """Return the violated error bounds."""
    true = Counter(key for key, _ in events)
    writes = Counter(key for key, write in events if write)
    found = []
    for key, item in sketch.counts.items():
        if not item.confirmed <= true[key] <= item.count:
            found.append(f"{key}: {true[key]} is not in {item.confirmed}…{item.count}")
        if not 0 <= item.writes <= min(writes[key], item.confirmed):
            found.append(f"{key}: {item.writes} writes of {writes[key]}")
        if item.error > sketch.floor:
            found.append(f"{key}: its error {item.error} is above the floor {sketch.floor}")
    for key, times in true.items():
        if key not in sketch.counts and times > sketch.floor:
            found.append(f"{key} came {times} times, above the floor {sketch.floor}")
    if sketch.floor * sketch.size > len(events) or len(sketch.counts) > sketch.size:
        found.append("the floor is above n / m, or too many are counted")
    return found


EVENTS = st.lists(st.tuples(st.sampled_from("abcdefghij"), st.booleans()), max_size=200)


@given(EVENTS, st.integers(1, 8))
def test_the_bounds_hold_after_every_event(events: list[tuple[str, bool]], size: int) -> None:
    sketch = SpaceSaving(size)
    for n, (key, write) in enumerate(events):
        sketch.add(key, write)
        assert faults(sketch, events[: n + 1]) == []


@given(EVENTS, st.integers(1, 8), st.integers(1, 9))
def test_the_bounds_hold_for_events_in_batches(
    events: list[tuple[str, bool]], size: int, batch: int
) -> None:
    sketch = SpaceSaving(size)
    for n in range(0, len(events), batch):
        for (key, write), times in Counter(events[n : n + batch]).items():
            sketch.add(key, write, times)
        assert faults(sketch, events[: n + batch]) == []


@given(EVENTS, st.integers(1, 8), st.integers(1, 8))
def test_floor_bounds_the_unreported_counts(
    events: list[tuple[str, bool]], size: int, rows: int
) -> None:
    sketch = SpaceSaving(size)
    for key, write in events:
        sketch.add(key, write)
    true = Counter(key for key, _ in events)
    reported, floor = sketch.top(rows)
    totals = {key: item.confirmed for key, item in reported}
    assert all(
        totals.get(key, 0) <= times <= totals.get(key, 0) + floor for key, times in true.items()
    )


def test_control_sketch_without_error_tracking() -> None:

    class NoErrorTracking(SpaceSaving):
        __slots__ = ()

        def add(self, key: str, write: bool = False) -> None:
            super().add(key, write)
            self.counts[key].error = 0

    events = [(key, False) for key in "aabbccab"]
    correct, mutant = SpaceSaving(2), NoErrorTracking(2)
    for key, write in events:
        correct.add(key, write)
        mutant.add(key, write)
    assert faults(correct, events) == []
    assert faults(mutant, events) != []


def zipf(calls: int, keys: int, skew: float, seed: int) -> list[str]:
    rng = random.Random(seed)
    weights = list(accumulate(1 / (rank + 1) ** skew for rank in range(keys)))
    return [f"k{n}" for n in rng.choices(range(keys), cum_weights=weights, k=calls)]


@pytest.mark.parametrize("skew", [0.9, 1.0, 1.2])
def test_at_least_19_of_the_top_20_keys_are_found(skew: float) -> None:
    found = 0
    for seed in range(3):
        calls = zipf(40_000, 5_000, skew, seed)
        sketch = SpaceSaving(512)
        for key in calls:
            sketch.add(key)
        true = Counter(calls)
        cutoff = sorted(true.values(), reverse=True)[19]
        reported = [key for key, _ in sketch.top(20)[0]]
        found += sum(true[key] >= cutoff for key in reported)
    assert found >= 0.95 * 60


def test_control_too_few_counters_lower_recall() -> None:
    calls = zipf(60_000, 5_000, 0.9, 1)
    sketch = SpaceSaving(24)
    for key in calls:
        sketch.add(key)
    best = {key for key, _ in Counter(calls).most_common(20)}
    assert len(best.intersection(key for key, _ in sketch.top(20)[0])) < 19
