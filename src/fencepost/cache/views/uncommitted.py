"""Explains why a transaction's loads are not cached. It names tables and attributes, but no values."""

import re
from collections.abc import Iterable
from typing import Final

READ_FIRST: Final = "if the reads do not depend on the change, make the change after them"
_MAX_NAMED: Final = 3
_WRITE: Final = re.compile(
    r"""(?: \s | --[^\n]*\n | /\*.*?\*/ )*+
    (?: (?: (?:INSERT|REPLACE|MERGE) (?:\s+\w+){0,2}? \s+INTO | UPDATE | DELETE\s+FROM ) \s+
        (?: (?:IGNORE|ONLY|OR\s+\w+) \s+ )? (?:["`]?\w+["`]?\.)? ["`]? (?P<table>\w+)
      | (?P<command>[A-Z]+) )""",
    re.DOTALL | re.IGNORECASE | re.VERBOSE,
)


def name_write(sql: str) -> str:
    """Name the table that a statement writes, or else its command."""
    if (match := _WRITE.match(sql)) is None:
        return ""
    if match["table"]:
        return f"the table {match['table']}"
    return f"a statement that starts with {match['command'].upper()}"


def explanation(changes: Iterable[str] = (), advice: str = READ_FIRST) -> str:
    """Return the cause and the remedy for a warning, with the first few of ``changes``."""
    names = [*dict.fromkeys(filter(None, changes))][:_MAX_NAMED]
    named = f" ({', '.join(names)})" if names else ""
    return (
        f"its loader's transaction had written or had changes to write{named}. "
        f"Nothing that it loads is cached until it ends; {advice}"
    )
