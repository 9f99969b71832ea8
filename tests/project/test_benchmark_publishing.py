"""Publishing a section rewrites the page that has its marker, and keeps the other sections."""

import json
import shutil
from collections import Counter
from pathlib import Path

import pytest


@pytest.fixture
def publish(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    return pytest.importorskip("benches.publish")


@pytest.fixture
def copies(publish, monkeypatch, tmp_path):
    """Publish to copies of the real files. The function returns their contents by name."""

    def copy(path):
        return Path(shutil.copy(path, tmp_path))

    monkeypatch.setattr(publish, "RESULTS", copy(publish.RESULTS))
    monkeypatch.setattr(publish, "CHART", copy(publish.CHART))
    monkeypatch.setattr(publish, "PAGES", tuple(map(copy, publish.PAGES)))
    return lambda: {path.name: path.read_text("utf-8") for path in tmp_path.iterdir()}


@pytest.fixture
def results(publish):
    return json.loads(publish.RESULTS.read_text())


@pytest.fixture
def command(publish):
    return pytest.importorskip("benches.__main__")


def test_results_can_be_saved_in_a_new_folder(publish, tmp_path):
    path = tmp_path / "build" / "results.json"
    publish.save(path, {"lock": {"rounds": 3}})
    assert json.loads(path.read_text()) == {"lock": {"rounds": 3}}


def test_a_section_from_another_machine_has_its_own_conditions(publish, copies, results):
    lock = results["lock"] | {"machine": "Abacus", "versions": ["fencepost 99", "Valkey 98"]}

    publish.update({"lock": lock})

    assert json.loads(copies()["results.json"]) == results | {"lock": lock}
    [line] = [line for line in copies()["benchmarks.md"].splitlines() if "Valkey 98" in line]
    assert line.startswith("- **`lock`:** fencepost 99 on Abacus;")
    assert line.endswith("With Valkey 98.")


def test_every_section_has_its_marker_on_exactly_one_page(publish, command):
    found = Counter(name for page in publish.PAGES for name in publish.markers(page))
    assert found == Counter([*command.SECTIONS, "summary", "conditions", "sizing"])


def test_the_pages_and_the_chart_show_the_stored_results(publish, copies):
    before = copies()
    publish.update({})
    assert copies() == before


@pytest.mark.parametrize(
    ("section", "changed"),
    [
        ("idle", {"benchmarks.md"}),
        ("own_queries", {"benchmarks.md"}),
        ("growth", {"benchmark-details.md"}),
        ("lock", {"benchmark-details.md", "benchmarks.svg"}),
    ],
)
def test_a_section_goes_to_the_page_with_its_marker(publish, copies, results, section, changed):
    results[section]["rows"][0]["work"] = "Counting beads"

    publish.update({section: results[section]})

    found = {name for name, text in copies().items() if "Counting beads" in text}
    assert found == {"results.json", *changed}


def test_a_section_without_a_marker_is_an_error_and_writes_nothing(publish, copies, results):
    before = copies()
    results["idle"]["rows"][0]["work"] = "Counting beads"
    message = r"no marker for abacus in benchmarks\.md or benchmark-details\.md"
    with pytest.raises(publish.MissingMarker, match=message):
        publish.update({"idle": results["idle"], "abacus": results["lock"]})
    assert copies() == before


def test_an_error_on_the_second_page_writes_nothing(publish, copies, results):
    before = copies()
    results["idle"]["rows"][0]["work"] = "Counting beads"
    del results["growth"]["rows"][0]["runs"]
    with pytest.raises(KeyError, match="runs"):
        publish.update(results)
    assert copies() == before


def test_a_missing_marker_is_reported_before_any_benchmark_runs(command, monkeypatch, capsys):
    monkeypatch.setattr(command, "SECTIONS", {"abacus": (pytest.fail, [])})
    monkeypatch.setattr("sys.argv", ["benches", "--publish"])
    with pytest.raises(SystemExit):
        command.main()
    assert "no marker for abacus" in capsys.readouterr().err
