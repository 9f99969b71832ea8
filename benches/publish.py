"""Write the tables and the chart of docs/benchmarks.md.

``results.json`` keeps the last published run of each section, so that one section can be replaced.
``python -m benches.publish [FILE]`` publishes the output of an earlier run with ``--json FILE``.
"""

from __future__ import annotations

import argparse
import json
import re
from collections.abc import Mapping
from pathlib import Path

from benches import ROOT, chart, tables
from benches.rounds import Row

RESULTS = ROOT / "benches" / "results.json"
PAGE = ROOT / "docs" / "benchmarks.md"
_BLOCK = re.compile(r"<!-- results: ([\w ]+) -->.*?<!-- end -->", re.DOTALL)


def save(path: Path, results: Mapping[str, Row]) -> None:
    """Write results as JSON, with four significant digits and one line per section."""
    rounded = json.loads(json.dumps(results), parse_float=lambda text: float(f"{float(text):.4g}"))
    lines = [f'"{name}": {json.dumps(result)}' for name, result in rounded.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def update(sections: Mapping[str, Row]) -> None:
    """Replace the results of some sections, and regenerate the marked blocks of the page."""
    save(RESULTS, json.loads(RESULTS.read_text()) | sections)
    results, comparisons = json.loads(RESULTS.read_text()), []

    def block(match: re.Match[str]) -> str:
        names = match[1].split()
        rows = [row for name in names if name in results for row in results[name]["rows"]]
        comparisons.extend(row for row in rows if "ratios" in row)
        if names == ["conditions"]:
            text = tables.conditions(results)
        else:
            text = tables.render(names[0], rows) if rows else "Not measured."
        return f"<!-- results: {match[1]} -->\n\n{text}\n\n<!-- end -->"

    PAGE.write_text(_BLOCK.sub(block, PAGE.read_text("utf-8")), "utf-8")
    PAGE.with_suffix(".svg").write_text(chart.render(comparisons), "utf-8")


if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m benches.publish", description=__doc__)
    parser.add_argument("file", type=Path, nargs="?", default=RESULTS)
    update(json.loads(parser.parse_args().file.read_text()))
