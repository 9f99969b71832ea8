"""Marks the tests in ``long_tests.txt`` as ``extended``, so that ``make test`` stays short.

``make long-tests`` writes that list, by running this module on a JUnit report. A test that is new
or renamed is not listed, and runs in ``make test``.
"""

import statistics
import sys
from collections import defaultdict
from pathlib import Path
from xml.etree import ElementTree

import pytest

LIST = Path(__file__).with_suffix(".txt")
BUDGET = 560
"""The seconds of all tests of ``make test`` together, measured in four processes on two 2 GHz cores."""
ALWAYS_KEPT = (
    # The races with their controls, among them the last unlike and the expired loader.
    "tests/cache/races/",
    "tests/likes/races/",
    "tests/likes/explored/test_explored.py::test_counterexample_fails_only_with_its_mutant",
    "tests/testing/test_lab.py::test_common_design_fails",
    "tests/testing/test_lab.py::test_fencepost_passes",
    # Each feature from end to end.
    "README.md",
    "docs/cache-writes.md",
    "docs/cron.md",
    "docs/embedded.md",
    "docs/eviction.md",
    "docs/near-cache.md",
    "docs/redlock.md",
    "docs/sqlalchemy.md",
    "docs/testing.md",
    "tests/cache/test_api.py",
    "tests/campus/test_browser.py::test_search_edit_and_change_notice_on_a_phone",
    "tests/dashboard/test_pages.py",
    "tests/election/test_api.py",
    "tests/hotkeys/test_api.py",
    "tests/integrations/django_project/test_like_contract.py",
    "tests/integrations/django_project/test_likes.py",
    "tests/integrations/test_fastapi.py",
    "tests/integrations/test_flask.py",
    "tests/integrations/test_track_changes.py::test_pages_follow_each_write_of_a_like_object",
    "tests/jobs/test_api.py",
    "tests/likes/contract/",
    "tests/likes/test_api.py",
    "tests/lock/test_api.py",
    # The release promises.
    "tests/compat/test_api.py",
    "tests/compat/test_stored_data.py",
)
"""Prefixes of the tests that stay in ``make test``, however long they take."""


def entry(file, name):
    """Name a function with all its cases, or a page of the manual, whose blocks run together."""
    return file if file.endswith(".md") else f"{file}::{name.partition('[')[0]}"


def mark_long_tests(items):
    listed = set(LIST.read_text().splitlines())
    for item in items:
        if entry(item.nodeid.partition("::")[0], item.name) in listed:
            item.add_marker(pytest.mark.extended)


def read_durations(report):
    """Return the seconds of each case, by entry."""
    durations = defaultdict(list)
    for case in ElementTree.parse(report).iter("testcase"):
        # The report has dotted paths, which may end in the name of a class.
        path = case.get("classname").partition(".Test")[0]
        suffix = ".md" if path.endswith(".md") else ".py"
        file = path.removesuffix(".md").replace(".", "/") + suffix
        durations[entry(file, case.get("name"))].append(float(case.get("time")))
    return durations


def choose(durations, budget):
    """Return the entries with the slowest cases, without which the others fit the budget."""
    total = sum(map(sum, durations.values()))
    candidates = [name for name in durations if not name.startswith(ALWAYS_KEPT)]
    candidates.sort(key=lambda name: statistics.mean(durations[name]))
    chosen = []
    while candidates and total > budget:
        chosen.append(candidates.pop())
        total -= sum(durations[chosen[-1]])
    return sorted(chosen)


def main(report):
    durations = read_durations(report)
    for prefix in ALWAYS_KEPT:
        if not any(name.startswith(prefix) for name in durations):
            sys.exit(f"{report} lacks {prefix}; run all tests, or correct ALWAYS_KEPT")
    chosen = choose(durations, BUDGET)
    LIST.write_text("\n".join(["# Written by `make long-tests`.", *chosen, ""]))
    print(f"{LIST.name} lists {len(chosen)} of {len(durations)} tests.")


if __name__ == "__main__":
    main(sys.argv[1])
