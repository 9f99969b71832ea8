"""Check one server's version, eviction policy, memory, persistence, replication and clock."""

import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from fencepost._core import commands
from fencepost._core.commands import parse_time_ms
from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.doctor.findings import STATEFUL, Finding, Level
from fencepost.errors import Denied, ServerError
from fencepost.wire.eviction import risks

Fields = Mapping[str, str]

NEARLY_FULL: Final = 0.85
EVICTION_FIX: Final = (
    "If the server is nearly full, raise maxmemory first, or its writes will fail. Move any cache "
    "that needs eviction to another server, and then set maxmemory-policy to noeviction."
)
DISK_FIX: Final = (
    "Check the server's log and its free disk space. Do not restart it before it can save, or it "
    "loses the changes since its last save."
)
_SHARED_RISKS: Final = {"locks": ("locks", "elections")}
_MIN_VERSION: Final = (6, 2)
_MAX_REPLICA_LAG: Final = 10  # seconds
_MAX_CLOCK_OFFSET: Final = 1.0  # seconds


async def check_server(node: Node, *, embedded: bool, other_keys: str) -> list[Finding]:
    """Run every check on one server.

    Args:
        node: The server.
        embedded: Whether to leave out advice that does not apply to an embedded server.
        other_keys: The result of ``describe_other_keys``.
    """
    info = await node.info()
    findings = [await _check_clock(node)]
    if not info:
        text = (
            "INFO is unavailable, so version, eviction, persistence and replication were not "
            "checked. A failover behind a proxy may also go unnoticed."
        )
        fix = "Add +info to the user's ACL. Without it, pass memory= to each like cache."
        return [*findings, Finding("warning", "permissions", text, fix)]
    config = await node.config("appendfsync", "save", "maxmemory-policy")
    findings += check_version(info)
    findings += check_eviction(info.get("maxmemory_policy") or config.get("maxmemory-policy", ""))
    findings += check_evicted(info)
    findings += check_persistence(info, config)
    if not embedded:
        used, limit = int(info.get("used_memory", 0)), int(info.get("maxmemory", 0))
        findings.append(check_memory(used, limit, info.get("maxmemory_policy", ""), other_keys))
        findings += check_replication(info)
    return findings


def unchecked(check: str, subject: str, fix: str) -> Finding:
    """Return the warning for a setting that the server does not disclose."""
    return Finding("warning", check, f"The server does not report its {subject}.", fix)


def check_version(info: Fields) -> Iterator[Finding]:
    product = "valkey" if "valkey_version" in info else "redis"
    version = info.get(f"{product}_version", "")
    numbers = tuple(map(int, re.findall(r"\d+", version)))
    fix = "Use Valkey, or Redis 6.2 or newer."
    if not numbers:
        yield unchecked("version", "version", fix)
    elif numbers < _MIN_VERSION:
        yield Finding("danger", "version", f"Redis {version} is not supported.", fix)
    else:
        yield Finding("ok", "version", f"{product.title()} {version} is supported.")
        if numbers < (7, 2):
            text = 'This version has no WAITAOF, so replicated="aof" is unavailable.'
            yield Finding("note", "version", text, "Upgrade to 7.2 if you need it.", ("likes",))


def check_eviction(policy: str) -> Iterator[Finding]:
    if not policy:
        yield unchecked("eviction", "eviction policy", EVICTION_FIX)
    elif policy == "noeviction":
        yield Finding("ok", "eviction", "maxmemory-policy is noeviction.")
    else:
        text = f"{policy} evicts cache entries, which are loaded again."
        yield Finding("note", "eviction", text, features=("cache",))
        level: Level = "warning" if policy.startswith("volatile") else "danger"
        for feature, risk in risks(policy).items():
            features = _SHARED_RISKS.get(feature, (feature,))
            yield Finding(level, "eviction", f"Under {policy}, {risk}.", EVICTION_FIX, features)


def check_evicted(info: Fields) -> Iterator[Finding]:
    if evicted := int(info.get("evicted_keys", 0)):
        text = (
            f"The server has evicted {evicted:,} keys since it started. If its policy was allkeys-* "
            "at the time, jobs, locks or unsaved changes may be among them."
        )
        yield Finding("note", "eviction", text)


def check_memory(used: int, limit: int, policy: str, other_keys: str) -> Finding:
    if not limit:
        return Finding(
            "warning",
            "memory",
            "maxmemory is 0 or hidden. Without a limit, the server grows until the kernel kills it.",
            "If your provider hides it, pass memory= to each like cache. Otherwise set maxmemory to "
            "the memory that the machine can spare, and above what the server uses now.",
        )
    text = f"{used / limit:.0%} of maxmemory is in use."
    if used < NEARLY_FULL * limit:
        return Finding("ok", "memory", text)
    evictions = "" if policy == "noeviction" else "keys are evicted, or else "
    text += f" At 100%, {evictions}writes are rejected."
    fix = "Raise maxmemory as far as the machine has free memory, or shorten cache TTLs."
    if other_keys:
        text += f" {other_keys}"
        fix = (
            "Check --namespace, and find the largest keys with `redis-cli -u URL -n DB --bigkeys`. "
            "Raise maxmemory, or have the program that owns them store less or use another server."
        )
    is_rejecting = used >= limit and policy == "noeviction"
    return Finding("danger" if is_rejecting else "warning", "memory", text, fix)


