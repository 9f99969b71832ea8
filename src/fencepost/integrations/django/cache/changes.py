"""Names of the keys that remember for a while when an entry last changed."""

from __future__ import annotations

import hashlib
from typing import Final

from fencepost.wire.cluster.slots import slot_of, tag_of, tag_within

REMEMBER_MS: Final = 60_000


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


def of_namespace(key: str) -> str:
    """Return the record of the last deletion by pattern, which may have meant any entry."""
    return f"{key.partition(':')[0]}:django-changed"
