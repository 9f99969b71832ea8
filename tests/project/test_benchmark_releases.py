"""``make bench-releases``, with given ratios in place of its measurements."""

import json
import runpy
import sys

import pytest

from support.releases import ROOT

LOCK = "Lock, 1 thread"


@pytest.fixture
def releases(monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    return pytest.importorskip("benches.releases")


@pytest.fixture
def pair(releases, monkeypatch, tmp_path):
    """Compare the ratios of each release's turns. Return the exit status and the order of the runs."""

    def run(old, new):
        ratios = {"old": iter(old), "new": iter(new)}
        order = []

        def measure(section, tree, options):
            order.append("new" if tree == ROOT else "old")
            return {LOCK: next(ratios[order[-1]])}

        monkeypatch.setattr(releases, "release_tree", lambda commit: tmp_path)
        monkeypatch.setattr(releases, "measure", measure)
        monkeypatch.setattr(sys, "argv", ["releases", "--section=lock", f"--turns={len(old)}"])
        return releases.main(), order

    return run


@pytest.mark.parametrize(
    ("old", "new", "status"),
    [
        pytest.param([2], [1.8], 0, id="a fall of 10%"),
        pytest.param([2], [1.79], 1, id="a larger fall"),
        pytest.param([1], [3], 0, id="a gain"),
        pytest.param([1, 1, 1], [1, 0.2, 1], 0, id="one slow turn"),
        pytest.param([1, 1, 1], [0.8, 3, 0.8], 1, id="one fast turn"),
        pytest.param([1, 2, 3], [1, 1.5, 3], 0, id="each turn has its own baseline"),
    ],
)
def test_only_a_median_fall_of_over_ten_percent_fails(pair, capsys, old, new, status):
    assert pair(old, new)[0] == status
    assert ("FAILED" in capsys.readouterr().out) == bool(status)


def test_releases_take_turns_at_going_first(pair):
    assert pair([1] * 3, [1] * 3)[1] == ["old", "new", "new", "old", "old", "new"]


def test_headline_is_the_mean_of_its_median_throughput_ratios(releases):
    ratios = {"a": {"rate": [1, 2, 3], "client_us": [5, 5, 5]}, "b": {"rate": [7, 8, 9]}}
    rows = [{"work": LOCK, "ratios": ratios}, {"work": "No headline", "ratios": ratios}]
    assert releases.headline_ratios(rows) == {LOCK: pytest.approx(4)}


def test_sections_include_each_one_that_has_published_a_headline(releases):
    published = json.loads((ROOT / "benches" / "results.json").read_text())
    needed = {
        name for name, result in published.items() if releases.headline_ratios(result["rows"])
    }
    assert "lock" in needed
    assert needed <= set(releases.SECTIONS)


def test_release_check_runs_every_section(releases):
    assert runpy.run_path(ROOT / "tools/release_check.py")["BENCHMARKS"] == releases.SECTIONS


def test_section_must_measure_its_published_headlines(releases, monkeypatch):
    rows = [{"work": LOCK, "ratios": {"redis-py": {"rate": [1, 2, 3]}}}]

    def run_section(command, **_):
        assert "--headlines" in command
        command[-1].write_text(json.dumps({"lock": {"rows": rows}}))
        return 0

    monkeypatch.setattr(releases.subprocess, "call", run_section)
    assert releases.measure("lock", ROOT, []) == {LOCK: pytest.approx(2)}
    rows[0]["work"] = "Renamed"
    with pytest.raises(SystemExit, match=f"lock has not measured {LOCK}"):
        releases.measure("lock", ROOT, [])


def test_section_skips_the_rows_that_are_no_headlines(releases, monkeypatch):
    from benches import local, rounds

    monkeypatch.setattr(local, "compare_clients", lambda work, *_, **__: work)
    assert [*local.run(rounds.Settings(2, 1, only_rows=releases.HEADLINES))] == [
        "In-process misses"
    ]
    assert [*local.run(rounds.Settings(2, 1))] == [*local.WORKLOADS]


def test_section_that_does_not_run_ends_the_comparison(releases, monkeypatch):
    monkeypatch.setattr(releases.subprocess, "call", lambda *arguments, **options: 1)
    with pytest.raises(SystemExit, match="lock did not run"):
        releases.measure("lock", ROOT, [])
