"""Each Lua script matches the contract in its header."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import fencepost
from fencepost._core.script import read_contract

if TYPE_CHECKING:
    pass

SOURCE = Path(fencepost.__file__).parent
# The explorer's scripts do not follow the contract format.
LUA = [path for path in sorted(SOURCE.rglob("*.lua")) if path.parents[1].name != "testing"]
assert LUA


def script_faults(text: str) -> list[str]:
    """List the differences between a script and its header."""
    try:
        contract = read_contract(text)
    except ValueError as error:
        return [str(error)]
    code = _code(text)
    length = _opening_length(code)
    preamble, below = code[:length], code[length:]
    faults = [] if contract.replies else ["its contract lists no reply"]
    for table, names in (("KEYS", contract.keys), ("ARGV", contract.argv)):
        faults += [
            f"bare {found} below the preamble: {line}"
            for line in below
            for found in _literal(table, line)
        ]
        repeats = bool(names) and names[-1].endswith("…")
        taken = {int(found[5:-1]) for line in preamble for found in _literal(table, line)}
        listed = set(range(1, len(names) - repeats + 1))
        if taken != listed:
            faults.append(f"takes {table} {sorted(taken)}, but its contract lists {names}")
        # The script may also pass the whole table on.
        goes_over = re.compile(rf"#{table}|{table}\[(?!\d+\])|, {table},|\({table}\)")
        if repeats != any(goes_over.search(line) for line in code):
            faults.append(f"a name ending in … and a loop over {table} belong together")
    return faults + number_faults(text)


def number_faults(text: str) -> list[str]:
    """List the lines that concatenate a number, which Lua rounds to 14 digits.

    ``string.format('%.0f', n)`` keeps every digit.
    """
    number = r"(?:\w+_[mu]s|[mu]s|at|seq|sequence|fence|now\(\))"
    joined = rf"\.\.\s*{number}\b|\b{number}\s*\.\."
    computed = r"tonumber\(|'TIME'|now\(\)|INCR|math\.|[\w\])] [-+*/] [\w(]"
    position = r"(?<=\w)\[[^\]]*\]|:sub\([^()]*\)"  # An index is not part of the result.
    return [
        f"a number is joined with '..': {line}"
        for line in _code(text)
        if re.search(r"(?<!\.)\.\.(?!\.)", line)
        and (re.search(joined, line) or re.search(computed, re.sub(position, "", line)))
    ]


def _code(text: str) -> list[str]:
    """Return the lines of code without comments."""
    lines = (re.sub(r"(^|\s)--.*", "", line).strip() for line in text.splitlines())
    return [line for line in lines if line]


def _opening_length(code: list[str]) -> int:
    """Return the number of leading lines that only name KEYS and ARGV."""
    value = r"(?:tonumber\()?(?:KEYS|ARGV)\[\d+\]\)?"
    naming = re.compile(rf"local \w+(?:, \w+)* = {value}(?:, {value})*$")
    return next((n for n, line in enumerate(code) if not naming.match(line)), len(code))


def _literal(table: str, line: str) -> list[str]:
    return re.findall(rf"{table}\[\d+\]", line)


GOOD_SCRIPT = """-- take: take it.
-- KEYS   lock {ns:lock:name}
-- ARGV   owner, ttl_ms
-- ->     1   taken
local lock = KEYS[1]
local owner, ttl_ms = ARGV[1], ARGV[2]

return redis.call('SET', lock, owner, 'PX', ttl_ms)
"""


def test_script_rule_accepts_a_good_script() -> None:
    assert script_faults(GOOD_SCRIPT) == []


@pytest.mark.parametrize(
    ("good", "bad", "fault"),
    [
        ("-- take: take it.\n", "", "must start with"),
        ("-- ->     1   taken\n", "", "no reply"),
        ("'SET', lock", "'SET', KEYS[1]", "bare KEYS[1]"),
        ("owner, 'PX'", "ARGV[1], 'PX'", "bare ARGV[1]"),
        ("owner, ttl_ms\n", "owner\n", "takes ARGV [1, 2]"),
        ("-- KEYS   lock {ns:lock:name}\n", "", "takes KEYS [1]"),
        ("owner, ttl_ms\n", "owner, ttl_ms, more…\n", "belong together"),
        ("lock, owner", "lock, owner .. ':' .. tonumber(ttl_ms)", "joined with '..'"),
        ("lock, owner", "lock, '1:' .. seq", "joined with '..'"),
        ("lock, owner", "lock, owner .. (a + 1)", "joined with '..'"),
    ],
)
def test_bad_script_is_detected(good: str, bad: str, fault: str) -> None:
    assert good in GOOD_SCRIPT
    assert any(fault in found for found in script_faults(GOOD_SCRIPT.replace(good, bad, 1)))


@pytest.mark.parametrize(
    "path",
    [path for path in LUA if not path.name.startswith("_")],
    ids=lambda path: str(path.relative_to(SOURCE)),
)
def test_script_keeps_its_contract(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    assert script_faults(text) == []
    contract = read_contract(text)
    assert contract.verb == path.stem
    for name in contract.needs:
        homes = (
            path.parents[1],
            path.parents[2],
            SOURCE / "cache",
            SOURCE / "journal",
            SOURCE / "_core",
        )
        assert any((home / "lua" / f"_{name}.lua").exists() for home in homes), f"needs {name}"


@pytest.mark.parametrize(
    "path",
    [path for path in LUA if path.name.startswith("_")],
    ids=lambda path: str(path.relative_to(SOURCE)),
)
def test_snippet_takes_what_it_needs_as_parameters(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    assert number_faults(text) == []
    assert not re.search(r"\b(KEYS|ARGV)\b", "\n".join(_code(text)))