def check_persistence(info: Fields, config: Fields) -> Iterator[Finding]:
    fix = (
        "Use CONFIG SET first, to set appendonly yes and appendfsync everysec. Wait for the rewrite "
        "before you change the server's file, because a restart that turns appendonly on starts "
        "without the data."
    )
    slower = (
        "Likes without durability= are slower here, because each is committed before its reply."
    )
    fsync = config.get("appendfsync")
    for field in ("aof_last_write_status", "aof_last_bgrewrite_status", "rdb_last_bgsave_status"):
        if info.get(field, "ok") != "ok":
            text = f"The server failed to write to disk ({field}) and may reject writes."
            yield Finding("danger", "persistence", text, DISK_FIX)
    if "aof_enabled" not in info:
        yield unchecked("persistence", "persistence settings", f"{slower} {fix}")
    elif info["aof_enabled"] != "1":
        lost = "all data" if config.get("save") == "" else "all writes since the last snapshot"
        text = f"The append-only file is off, so a crash loses {lost}, including jobs and unflushed changes."
        yield Finding("warning", "persistence", f"{text} {slower}", fix, STATEFUL)
    elif fsync == "no":
        text = (
            "appendfsync is no, so a power failure loses whatever the kernel has not written yet."
        )
        yield Finding("warning", "persistence", text, fix, STATEFUL)
    else:
        text = f"The append-only file is on (appendfsync {fsync or 'not reported'})."
        yield Finding("ok", "persistence", text, features=STATEFUL)


def check_replication(info: Fields) -> Iterator[Finding]:
    if "role" not in info:
        yield unchecked("replication", "role", "Make sure that the URL names the primary.")
        return
    replicas = [
        dict(re.findall(r"(\w+)=([^,]*)", value))
        for name, value in info.items()
        if re.fullmatch(r"slave\d+", name)
    ]
    lagging = [
        f"{replica.get('ip')}:{replica.get('port')}"
        for replica in replicas
        if replica.get("state") != "online" or int(replica.get("lag", 0)) > _MAX_REPLICA_LAG
    ]
    if info.get("min_slaves_good_slaves") == "0":
        text = "min-replicas-to-write is set and no replica is healthy, so writes are rejected."
        fix = "Restore a replica. Lowering that setting accepts writes that a failover would lose."
        yield Finding("danger", "replication", text, fix)
    elif lagging:
        text = f"A failover would lose writes, because these replicas are behind: {', '.join(lagging)}."
        fix = "Check their load and network link."
        yield Finding("warning", "replication", text, fix, STATEFUL)
    elif count := int(info.get("connected_slaves", len(replicas))):
        yield Finding("ok", "replication", f"Connected replicas: {count}.", features=STATEFUL)
    else:
        text = "There is no replica, so failover and waiting for replication are unavailable."
        yield Finding("note", "replication", text, "Add a replica if you need either.", STATEFUL)


async def _check_clock(node: Node) -> Finding:
    fix = "Synchronize all machines with NTP, and let it correct the server's clock gradually."
    before = time.time()
    reply = await node.query("TIME")
    after = time.time()
    if reply is None:
        return unchecked("clock", "time", fix)
    server_time = parse_time_ms(reply) / 1000
    # The server read its clock somewhere in the round trip, so only the excess is an offset.
    offset = server_time - min(max(server_time, before), after)
    features = ("jobs", "locks", "elections")
    if abs(offset) <= _MAX_CLOCK_OFFSET:
        text = f"The server's clock is within {abs(offset) + after - before + 0.001:.3f} s of this machine's."
        return Finding("ok", "clock", text, features=features)
    text = (
        f"The server's clock is {abs(offset):.1f} s {'ahead of' if offset > 0 else 'behind'} this "
        "machine's. Jobs run by the server's clock, and a sudden correction can end leases early."
    )
    return Finding("warning", "clock", text, fix, features)


# -- Read one server's settings and statistics, tolerating commands that it restricts.


@dataclass(frozen=True, slots=True)
class Node:
    """One server. On a cluster, ``routing_key`` is any key that the node owns."""

    io: Port
    routing_key: str = ""

    async def query(self, *args: str) -> Any:
        """Run a read-only command. Return None if the server forbids it or does not have it."""
        keys = (self.routing_key,) if self.routing_key else ()
        try:
            return await self.io.run(
                Call(args[0].lower(), args, commands.unchanged, keys, resend=True)
            )
        except ServerError, Denied:
            return None

    async def info(self) -> dict[str, str]:
        """Return the fields of INFO, or nothing if the command is unavailable."""
        lines = decode(await self.query("INFO") or "").splitlines()
        return dict(line.split(":", 1) for line in lines if ":" in line)

    async def config(self, *names: str) -> dict[str, str]:
        """Return the named settings, or nothing if CONFIG is unavailable."""
        settings: dict[str, str] = {}
        for name in names:  # Redis 6.2 accepts only one name per call.
            reply = await self.query("CONFIG", "GET", name)
            if reply is None:
                break
            pairs = commands.parse_map(reply).items()
            settings |= {decode(key): decode(value) for key, value in pairs}
        return settings


def decode(value: Any) -> str:
    """Return a reply as text."""
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)
