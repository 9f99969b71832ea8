"""Check the default memory budgets of the like caches that have been swept."""

from __future__ import annotations

from typing import Final

from fencepost._core import commands
from fencepost._core.keys import escape, escape_glob, like_shard, unescape
from fencepost._core.port import Port
from fencepost.doctor.findings import Finding
from fencepost.doctor.node import Node, decode
from fencepost.errors import Denied, ServerError
from fencepost.likes.loading.capacity import risk_of_defaults
from fencepost.likes.loading.progress import read_progress

_MAX_SCANS: Final = 1_000  # Of 1,000 keys each. The defaults endanger only small servers.


async def check_budgets(node: Node, namespace: str) -> list[Finding]:
    """Warn if the like caches without ``memory`` could take too much of a server."""
    shown = (await node.info()).get("maxmemory")
    if shown == "0":
        return []
    try:
        caches = await _count_defaults(node.io, namespace)
    except (ServerError, Denied):  # The check of permissions reports this.
        return []
    risk = risk_of_defaults(None if shown is None else int(shown), caches)
    if not caches or not risk:
        return []
    fix = "Pass memory= to each like cache."
    return [Finding("warning", "memory", f"With keep_warm, {risk}.", fix, ("likes",))]


async def _count_defaults(io: Port, namespace: str) -> int:
    prefix = escape_glob(escape(namespace))
    pattern = f"{{{prefix}:likes:*:000}}:sweep"
    names: set[str] = set()
    cursor = b"0"
    for _ in range(_MAX_SCANS):
        cursor, keys = await io.run(commands.read("SCAN", cursor, "MATCH", pattern, "COUNT", 1000))
        names.update(unescape(decode(key).split(":")[-3]) for key in keys)
        if not int(cursor):
            break
    records = [await read_progress(io, like_shard(namespace, name, 0)) for name in names]
    return sum(progress.is_default for progress, _ in records)
