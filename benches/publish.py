"""Write the tables and the chart of docs/benchmarks.md.

``results.json`` keeps the published results of each section, so that one section can be replaced.
``python -m benches.publish FILE...`` publishes the median of earlier runs with ``--json FILE``.
"""

from __future__ import annotations

import argparse
import json
import re
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from benches import ROOT, chart, tables
from benches.rounds import Row

RESULTS = ROOT / "benches" / "results.json"
PAGE = ROOT / "docs" / "benchmarks.md"
_BLOCK = re.compile(r"<!-- results: ([\w ]+) -->.*?<!-- end -->", re.DOTALL)


def save(path: Path, results: Mapping[str, Row]) -> None:
    """Write results as JSON, with four significant digits and one line per section."""
    rounded = json.loads(json.dumps(results), parse_float=lambda text: float(f"{float(text):.4g}"))
    lines = [f'"{name}": {json.dumps(result)}' for name, result in rounded.items()]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def median_of(runs: Sequence[Mapping[str, Row]]) -> dict[str, Row]:
    """Combine runs. Each figure is the median over the runs that include its section."""
    combined = {}
    for name in dict.fromkeys(name for run in runs for name in run):
        results = [{"runs": 1, **run[name]} for run in runs if name in run]
        combined[name] = _median(results) | {"runs": sum(result["runs"] for result in results)}
    return combined


def _median(values: Sequence[Any]) -> Any:
    first = values[0]
    if isinstance(first, dict):
        return {key: _median([value[key] for value in values]) for key in first}
    if isinstance(first, list):
        return [_median(column) for column in zip(*values, strict=True)]
    if isinstance(first, str):
        return max(values, key=len)  # This keeps the remark that a machine was busy.
    return first if len(set(values)) == 1 else statistics.median(values)


def update(sections: Mapping[str, Row]) -> None:
    """Replace the results of some sections, and regenerate the marked blocks of the page."""
    save(RESULTS, json.loads(RESULTS.read_text()) | sections)
    results, comparisons = json.loads(RESULTS.read_text()), []

    def block(match: re.Match[str]) -> str:
        names = match[1].split()
        rows = [row for name in names if name in results for row in results[name]["rows"]]
        comparisons.extend(row for row in rows if "ratios" in row and row not in comparisons)
        if names == ["conditions"]:
            text = tables.conditions(results)
        elif names == ["summary"]:
            text = tables.summary(results)
        else:
            text = tables.render(names[0], rows) if rows else "Not measured."
        return f"<!-- results: {match[1]} -->\n\n{text}\n\n<!-- end -->"

    PAGE.write_text(_BLOCK.sub(block, PAGE.read_text("utf-8")), "utf-8")
    PAGE.with_suffix(".svg").write_text(chart.render(comparisons), "utf-8")


if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m benches.publish", description=__doc__)
    parser.add_argument("files", type=Path, nargs="*", default=[RESULTS])
    update(median_of([json.loads(file.read_text()) for file in parser.parse_args().files]))
