"""Compare a JUnit report with the list of expected failures."""

import re
from dataclasses import dataclass, field
from xml.etree import ElementTree


@dataclass
class Results:
    passed: int = 0
    skipped: int = 0
    expected: list[str] = field(default_factory=list)
    broken: list[str] = field(default_factory=list)

    @property
    def is_compatible(self):
        return self.passed > 0 and not self.broken

    def describe(self, version):
        lines = [f"expected: {line}" for line in self.expected]
        lines += [f"BROKEN: {line}" for line in self.broken]
        lines.append(
            f"{'YES' if self.is_compatible else 'NO'}: {self.passed} tests of {version} pass, "
            f"{self.skipped} are skipped, {len(self.expected)} fail as expected, "
            f"and {len(self.broken)} broke."
        )
        return "\n".join(lines)


def read_results(report, expected):
    """Classify each test. A listed test that fails with another error counts as broken."""
    results = Results()
    for case in ElementTree.parse(report).iter("testcase"):
        name = f"{case.get('classname')}.{case.get('name')}".lstrip(".")
        errors = [part.get("message", "") for part in case if part.tag in ("failure", "error")]
        entry = expected.get(name) or expected.get(name.partition("[")[0])
        if not errors and case.find("skipped") is not None:
            results.skipped += 1
        elif not errors:
            results.passed += 1
        elif entry and all(re.search(entry["error"], error) for error in errors):
            results.expected.append(f"{name}: {entry['reason']}")
        else:
            first_line = errors[-1].partition("\n")[0]
            results.broken.append(f"{name}: {first_line}")
    return results
