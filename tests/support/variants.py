"""Marks a case as a ``variant`` if it repeats another over something that its subject does not branch on.

CI leaves these to ``make test-variants``. Two rules find them:

- The event loop and the API multiply only the tests of code that branches on them.
- ``@pytest.mark.rotate("api", "table")`` lets the values of those parameters take turns. CI runs each
  combination of the other parameters, each value of the named ones, and each control.
  ``keep=["id"]`` adds the cases that alone reach a branch of the source.
"""

from collections import defaultdict
from itertools import combinations

import pytest

from support.loops import ASYNCIO, UVLOOP

BRANCH_ON_THE_LOOP = ("tests/wire/", "tests/lock/test_cancel.py", "tests/test_support.py")
"""The transports and cancellation are the only code that meets the event loop's implementation."""
SHARED_BY_BOTH_APIS = (
    "tests/cache/protocol/test_explain.py",
    "tests/cache/protocol/test_lookup.py",
    "tests/cache/protocol/test_invalidation.py",
    "tests/cache/test_option_effects.py",
    "tests/cache/protocol/test_publish.py",
    "tests/cache/protocol/test_unreadable.py",
    "tests/cache/engine/test_writes.py",
    "tests/journal/pairing/",
    "tests/likes/loading/",
    "tests/likes/protocol/test_dead_letters.py",
    "tests/likes/protocol/test_inline.py",
    "tests/likes/protocol/test_pages.py",
    "tests/likes/sql/writing/test_flush_batches.py",
    "tests/likes/test_batching.py",
    "tests/likes/test_recovery.py",
)
"""The tests of protocols that threads and asyncio run through the same code."""
_APIS = ("sync", "threads", "async")


def mark_variants(items):
    _mark_loops_and_apis(items)
    rotating = defaultdict(list)
    for item in items:
        if item.get_closest_marker("rotate") and not item.get_closest_marker("variant"):
            rotating[item.nodeid.partition("[")[0]].append(item)
    for cases in rotating.values():
        for item in {*cases} - _covering_set(cases):
            item.add_marker(pytest.mark.variant)


def _covering_set(cases):
    """Choose cases until all values have appeared, and prefer those that have new pairs of values."""
    mark = cases[0].get_closest_marker("rotate")
    values, pairs = {}, {}
    for item in cases:
        params = {name: repr(value) for name, value in item.callspec.params.items()}
        pairs[item] = {*combinations(params.items(), 2)}
        rotated = [(name, params.pop(name)) for name in mark.args]
        values[item] = {*rotated, tuple(params.items())}
    chosen, seen = set(), set()
    missing = set().union(*values.values())
    while missing:
        item = max(cases, key=lambda case: (len(values[case] & missing), len(pairs[case] - seen)))
        chosen.add(item)
        missing -= values[item]
        seen |= pairs[item]
    return chosen | {item for item in cases if _always_runs(item, mark)}


def _always_runs(item, mark):
    is_kept = item.callspec.id in mark.kwargs.get("keep", ())
    return is_kept or "control" in item.name or item.get_closest_marker("essential")


def _mark_loops_and_apis(items):
    """Keep the plain loop and the sync API, or else the only case that a test has."""
    groups = defaultdict(list)
    for item in items:
        if not hasattr(item, "callspec"):
            continue
        ignored = [] if item.nodeid.startswith(BRANCH_ON_THE_LOOP) else [ASYNCIO, UVLOOP]
        if item.nodeid.startswith(SHARED_BY_BOTH_APIS):
            ignored += _APIS
        params = item.callspec.params
        others = [(name, repr(value)) for name, value in params.items() if not _in(value, ignored)]
        groups[item.nodeid.partition("[")[0], *others].append(item)
    for cases in groups.values():
        kept = min(map(_distance, cases))
        for item in cases:
            if _distance(item) > kept:
                item.add_marker(pytest.mark.variant)


def _in(value, values):
    return isinstance(value, str | tuple) and value in values


def _distance(item):
    """Return in how many ways a case differs from the sync API on the plain loop."""
    return sum(_in(value, ("async", UVLOOP)) for value in item.callspec.params.values())
