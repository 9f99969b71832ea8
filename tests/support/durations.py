"""Chooses the cases of ``make test`` by their durations, which ``make durations`` records.

``make test`` runs a case if it is quick, or if it is the quickest of its file and takes under a second.
The others are marked ``extended``, unless they are ``essential``. The file lists only the long cases,
so a new test runs at once. Timing is noisy, so a case that is between the two limits stays as it was.
"""

import hashlib
import json
from collections import ChainMap, Counter, defaultdict
from itertools import accumulate
from pathlib import Path

import pytest

FILE = Path(__file__).with_suffix(".json")
LONG = 0.3
"""The seconds from which a quick case becomes long."""
QUICK = 0.1
"""The seconds under which a long case becomes quick."""
QUICKEST_OF_FILE = 1.0


def pytest_addoption(parser):
    parser.addoption(
        "--record-durations",
        action="store_true",
        help="store the durations of the cases that pass in tests/support/durations.json",
    )


def pytest_configure(config):
    if config.option.record_durations and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(config.rootpath))


def name_of(item):
    """Return a case's name in the file. An example's is a hash, because its line often changes."""
    if example := getattr(item, "example", None):
        return hashlib.sha256(example.parsed.encode()).hexdigest()[:12]
    return item.nodeid.partition("::")[2]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    report.recorded_name = name_of(item)  # The recorder of a parallel run sees only the reports.
    return report


def recorded(items):
    """Return the recorded seconds of each case. A quick or new case has 0."""
    files = json.loads(FILE.read_text(encoding="utf-8"))
    return {
        item: _stored(files, item.nodeid.partition("::")[0]).get(name_of(item), 0) for item in items
    }


def mark_extended(items):
    by_file = defaultdict(dict)
    for item, seconds in recorded(items).items():
        by_file[item.nodeid.partition("::")[0]][item] = seconds
    for file, durations in by_file.items():
        if file.endswith(".md"):  # An example first runs those above it.
            durations = dict(zip(durations, accumulate(durations.values()), strict=True))
        quickest = min(durations, key=durations.get)
        for item, seconds in durations.items():
            is_long = seconds >= QUICKEST_OF_FILE if item is quickest else seconds > 0
            if is_long and not item.get_closest_marker("essential"):
                item.add_marker(pytest.mark.extended)


def updated(stored, measured):
    """Return the figure to store for a case. A quick case has 0."""
    if measured < (QUICK if stored else LONG):
        return 0
    return stored if stored / 2 < measured < stored * 2 else round(measured, 2)


def _stored(recorded, file):
    """Return the figures for a file's cases. An example keeps its own when it moves to another page."""
    if file.endswith(".md"):
        return ChainMap(*(cases for page, cases in recorded.items() if page.endswith(".md")))
    return recorded.get(file, {})


class Recorder:
    """Updates the durations of the files that have run. A case that did not pass keeps its own."""

    def __init__(self, root):
        self._root = root
        self._seconds = Counter()
        self._incomplete = set()

    def pytest_runtest_logreport(self, report):
        file, _, name = report.nodeid.partition("::")
        case = (file, getattr(report, "recorded_name", name))  # A crash's report has none.
        self._seconds[case] += report.duration
        if not report.passed:
            self._incomplete.add(case)

    def pytest_sessionfinish(self):
        earlier = json.loads(FILE.read_text(encoding="utf-8"))
        measured = defaultdict(dict)
        for case, seconds in self._seconds.items():
            file, name = case
            stored = _stored(earlier, file).get(name, 0)
            is_kept = stored and case in self._incomplete
            measured[file][name] = stored if is_kept else updated(stored, seconds)
        files = {
            file: {name: seconds for name, seconds in cases.items() if seconds}
            for file, cases in (earlier | measured).items()
            if (self._root / file).exists()
        }
        text = json.dumps({k: v for k, v in files.items() if v}, indent=0, sort_keys=True)
        FILE.write_text(text + "\n", encoding="utf-8")
