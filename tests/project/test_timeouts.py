"""A failed test cannot hang the run in its teardown."""

import pytest

from support.releases import ROOT

SUITE = """
import signal, pytest

@pytest.fixture
def resource():
    yield
    assert signal.getitimer(signal.ITIMER_REAL)[0] > 0

def test_fails(resource):
    assert not resource.exists()
"""


@pytest.mark.parametrize("protected", [True, False], ids=["protected", "control"])
def test_teardown_after_a_failure_has_a_time_limit(pytester, monkeypatch, protected):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeconftest((ROOT / "tests/support/timeouts.py").read_text() if protected else "")
    pytester.makepyfile(SUITE)
    result = pytester.runpytest_subprocess("-ppytest_timeout", "--timeout=300")
    result.assert_outcomes(failed=1, errors=0 if protected else 1)
