"""The keys that remember for a while when an entry last changed, and the entries that they cover."""

import hashlib
import re
from typing import Final

from fencepost.wire.cluster.slots import slot_of, tag_of, tag_within

REMEMBER_MS: Final = 60_000
_GLOB_TOKEN: Final = re.compile(
    rb"""
    [*?] | \[ \^? (?: \\. | [^\]]-. | [^\]] )* \]?  # A wildcard, or a class as Redis delimits it
    | \\? (?P<literal> . [^*?\[\\]* )
    """,
    re.DOTALL | re.VERBOSE,
)


def of_entry(key: str) -> str:
    """Return the change record of one entry. It is in the entry's cluster slot."""
    if "}" not in key:
        return f"{of_namespace(key)}:{{{key}}}"
    tag = tag_of(key).decode()
    if "}" in tag:
        tag = tag_within(slot_of(key), slot_of(key))
    return f"{of_namespace(key)}:{{{tag}}}:{key}"


def of_waiters(key: str) -> str:
    """Return the prefix of the keys through which waiters share a load after a change."""
    digest = hashlib.blake2b(key.encode(), digest_size=16).hexdigest()
    return f"{key.partition(':')[0]}:django-waiters:{{{digest}}}"


def of_failures(key: str) -> str:
    """Return the counter of an entry's slow failed loads."""
    return f"{of_waiters(key)}:failed"


def of_namespace(key: str) -> str:
    """Return the record of the deletions by pattern. Its value is a ``clear_log``."""
    return f"{key.partition(':')[0]}:django-changed"


def may_match(pattern: str, key: str) -> bool:
    """Return whether a Redis glob pattern can match a key. ``?`` and ``[...]`` count as ``*``."""
    literals = [b""]
    for token in _GLOB_TOKEN.finditer(pattern.encode()):
        if token["literal"] is None:
            literals.append(b"")
        else:
            literals[-1] += token["literal"]
    rest = key.encode()
    if len(literals) == 1:
        return rest == literals[0]
    first, *middle, last = literals
    if not rest.startswith(first):
        return False
    rest = rest.removeprefix(first)
    for literal in filter(None, middle):
        _, found, rest = rest.partition(literal)
        if not found:
            return False
    return rest.endswith(last)
