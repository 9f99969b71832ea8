"""Decides which observations differ, and prints the table.

A case is named ``"scenario site"``. It has a list of runs, and each run is a pair of
observations: those of the older release, and those of the newer one.
"""

import json
from collections import defaultdict
from dataclasses import dataclass
from fnmatch import fnmatchcase

NOT_RUN = "did not run"
#: A measurement is worse if it exceeds the older release's value times a factor, plus a margin.
TOLERANCES = {
    "cpu": (1.1, 0),
    "seconds": (1.5, 4),
    "traffic": (1.4, 60),
    "idle": (1.25, 8),
    "open": (1.25, 3),
    "messages": (2, 10),
    "errors": (2, 8),
    "stored": (1.25, 20),
    "round trips": (1, 0),
}
#: These kinds depend on timing, so they count only if they differ in every run.
NOISY = {"log", *TOLERANCES}
ANY = object()


@dataclass(frozen=True)
class Intended:
    """A listed difference. ``case`` and ``observation`` are shell patterns.

    ``new`` is the value that the newer release must show, or the maximum of a measurement.
    """

    case: str
    observation: str
    reason: str
    new: object = ANY

    def covers(self, case, observation, value):
        if not (fnmatchcase(case, self.case) and fnmatchcase(observation, self.observation)):
            return False
        if self.new is ANY:
            return True
        return value <= self.new if kind(observation) in TOLERANCES else value == self.new


@dataclass(frozen=True)
class Difference:
    """An observation that differed in ``seen`` of ``runs`` runs."""

    case: str
    observation: str
    old: object
    new: object
    seen: int
    runs: int
    intended: Intended | None = None

    @property
    def fails(self):
        needed = self.runs if kind(self.observation) in NOISY else min(2, self.runs)
        return not self.intended and self.seen >= needed

    @property
    def undecided(self):
        """Whether another run could change ``fails``."""
        if kind(self.observation) in NOISY:
            return self.fails
        return not self.intended and self.seen < 2


def kind(observation):
    return observation.partition(":")[0]


def is_failure(observation, value):
    return kind(observation) == "failure" and bool(value)


def has_failed(observations):
    return any(is_failure(*item) for item in observations.items())


def both_failed(run):
    old, new = run
    return has_failed({name: new.get(name) for name in old if old[name]})


def usable_runs(runs):
    """Leave out runs in which both sides had the same failure, as in an overload, if others exist."""
    return [run for run in runs if not both_failed(run)] or runs


def differs(observation, olds, new):
    """Return whether a value is unlike all of the older release's values."""
    if kind(observation) in TOLERANCES:
        factor, margin = TOLERANCES[kind(observation)]
        return (new or 0) > max(old or 0 for old in olds) * factor + margin
    # A failure on both sides is no agreement, because the scenario has then shown nothing.
    return new not in olds or is_failure(observation, new)


def compare(case, runs, intended=()):
    """Return the differences of one case."""
    if not runs:
        return [Difference(case, NOT_RUN, None, None, 0, 0)]
    runs = usable_runs(runs)
    differences = []
    complete = [run for run in runs if all(side and NOT_RUN not in side for side in run)]
    if broken := [run for run in runs if run not in complete]:
        old, new = (side.get(NOT_RUN) for side in broken[0])
        differences.append(Difference(case, NOT_RUN, old, new, len(broken), len(runs)))
    names = {name for run in complete for side in run for name in side}
    if all(has_failed(old) for old, _ in complete):
        # The older release has done only part of the work, so its costs are no baseline.
        names = {name for name in names if kind(name) not in NOISY}
    for name in sorted(names):
        olds = [old.get(name) for old, _ in complete]
        by_entry = defaultdict(list)
        for old, new in complete:
            value = new.get(name)
            if differs(name, olds, value):
                entries = () if is_failure(name, value) else intended
                entry = next(
                    (i for i, item in enumerate(entries) if item.covers(case, name, value)), None
                )
                by_entry[entry].append((old.get(name), value))
        for index, pairs in by_entry.items():
            entry = None if index is None else intended[index]
            differences.append(Difference(case, name, *pairs[0], len(pairs), len(complete), entry))
    failed = [has_failed(new) for _, new in complete]
    if sum(failed) > 1 and not any(difference.fails for difference in differences):
        name = "failure: a different one in each run"
        differences.append(Difference(case, name, None, True, sum(failed), len(complete)))
    return differences


def needs_another_run(case, runs, intended, max_runs=3):
    if len(usable_runs(runs)) >= max_runs or len(runs) >= 2 * max_runs:
        return False
    if all(map(both_failed, runs)):
        return True
    differences = compare(case, runs, intended)
    is_confirmed = any(item.fails and not item.undecided for item in differences)
    return not is_confirmed and any(item.undecided for item in differences)


def cell(value, other):
    """Return a short form of a value. A long list shows what the other side lacks."""
    if value is None:
        return "-"
    text = "yes" if value is True else json.dumps(value)
    if len(text) > 30 and isinstance(value, list):
        own = [item for item in value if item not in (other or [])]
        text = f"{len(value)} items" + (f", with {json.dumps(own[0])}" if own else "")
    return text if len(text) <= 40 else text[:39] + "…"


def table(differences, names):
    """Return lines with one row per scenario and observation, and the values of its first site."""
    groups = defaultdict(list)
    for item in differences:
        groups[item.case.split()[0], item.observation].append(item)
    rows = [("scenario", "observation", *names, "runs", "sites")]
    for key, items in groups.items():
        first = items[0]
        values = (cell(first.old, first.new), cell(first.new, first.old))
        sites = " ".join(item.case.split()[1] for item in items)
        rows.append((*key, *values, f"{first.seen}/{first.runs}", sites))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  " + "  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def report(cases, intended, names):
    """Return the text of a comparison, and whether it passes. ``names`` names the releases."""
    sections = defaultdict(list)
    unconfirmed = []
    failing = []
    for case, runs in cases.items():
        for item in compare(case, runs, intended):
            if item.intended:
                sections[f"Intended: {item.intended.reason}"].append(item)
            elif item.fails:
                failing.append(item)
            else:
                unconfirmed.append(item)
    sections["Not confirmed by further runs"] = unconfirmed
    sections["NOT INTENDED"] = failing
    lines = []
    for heading, differences in sections.items():
        if differences:
            lines += [heading, *table(differences, names), ""]
    passes = bool(cases) and not failing
    verdict = "PASS" if passes else "FAIL"
    lines.append(f"{verdict}: {len(failing)} unintended differences in {len(cases)} cases")
    return "\n".join(lines), passes
