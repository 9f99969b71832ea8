"""The result type of every check, and the report that lists the results."""

import re
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final, Literal, get_args

from fencepost._core.iterables import grouped
from fencepost._core.text import printable
from fencepost.operations.text import without_sql

Level = Literal["danger", "warning", "ok", "note"]

FEATURES: Final = ("cache", "write-behind", "likes", "locks", "elections", "jobs", "hotkeys")
#: The features that keep state on the server which cannot be loaded again from elsewhere.
STATEFUL: Final = ("write-behind", "likes", "locks", "elections", "jobs")
MIN_AGE: Final = 15.0
"""Seconds that work may wait without being reported. A frozen process has been replaced by then."""
# The commands that take a server's address. The others get it from the application.
_COMMAND: Final = re.compile(r"`(fencepost (?!jobs work)(?:cache|jobs|locks)\b[^`]*)`")


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check.

    Attributes:
        level: ``danger`` means that a feature fails or can lose data in normal operation.
        check: The name of the check, such as ``persistence``.
        text: The problem, and why it matters.
        fix: What to change. It is empty if nothing needs to change.
        features: The affected features.
        node: The cluster node that the finding is about, if any.
    """

    level: Level
    check: str
    text: str
    fix: str = ""
    features: tuple[str, ...] = FEATURES
    node: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Symptom(Finding):
    """Work that is not moving, which may be intended. The report decides on its level.

    Attributes:
        kind: What the report counts if there are many, such as ``paused queues``.
        age: Seconds for which the work has not moved. With None, the symptom is always a note.
        rank: Orders the symptoms of one kind and age. The greatest is the worst.
    """

    kind: str
    age: float | None = None
    rank: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Unchecked(Finding):
    """A check that could not run. It gives advice only if no other finding explains why."""


def symptom(kind: str, age: float, text: str, fix: str, feature: str = "jobs") -> Symptom:
    """Describe work that has not moved for ``age`` seconds."""
    return Symptom("note", "stuck", text, fix, (feature,), kind=kind, age=age)


def has_danger(findings: Iterable[Finding], *checks: str) -> bool:
    """Return whether one of the named checks has found a danger."""
    return any(found.level == "danger" and found.check in checks for found in findings)


def with_options(findings: Iterable[Finding], options: list[str]) -> list[Finding]:
    """Add options to the advised commands, so that they act on the server that was checked."""

    def complete(command: re.Match[str]) -> str:
        return f"`{' '.join([command[1], *map(shlex.quote, options)])}`"

    return [replace(finding, fix=_COMMAND.sub(complete, finding.fix)) for finding in findings]


def worst_first(findings: Iterable[Finding]) -> list[Finding]:
    """Sort findings by level, keeping their order within a level."""
    return sorted(findings, key=lambda finding: get_args(Level).index(finding.level))


def size_note(
    subject: str, count: int, noun: str, size: int | None, features: tuple[str, ...]
) -> Finding:
    """Describe a number of keys or rows, and their bytes if those are known."""
    text = f"{subject}: about {count:,} {noun}{'' if count == 1 else 's'}"
    if size is not None:
        text += f" in {size / 1e6:,.1f} MB" if size >= 1e6 else f" in {size / 1e3:.1f} kB"
    return Finding("note", "size", f"{text}.", features=features)


# -- Remove likely secrets from an application's error, because a deploy's log keeps the report.

_WORD: Final = re.compile(r"\S{4,}")  # "I/O" and "==" hold no secret.
_DATA_SIGN: Final = re.compile(r"[/?=@]")
_UP_TO_HOST: Final = re.compile(r"[^/?=]*(?:://|host=')[\w.-]+(?::\d+)?[/?']?")


def masked(error: str) -> str:
    """Return an error without its SQL, PostgreSQL's values and the words that may be secret."""
    error = without_sql(error).partition("\nDETAIL:")[0]
    return _WORD.sub(lambda word: _masked_word(word[0]), error)


def _masked_word(word: str) -> str:
    """Hide a URL, path, option or email address. A host stays, unless a password may precede it."""
    if not _DATA_SIGN.search(word):
        return word
    host = None if "@" in word else _UP_TO_HOST.match(word)
    shown = host[0] if host else ""
    return word if shown == word else f"{shown}***"


# -- Turn findings into the report that `fencepost doctor` and Django's command print.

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
