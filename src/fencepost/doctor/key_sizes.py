"""Estimate the memory that each kind of key takes on one server. Sizes are only ever notes."""

from __future__ import annotations

import re
from collections import defaultdict
from typing import Final, NamedTuple
from urllib.parse import quote

from fencepost._core import commands
from fencepost._core.keys import escape
from fencepost._core.script import Call
from fencepost.doctor.findings import FEATURES, Finding, size_note
from fencepost.doctor.node import Node, decode

_MAX_SCANS: Final = 50
_KEYS_PER_SCAN: Final = 1000
_MAX_MEASURED: Final = 100  # For each kind, because a hosted server may bill every command.


class _Kind(NamedTuple):
    name: str
    pattern: str  # What follows the namespace.
    features: tuple[str, ...]


_KINDS: Final = (  # The first match counts.
    _Kind("Cache tags", r":cache:[^:]+:tags?:", ("cache",)),
    _Kind("Cache entries", r":cache:", ("cache", "write-behind")),
    _Kind("Likes", r":likes:", ("likes",)),
    _Kind("Job results", r":jobs:[^}]+}:R:", ("jobs",)),
    _Kind("Job queues and dead jobs", r":jobs:", ("jobs",)),
    _Kind("Locks and elections", r":(lock|semaphore|rwlock):", ("locks", "elections")),
    _Kind("Django task results", r":django-task:", ("jobs",)),
    _Kind("Django cache entries", r":django[:-]", ("cache",)),
    _Kind("Other keys of the namespace", r"[:}]", FEATURES),
)


async def estimate_keys(node: Node, namespace: str) -> list[Finding]:
    """Return a note for each kind of key that exists. A server that forbids SCAN gives none."""
    keys, scale = await _scan(node)
    prefix = f"(?:{re.escape('{' + escape(namespace))}|{re.escape(quote(namespace))})"
    patterns = {kind: re.compile(prefix + kind.pattern) for kind in _KINDS}
    by_kind = defaultdict(list)
    for key in keys:
        name = decode(key)
        if kind := next((kind for kind in _KINDS if patterns[kind].match(name)), None):
            by_kind[kind].append(key)
    notes = []
    for kind, found in sorted(by_kind.items()):
        count = round(len(found) * scale)
        sizes = await _measure(node, found[:_MAX_MEASURED])
        size = count * sum(sizes) // len(sizes) if sizes else None
        notes.append(size_note(kind.name, count, "key", size, kind.features))
    return notes


async def _scan(node: Node) -> tuple[set[bytes], float]:
    """Return some keys, and how many each stands for. SCAN's hash order makes them a fair sample."""
    keys: set[bytes] = set()
    cursor = "0"
    for _ in range(_MAX_SCANS):
        reply = await node.query("SCAN", cursor, "COUNT", str(_KEYS_PER_SCAN))
        if reply is None:
            break
        cursor = decode(reply[0])
        keys.update(reply[1])
        if cursor == "0":
            return keys, 1
    total = await node.query("DBSIZE")
    return (keys, total / len(keys)) if keys and total else (set(), 1)


async def _measure(node: Node, keys: list[bytes]) -> list[int]:
    """Return the bytes of the keys that still exist, or nothing if the server forbids MEMORY."""
    calls = [
        Call("memory", ("MEMORY", "USAGE", key), commands.unchanged, (decode(key),), resend=True)
        for key in keys
    ]
    replies = await node.io.all(calls, return_exceptions=True)
    return [reply for reply in replies if isinstance(reply, int)]
