"""Which cases run in ``make test``, in CI and before a release."""

import json

import pytest

from support import durations, variants

PLUGINS = ["-pno:asyncio", "-pno:django", "-pno:valkey", "-pno:fencepost", "-pno:anyio"]
THREE_CASES = """
import pytest

@pytest.mark.parametrize("text", ["a", "b::c", "d"])
def test_it(text): ...
"""
MATRIX = """
import pytest

@pytest.mark.parametrize("database", ["sqlite", "postgres"])
@pytest.mark.parametrize("api", ["async", "sync"])
def test_both(api, database): ...

@pytest.mark.parametrize("api", ["async"])
def test_only_async(api): ...

@pytest.mark.parametrize("loop", [("asyncio", {}), ("asyncio", {"use_uvloop": True})], ids="pu")
def test_loops(loop): ...
"""
ROTATING = """
import pytest

@pytest.mark.rotate({})
@pytest.mark.parametrize("table", "xyz")
@pytest.mark.parametrize("database", "sp")
@pytest.mark.parametrize("protected", [1, 0])
def test_it(protected, database, table): ...
"""
MANUAL = f"""
import time
from sybil import Sybil
from sybil.parsers.markdown import CodeBlockParser

parser = CodeBlockParser("python", lambda example: time.sleep({durations.LONG}))
pytest_collect_file = Sybil([parser], patterns=["*.md"]).pytest()
"""


@pytest.fixture
def file(pytester, monkeypatch):
    pytester.makeini("[pytest]\nmarkers =\n extended\n essential\n variant\n rotate")
    monkeypatch.setattr(durations, "FILE", pytester.maketxtfile("{}"))
    return durations.FILE


def unmarked(pytester, mark, name):
    items, _ = pytester.inline_genitems(*PLUGINS)
    mark(items)
    return [item.name for item in items if not item.get_closest_marker(name)]


@pytest.mark.parametrize(
    ("seconds", "kept"),
    [
        ({}, ["a", "b::c", "d"]),
        ({"a": 0.9, "b::c": durations.QUICK}, ["d"]),
        ({"a": 0.9, "b::c": 0.8, "d": 5}, ["b::c"]),
        ({"a": 1, "b::c": 2, "d": 3}, []),
    ],
    ids=["new", "quick", "quickest of its file", "all long"],
)
def test_durations_choose_the_cases(pytester, file, seconds, kept):
    pytester.makepyfile(test_one=THREE_CASES)
    file.write_text(json.dumps({"test_one.py": {f"test_it[{k}]": v for k, v in seconds.items()}}))
    assert unmarked(pytester, durations.mark_extended, "extended") == [
        f"test_it[{case}]" for case in kept
    ]


@pytest.mark.parametrize(
    ("stored", "measured", "expected"),
    [
        pytest.param(0, 0.29, 0, id="stays quick"),
        pytest.param(0, 0.3, 0.3, id="becomes long"),
        pytest.param(0.15, 0.1, 0.15, id="stays long"),
        pytest.param(0.15, 0.09, 0, id="becomes quick"),
        pytest.param(1, 1.99, 1, id="slower"),
        pytest.param(1, 2, 2, id="doubled"),
        pytest.param(1, 0.51, 1, id="faster"),
        pytest.param(1, 0.5, 0.5, id="halved"),
    ],
)
def test_noise_changes_neither_the_choice_nor_the_figure(stored, measured, expected):
    assert durations.updated(stored, measured) == expected


def test_essential_case_runs_however_long_it_takes(pytester, file):
    pytester.makepyfile(test_one="import pytest\n@pytest.mark.essential\ndef test_it(): ...")
    file.write_text(json.dumps({"test_one.py": {"test_it": 9}}))
    assert unmarked(pytester, durations.mark_extended, "extended") == ["test_it"]


def test_recording_keeps_only_what_it_could_not_measure(pytester, file):
    pytester.makepyfile(test_idle=THREE_CASES)
    pytester.makepyfile(
        test_one=f"""
        import time
        def test_long(): time.sleep({durations.LONG})  # Its duration is the subject.
        def test_without_its_server(missing): ...
        """
    )
    kept = {"test_idle.py": {"test_it[a]": 7}, "test_one.py": {"test_without_its_server": 8}}
    outdated = {"test_gone.py": {"test_it": 9}, "test_one.py": {**kept["test_one.py"], "old": 9}}
    file.write_text(json.dumps(kept | outdated))
    pytester.inline_run("test_one.py", "--record-durations", *PLUGINS, plugins=[durations])
    recorded = json.loads(file.read_text())
    assert recorded["test_one.py"].pop("test_long") >= durations.LONG
    assert recorded == kept


def test_example_keeps_its_duration_until_its_code_changes(pytester, file):
    pytester.makeconftest(MANUAL)
    example = "```python\nprint({})\n```\n".format
    pytester.makefile(".md", first=example(1))
    pytester.inline_run("--record-durations", *PLUGINS, plugins=[durations])
    (name,) = json.loads(file.read_text())["first.md"]
    file.write_text(json.dumps({"first.md": {name: 9}}))

    pytester.makefile(".md", first=example(2), second=f"# Moved\n\n{example(1)}")
    assert unmarked(pytester, durations.mark_extended, "extended") == ["line:1,column:1"]


@pytest.mark.parametrize(
    ("path", "dropped"),
    [
        ("tests/wire/test_it", set()),
        ("tests/lock/test_it", {"test_loops[u]"}),
        (
            "tests/likes/loading/test_it",
            {"test_loops[u]", "test_both[async-sqlite]", "test_both[async-postgres]"},
        ),
    ],
)
def test_case_multiplies_only_over_what_its_subject_branches_on(pytester, file, path, dropped):
    pytester.makepyfile(**{path: MATRIX})
    every = unmarked(pytester, len, "variant")
    assert {*every} - {*unmarked(pytester, variants.mark_variants, "variant")} == dropped


@pytest.mark.parametrize(
    ("arguments", "kept"),
    [
        ('"table"', "1-s-x 1-p-y 0-s-z 0-p-x"),
        ('"table", "database"', "1-s-x 1-p-z 0-p-y"),
        ('"table", "database", keep=["0-s-x"]', "1-s-x 1-p-z 0-s-x 0-p-y"),
    ],
)
def test_rotating_parameters_take_turns(pytester, file, arguments, kept):
    pytester.makepyfile(test_one=ROTATING.format(arguments))
    assert unmarked(pytester, variants.mark_variants, "variant") == [
        f"test_it[{case}]" for case in kept.split()
    ]


def test_lists_of_variants_name_existing_tests(pytestconfig):
    for path in (*variants.BRANCH_ON_THE_LOOP, *variants.SHARED_BY_BOTH_APIS):
        assert (pytestconfig.rootpath / path).exists(), path
