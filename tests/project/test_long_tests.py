"""The choice of the tests that ``make test`` leaves to ``make test-all``."""

from support import long_tests

SUITE = """
import pytest

@pytest.mark.parametrize("text", ["a.b", "c::d"])
def test_listed(text): ...

class TestGroup:
    def test_method(self): ...
"""


def test_slowest_cases_leave_until_the_rest_fits():
    durations = {"README.md": [9], "slow": [3], "slower": [4], "many quick cases": [1] * 5}
    assert long_tests.choose(durations, budget=21) == []
    assert long_tests.choose(durations, budget=17) == ["slower"]
    assert long_tests.choose(durations, budget=14) == ["slow", "slower"]
    assert "README.md" not in long_tests.choose(durations, budget=0)


def test_entries_of_a_report_mark_only_their_tests(pytester, monkeypatch):
    pytester.makeini("[pytest]\nmarkers = extended")
    plugins = ["-pno:asyncio", "-pno:django", "-pno:valkey", "-pno:fencepost"]
    pytester.makepyfile(**{"folder/test_old": SUITE})
    pytester.runpytest("--junitxml=report.xml", *plugins)
    listed = pytester.maketxtfile("\n".join(long_tests.read_durations("report.xml")))
    monkeypatch.setattr(long_tests, "LIST", listed)
    pytester.makepyfile(**{"folder/test_unlisted": SUITE})
    items, _ = pytester.inline_genitems(*plugins)
    long_tests.mark_long_tests(items)
    marked = [item.path.stem for item in items if item.get_closest_marker("extended")]
    assert marked == ["test_old"] * 3
