"""Turn findings into the report that ``fencepost doctor`` and Django's command print."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from fencepost._core.iterables import grouped
from fencepost._core.text import printable
from fencepost.doctor.findings import FEATURES, MIN_AGE, Finding, Level, Symptom, worst_first

_MAX_SHOWN: Final = 3  # Symptoms of each kind.
_WORK: Final = ("stuck", "late", "locked")
#: Dangers that stop a site now, unlike a risky setting. Each can cause those before it.
_OUTAGES: Final = ("database", "permissions", "replication", "memory", "persistence", "connection")
_INDENT: Final = " " * 21
Style = Callable[[Level, str], str]
"""A function that colours the label of a level."""


@dataclass(frozen=True, slots=True)
class Report:
    """The result of all checks. The fields are the JSON output."""

    ok: bool
    namespace: str
    findings: list[Finding]

    def lines(self, style: Style) -> Iterator[str]:
        """Yield the text output. The likeliest cause comes last, where the operator looks first."""
        dangers = [each for each in self.findings if each.level == "danger"]
        stuck = [each for each in self.findings if _is_stuck_work(each)]
        others = [each for each in self.findings if each not in dangers and each not in stuck]
        others.sort(key=lambda each: each.level == "warning")
        stuck.sort(key=lambda each: (each.check == "locked", each.level == "warning"))
        dangers.sort(key=lambda each: _OUTAGES.index(each.check) if each.check in _OUTAGES else -1)
        yield from format_findings(others, style)
        if stuck:
            yield from ("", "Stuck work:", *format_findings(stuck, style))
        if dangers:
            yield from ("", *format_findings(dangers, style))
        levels = [finding.level for finding in self.findings]
        yield f"Dangers: {levels.count('danger')}. Warnings: {levels.count('warning')}."


def _is_stuck_work(finding: Finding) -> bool:
    return finding.check in _WORK or (finding.check, finding.level) == ("backlog", "warning")


def make_report(
    findings: Iterable[Finding],
    namespace: str,
    *,
    features: Collection[str] = (),
    strict: bool = False,
    max_late: float | None = None,
) -> Report:
    """Select the findings that affect ``features``, and decide whether the deployment passes."""
    selected = [each for each in findings if not features or set(features) & set(each.features)]
    symptoms = [each for each in selected if isinstance(each, Symptom)]
    others = [each for each in selected if not isinstance(each, Symptom)]
    shown = worst_first([*others, *_worst_symptoms(symptoms, max_late)])
    failing = ("danger", "warning") if strict else ("danger",)
    return Report(all(finding.level not in failing for finding in shown), namespace, shown)


def _worst_symptoms(symptoms: list[Symptom], max_late: float | None) -> Iterator[Finding]:
    def level(symptom: Symptom) -> Level:
        return "warning" if max_late is not None and (symptom.age or 0) > max_late else "note"

    reported = [s for s in symptoms if s.age is None or s.age > MIN_AGE or level(s) == "warning"]
    for kind, group in grouped((each.kind, each) for each in reported).items():
        group.sort(key=lambda each: (each.age, each.rank), reverse=True)
        for each in group[:_MAX_SHOWN]:
            yield Finding(level(each), each.check, each.text, each.fix, each.features, each.node)
        if rest := group[_MAX_SHOWN:]:
            text = f"More {kind}: {len(rest):,}."
            yield Finding(level(rest[0]), rest[0].check, text, features=rest[0].features)


def format_findings(findings: Iterable[Finding], style: Style) -> Iterator[str]:
    """Yield the lines of each finding, with control characters escaped."""
    for finding in findings:
        text = f"{finding.node}: {finding.text}" if finding.node else finding.text
        yield f"{style(finding.level, f'{finding.level:8}')} {finding.check:11} {printable(text)}"
        if finding.fix and finding.check not in _WORK:
            is_general = finding.features == FEATURES
            yield f"{_INDENT}Affects: {'all features' if is_general else ', '.join(finding.features)}"
        if finding.fix:
            yield f"{_INDENT}Fix: {printable(finding.fix)}"
