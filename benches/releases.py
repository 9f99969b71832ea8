"""Run the headline benchmarks on the last release and on the checkout, in alternating turns.

The headlines are the rows that open docs/benchmarks.md. Both releases run the checkout's benchmarks.
The exit status is 1 if a headline's ratios fall by more than 10%. Other options, such as --rounds,
are passed to "python -m benches".
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from benches import ROOT
from benches.rounds import Row
from benches.tables import HEADLINES
from support.releases import PREVIOUS_RELEASE, PREVIOUS_VERSION, release_tree

MAX_FALL = 0.1
SECTIONS = (
    "likes_clicks",
    "sync_functions",
    "in_process",
    "write_strategies",
    "lock",
    "sync_jobs",
    "sync_jobs_sql",
)
"""The sections that measure a headline."""

type Ratios = Mapping[str, float]
"""The throughput ratio of each headline of a section, in one run."""


def headline_ratios(rows: Sequence[Row]) -> Ratios:
    """Average each headline over its alternatives. A slower fencepost lowers all of those ratios alike."""
    return {
        row["work"]: statistics.geometric_mean(peer["rate"][1] for peer in row["ratios"].values())
        for row in rows
        if row.get("work") in HEADLINES
    }


def published_headlines(section: str) -> set[str]:
    """Return the headlines that a section has in docs/benchmarks.md."""
    published = json.loads((ROOT / "benches" / "results.json").read_text())
    return {*headline_ratios(published[section]["rows"])}


def measure(section: str, tree: Path, options: Sequence[str]) -> Ratios:
    """Measure a section's headlines on the source in ``tree``. Exit if any of them is missing."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "results.json")
        selection = ["--headlines", f"--only=^{section}$"]
        command = [sys.executable, "-m", "benches", *options, *selection, "--json", file]
        env = os.environ | {"PYTHONPATH": str(tree / "src")}
        if subprocess.call(command, cwd=ROOT, env=env, stdout=sys.stderr):
            sys.exit(f"{section} did not run on {tree}; see its output above")
        ratios = headline_ratios(json.loads(file.read_text())[section]["rows"])
    if missing := published_headlines(section) - ratios.keys():
        sys.exit(f"{section} has not measured {', '.join(sorted(missing))}")
    return ratios


def paired_turns(section: str, turns: int, options: Sequence[str]) -> Iterator[list[Ratios]]:
    """Yield the last release's ratios and the checkout's. The releases take turns at going first."""
    trees = [release_tree(PREVIOUS_RELEASE), ROOT]
    for turn in range(turns):
        order = reversed(trees) if turn % 2 else trees
        ratios = {tree: measure(section, tree, options) for tree in order}
        yield [ratios[tree] for tree in trees]


def compare(pairs: Sequence[Sequence[Ratios]]) -> bool:
    """Print each headline's median change over the turns, and return whether all of them pass."""
    verdicts = []
    for work in pairs[0][0]:
        factors = [new[work] / old[work] for old, new in pairs]
        factor = statistics.median(factors)
        verdicts.append(factor >= 1 - MAX_FALL)
        turns = ", ".join(f"{each - 1:+.1%}" for each in factors)
        verdict = "passed" if verdicts[-1] else "FAILED"
        print(f"{verdict} {factor - 1:+7.1%}  {work} (turns: {turns})", flush=True)
    return all(verdicts)


def main() -> int:
    parser = argparse.ArgumentParser("python -m benches.releases", description=__doc__)
    add = parser.add_argument
    add("--section", action="append", choices=SECTIONS, help="run this section (default: all)")
    add("--turns", type=int, default=3, help="runs of each section per release (default: 3)")
    options, others = parser.parse_known_args()
    selected = options.section or SECTIONS
    if options.turns < 1:
        parser.error("--turns must be at least 1")
    results = {name: list(paired_turns(name, options.turns, others)) for name in selected}
    print(f"Change of the throughput ratios since {PREVIOUS_VERSION}:")
    verdicts = [compare(pairs) for pairs in results.values()]
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())
