"""Estimate the memory that each kind of key takes on one server."""

import re
from collections import defaultdict
from typing import Final, NamedTuple
from urllib.parse import quote

from fencepost._core import commands
from fencepost._core.keys import escape
from fencepost._core.script import Call
from fencepost.doctor.findings import FEATURES, Finding, size_note
from fencepost.doctor.server import NEARLY_FULL, Node, decode
from fencepost.errors import FencepostError

_MAX_SCANS: Final = 50
_KEYS_PER_SCAN: Final = 1000
_MAX_MEASURED: Final = 100  # For each kind, because a hosted server may bill every command.
_CHECK_NAMESPACE: Final = "check --namespace, or in Django the namespace in OPTIONS."


class _Kind(NamedTuple):
    name: str
    pattern: str  # The key after the namespace.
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


class _Usage(NamedTuple):
    keys: int
    size: int | None  # In bytes, if the server allows MEMORY.


async def estimate_keys(node: Node, namespace: str) -> list[Finding]:
    """Return a note for each kind of key that exists. A server that forbids SCAN gives none."""
    keys, scale = await _scan(node)
    notes = []
    for kind, found in sorted(_by_kind(keys, namespace).items()):
        usage = await _estimate(node, found, scale)
        notes.append(size_note(kind.name, usage.keys, "key", usage.size, kind.features))
    if keys and not notes:
        text = f"The server has keys, but none were found in the namespace {namespace!r}."
        fix = f"If the application is already running, {_CHECK_NAMESPACE}"
        if scale > 1:
            text = (
                f"A sample of {len(keys):,} of the server's keys has none in the namespace "
                f"{namespace!r}. It can miss a namespace that has few keys."
            )
            fix = f"Only if the application should have many keys, {_CHECK_NAMESPACE}"
        notes.append(Finding("note", "namespace", text, fix))
    return notes


async def describe_other_keys(node: Node, namespace: str) -> str:
    """Return a sentence if keys outside the namespace may have filled the server."""
    info = await node.info()
    if not 0 < NEARLY_FULL * int(info.get("maxmemory", 0)) <= int(info.get("used_memory", 0)):
        return ""
    databases = {
        name: int(match[1])
        for name, value in info.items()
        if (match := re.match(r"keys=(\d+)", value))
    }
    total = _Usage(sum(databases.values()), int(info.get("used_memory_dataset", 0)))
    try:
        return await _describe_shares(node, namespace, total, ", ".join(databases))
    except FencepostError:  # An estimate must not fail the check.
        return ""


async def _describe_shares(node: Node, namespace: str, total: _Usage, databases: str) -> str:
    def blame(share: float, measure: str) -> str:
        text = (
            f"Keys of other programs or namespaces, outside {namespace!r}, make up about "
            f"{share:.0%} of the {measure} in {databases}."
        )
        return text if share > 0.5 else ""

    keys, scale = await _scan(node)
    if not keys and await node.query("DBSIZE") != 0:  # SCAN is forbidden.
        return ""
    groups = _by_kind(keys, namespace).values()
    own = [await _estimate(node, found, scale) for found in groups]
    other_count = total.keys - sum(usage.keys for usage in own)
    if other_count <= 0:
        return ""
    if not total.size or any(usage.size is None for usage in own):
        return blame(other_count / total.keys, "keys")
    own_share = sum(usage.size or 0 for usage in own) / total.size
    others = await _estimate(node, [*keys.difference(*groups)], scale)
    other_share = min((others.size or 0) / total.size, 1 - own_share)
    measured_all = others.size is not None and other_count <= others.keys <= _MAX_MEASURED
    if measured_all or max(own_share, other_share) > 0.5:
        return blame(other_share, "data")
    # A sample misses a few huge keys on either side, other databases, and what an ACL protects.
    return (
        f"A sample of the namespace {namespace!r} explains only {own_share:.0%} of the data in "
        f"{databases}. The rest belongs to other programs, or to a few large keys of the namespace."
    )


def _by_kind(keys: set[bytes], namespace: str) -> dict[_Kind, list[bytes]]:
    prefix = f"(?:{re.escape('{' + escape(namespace))}|{re.escape(quote(namespace))})"
    patterns = {kind: re.compile(prefix + kind.pattern) for kind in _KINDS}
    by_kind = defaultdict(list)
    for key in keys:
        name = decode(key)
        if kind := next((kind for kind in _KINDS if patterns[kind].match(name)), None):
            by_kind[kind].append(key)
    return by_kind


async def _estimate(node: Node, keys: list[bytes], scale: float) -> _Usage:
    count = round(len(keys) * scale)
    sizes = await _measure(node, keys[:_MAX_MEASURED])
    return _Usage(count, count * sum(sizes) // len(sizes) if sizes else None)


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
