"""Publishing one section keeps the figures, hardware and versions of the others."""

import json
import shutil
from pathlib import Path

import pytest


@pytest.fixture
def publish(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    return pytest.importorskip("benches.publish")


def test_results_can_be_saved_in_a_new_folder(publish, tmp_path):
    path = tmp_path / "build" / "results.json"
    publish.save(path, {"lock": {"rounds": 3}})
    assert json.loads(path.read_text()) == {"lock": {"rounds": 3}}


def test_a_section_from_another_machine_has_its_own_conditions(publish, monkeypatch, tmp_path):
    for name in ("RESULTS", "PAGE"):
        monkeypatch.setattr(publish, name, Path(shutil.copy(getattr(publish, name), tmp_path)))
    before = json.loads(publish.RESULTS.read_text())
    lock = before["lock"] | {"machine": "Abacus", "versions": ["fencepost 99", "Valkey 98"]}

    publish.update({"lock": lock})

    assert json.loads(publish.RESULTS.read_text()) == before | {"lock": lock}
    [line] = [line for line in publish.PAGE.read_text("utf-8").splitlines() if "Valkey 98" in line]
    assert line.startswith("- **`lock`:** fencepost 99 on Abacus;")
    assert line.endswith("With Valkey 98.")
