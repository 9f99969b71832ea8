"""Fits the long tests into a budget, so that CI does not get longer when the suite grows.

With ``--budget``, each long test runs one of its cases. If that is still too much, the longest tests
run only in every second to eighth turn. Quick cases, new cases, examples and contracts always run.

The turn follows from the time of the last commit, which a shallow clone knows too. A rerun thus has
the same cases, and so has a quick fix in most cases.
"""

import math
import statistics
import subprocess
import zlib
from collections import defaultdict

import pytest

from support import durations

SECONDS_PER_TURN = 5 * 3600
"""A day is no multiple of this, so commits at the same time of day still meet every turn."""
LONGEST_PERIOD = 8
"""Every test runs at least once in this many turns, even if that exceeds the budget."""
WHOLE = ("tests/likes/contract/", "tests/integrations/django_project/likes/test_contract.py")
"""These run outside the budget, because each of their many cases is another scenario."""


def pytest_addoption(parser):
    parser.addoption("--budget", type=float, help="the recorded seconds that long cases may take")
    parser.addoption("--turn", type=int, help="the turn of --budget (default: by the last commit)")


def pytest_configure(config):
    if config.option.budget is not None and config.option.turn is None:
        command = ["git", "show", "--no-patch", "--no-show-signature", "--format=%ct"]
        committed_at = int(subprocess.check_output(command, cwd=config.rootpath))
        config.option.turn = committed_at // SECONDS_PER_TURN


def pytest_terminal_summary(terminalreporter, config):
    if config.option.budget is not None:
        options = f"--budget={config.option.budget:g} --turn={config.option.turn}"
        terminalreporter.line(f"The long cases took turns. To select the same ones, pass {options}")


@pytest.hookimpl(trylast=True)  # -m must have selected by the marks.
def pytest_collection_modifyitems(config, items):
    if config.option.budget is None:
        return
    tests = defaultdict(dict)
    for item, seconds in durations.recorded(items).items():
        name = item.nodeid.partition("[")[0]
        # An example is a block of the manual, or has a test that is named after it.
        is_example = item.get_closest_marker("example") or "_example" in name
        if item.get_closest_marker("extended") and not (is_example or name.startswith(WHOLE)):
            tests[name][item] = seconds
    waiting = {item for cases in tests.values() for item in cases}
    waiting -= cases_of_turn(tests, config.option.budget, config.option.turn)
    config.hook.pytest_deselected(items=[item for item in items if item in waiting])
    items[:] = [item for item in items if item not in waiting]


def cases_of_turn(tests, budget, turn):
    """Choose cases from ``tests``, which maps each test's name to the seconds of each of its cases."""
    means = {name: statistics.fmean(cases.values()) for name, cases in tests.items()}
    allowance = _allowance(means.values(), budget)
    chosen = set()
    for name, cases in tests.items():
        # The offset spreads the databases, and the longest tests, over the turns.
        runs, wait = divmod(turn + zlib.crc32(name.encode()), _period(means[name], allowance))
        if not wait:
            chosen.add(list(cases)[runs % len(cases)])
    return chosen


def _period(seconds, allowance):
    return min(math.ceil(seconds / allowance), LONGEST_PERIOD)


def _allowance(means, budget):
    """Return the seconds per turn that each test can have."""
    allowance = max(means, default=0)
    while allowance > durations.QUICK / LONGEST_PERIOD:
        if sum(seconds / _period(seconds, allowance) for seconds in means) <= budget:
            break
        allowance *= 0.98
    return allowance
