"""Decide from the text of a SQL statement whether it writes."""

from __future__ import annotations

import re
from typing import Final

_FLAGS: Final = re.ASCII | re.DOTALL | re.IGNORECASE | re.VERBOSE
_QUOTED: Final = re.compile(r"""'[^']*' | "[^"]*" | `[^`]*` | --[^\n]* | /\*.*?\*/""", _FLAGS)
# Databases disagree on where strings and comments end in a text that contains one of these.
_AMBIGUOUS: Final = re.compile(
    r"""\\                            # An escape in MySQL.
    | \$[^\s$,()]*\$                  # A quote in PostgreSQL.
    | \#                              # A comment in MySQL.
    | /\*M?! | --\S                   # Not comments in MySQL.
    | \r(?!\n)                        # The end of a line in PostgreSQL.
    | /\*(?:(?!\*/).)*?/\*            # Comments nest in PostgreSQL.
    | (?<!ARRAY)\[[^][]*['"`;/-]      # A quoted name in SQLite.
    """,
    _FLAGS,
)
_READ: Final = re.compile(
    r"""# Skip only the comments that end at the same place in every database.
    (?: [\s(] | --[^\r\n]*+(?:\r?\n|\Z) | /\*(?!M?!)(?:(?!/\*).)*?\*/ )*+
    (?: \Z | ;
      | (?:SHOW|DESCRIBE|PRAGMA|RESET|USE|START|SAVEPOINT|RELEASE|ROLLBACK)\b
      | (?:SELECT|VALUES|TABLE)\b (?!.*[^A-Z_]INTO\b)
      | (?:WITH|EXPLAIN|SET|BEGIN)\b
        (?!.*[^A-Z_](?:INTO|INSERT|UPDATE|DELETE|MERGE|CREATE|CALL|EXECUTE|ATOMIC)\b) )""",
    _FLAGS,
)
_PLAIN_WRITE: Final = re.compile(r"(?:WITH \w+ AS\s+\()?(?:INSERT|UPDATE|DELETE) ")
_TARGET: Final = re.compile(
    r"""\s* (?:INSERT\s+INTO|UPDATE) \s+
    (?:["`]?\w+["`]?\.)? ["`]?(\w+)["`]? \s* (?: \( | (?<!\w)(?:SET|VALUES|AS)\b )""",
    _FLAGS,
)
_ROW_LOCK: Final = re.compile(r"\bFOR \s+ (?:NO\s+KEY\s+)? UPDATE\b", _FLAGS)
_CHANGE: Final = re.compile(r"\b(?:INSERT|UPDATE|DELETE|MERGE|TRUNCATE|REPLACE(?!\s*\())\b", _FLAGS)
_LOCKS: Final = ("for update", "key update", "for share", "key share", "share mode", "_xact_lock")


def may_lock(sql: str) -> bool:
    """Return whether a query seems to take a lock that lasts until its transaction ends."""
    lowered = sql.lower()
    return any(map(lowered.__contains__, _LOCKS))


def session_locks_taken(sql: str) -> int:
    """Return how many advisory locks a query seems to take for its session, minus those it releases."""
    lowered = sql.lower()
    if "lock" not in lowered:
        return 0
    taken = lowered.count("advisory_lock") + lowered.count("get_lock(")
    return taken - lowered.count("advisory_unlock") - lowered.count("release_lock(")


def changes_rows(sql: str) -> bool:
    """Return whether ``sql`` visibly changes rows, unlike a lock, a cursor or a procedure call."""
    if _PLAIN_WRITE.match(sql):
        return True
    return may_write(sql) and _CHANGE.search(_ROW_LOCK.sub(" ", sql)) is not None


def changed_table(sql: str) -> str | None:
    """Return the table of a plain insert or update, in lower case. A delete can cascade to any."""
    target = None if ";" in sql.rstrip("; \n") else _TARGET.match(sql)
    return target[1].lower() if target else None


def may_write(sql: str) -> bool:
    """Return false only if every statement in ``sql`` is of a kind that changes no rows."""
    if sql.startswith("SELECT ") and ";" not in sql and "into" not in sql.lower():
        return False
    if _PLAIN_WRITE.match(sql):
        return True
    if _AMBIGUOUS.search(sql):
        # Any semicolon may begin a statement, and that statement may extend to the end.
        starts = [0, *(semicolon.end() for semicolon in re.finditer(";", sql))]
        return not all(_READ.match(sql, start) for start in starts)
    return not all(map(_READ.match, _QUOTED.sub(" ", sql).split(";")))
