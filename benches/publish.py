"""Write the tables and the chart of docs/benchmarks.md and docs/benchmark-details.md.

A section goes to the page that names it in a marker, such as ``<!-- results: lock jobs -->``.
``results.json`` keeps the published results of each section, so that one section can be replaced.
``python -m benches.publish FILE...`` publishes the median of earlier runs with ``--json FILE``.
"""

import argparse
import json
import re
import statistics
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benches import ROOT, chart, tables
from benches.rounds import Row

RESULTS = ROOT / "benches" / "results.json"
PAGES = (ROOT / "docs" / "benchmarks.md", ROOT / "docs" / "benchmark-details.md")
CHART = ROOT / "docs" / "benchmarks.svg"
_BLOCK = re.compile(r"<!-- results: ([\w ]+) -->.*?<!-- end -->", re.DOTALL)


class MissingMarker(Exception):
    """No page has a marked block for a section."""


def save(path: Path, results: Mapping[str, Row]) -> None:
    """Write results as JSON, with four significant digits and one line per section."""
    lines = [f'"{name}": {json.dumps(result)}' for name, result in _rounded(results).items()]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def _rounded(results: Mapping[str, Row]) -> dict[str, Row]:
    return json.loads(json.dumps(results), parse_float=lambda text: float(f"{float(text):.4g}"))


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


def markers(page: Path) -> set[str]:
    """Return the names in the markers of a page."""
    return {name for names in _BLOCK.findall(page.read_text("utf-8")) for name in names.split()}


def require_markers(sections: Iterable[str]) -> None:
    """Raise ``MissingMarker`` unless each section has a marked block on one of the pages."""
    marked = {name for page in PAGES for name in markers(page)}
    missing = [name for name in sections if name not in marked]
    if missing:
        pages = " or ".join(page.name for page in PAGES)
        raise MissingMarker(
            f"no marker for {', '.join(missing)} in {pages}; "
            f"add <!-- results: {missing[0]} --> and <!-- end --> where the table belongs"
        )


def update(sections: Mapping[str, Row]) -> None:
    """Replace the results of some sections, and regenerate the chart and the marked blocks.

    No file is written until all of them have been rendered.

    Raises:
        MissingMarker: A new or an already published section has a marker on neither page.
    """
    results = _rounded(json.loads(RESULTS.read_text()) | dict(sections))
    require_markers(["summary", "conditions", *results])
    comparisons: list[Row] = []

    def block(match: re.Match[str]) -> str:
        names = match[1].split()
        rows = [row for name in names if name in results for row in results[name]["rows"]]
        if names != ["own_queries"]:  # That cost has one form, the percentage in its table.
            comparisons.extend(row for row in rows if "ratios" in row and row not in comparisons)
        if names == ["conditions"]:
            text = tables.conditions(results)
        elif names == ["summary"]:
            text = tables.summary(results)
        else:
            text = tables.render(names[0], rows) if rows else "Not measured."
        return f"<!-- results: {match[1]} -->\n\n{text}\n\n<!-- end -->"

    texts = {page: _BLOCK.sub(block, page.read_text("utf-8")) for page in PAGES}
    texts[CHART] = chart.render(comparisons)
    save(RESULTS, results)
    for path, text in texts.items():
        path.write_text(text, "utf-8")


if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m benches.publish", description=__doc__)
    parser.add_argument("files", type=Path, nargs="*", default=[RESULTS])
    try:
        update(median_of([json.loads(file.read_text()) for file in parser.parse_args().files]))
    except MissingMarker as error:
        parser.error(str(error))
