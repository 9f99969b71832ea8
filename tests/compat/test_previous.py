"""``make test-previous`` leaves out only the tests of internals, and reports every other failure."""

import pytest

from compat.previous.internals import Suite
from compat.previous.pruning import prune
from compat.previous.results import read_results

SUITE = """
import pytest
from fencepost import Client, moved
from support.shared import open_client

LIMIT = moved.LIMIT

@pytest.fixture
def engine():
    return Client()._engine

def helper():
    return LIMIT

@pytest.mark.parametrize("limit", [LIMIT])
def test_parameter(limit): ...
def test_helper(): helper()
def test_fixture(engine): ...
def test_patch_by_path(monkeypatch): monkeypatch.setattr("fencepost.moved.LIMIT", 1)
def test_patch_by_name(monkeypatch): monkeypatch.setattr(Client, "_engine", 1)
def test_public(): Client.from_url("")
def test_shared_set_up(): open_client()
def test_private_name_of_another_library(tmp_path): tmp_path._parts
"""


def test_only_tests_of_internals_are_left_out(tmp_path):
    files = {
        "src/fencepost/__init__.py": "class Client: _engine = None",
        "src/fencepost/moved.py": "LIMIT = 0",
        "tests/support/shared.py": "def open_client(client): client._engine",
        "tests/test_suite.py": SUITE,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert prune(Suite(tmp_path, {"fencepost", "fencepost.Client"})) == 5
    lines = (tmp_path / "tests/test_suite.py").read_text().splitlines()
    assert len(lines) == len(SUITE.splitlines())
    assert list(filter(None, lines)) == [
        "import pytest",
        "from fencepost import Client",
        "from support.shared import open_client",
        *SUITE.splitlines()[-3:],
    ]


@pytest.mark.parametrize(
    ("code", "is_compatible"),
    [
        ("def test_listed(): raise KeyError('corrected')", True),
        ("def test_listed(): raise KeyError('another cause')", False),
        ("def test_other(): raise KeyError('corrected')", False),
        ("def test_other(missing_fixture): ...", False),
        ("import a_removed_module", False),
    ],
)
def test_only_the_listed_failure_is_accepted(pytester, code, is_compatible):
    pytester.makepyfile(test_old=code, test_good="def test_good(): ...")
    plugins = ["-pno:asyncio", "-pno:django", "-pno:valkey", "-pno:fencepost"]
    pytester.runpytest("--junitxml=report.xml", "--continue-on-collection-errors", *plugins)
    expected = {"test_old.test_listed": {"error": "corrected", "reason": "It was wrong."}}
    results = read_results(pytester.path / "report.xml", expected)
    assert (results.passed, results.is_compatible) == (1, is_compatible)
