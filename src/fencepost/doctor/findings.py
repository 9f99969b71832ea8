"""The result type of every check."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final, Literal, get_args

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
