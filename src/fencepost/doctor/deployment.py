"""Run the server checks on every primary that a URL leads to, and check its sentinels."""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from time import monotonic
from typing import Final

from fencepost._core import commands
from fencepost._core.keys import escape, escape_glob, like_shard, unescape
from fencepost._core.port import Port, run_sync
from fencepost.client import Client
from fencepost.doctor.findings import Finding, Symptom, Unchecked, has_danger
from fencepost.doctor.key_sizes import describe_other_keys, estimate_keys
from fencepost.doctor.permissions import check_permissions
from fencepost.doctor.server import DISK_FIX, Node, check_server, decode
from fencepost.doctor.work import check_journals, check_work
from fencepost.errors import Denied, FencepostError, ServerError
from fencepost.likes.loading.budget import risk_of_defaults
from fencepost.likes.loading.progress import read_progress
from fencepost.operations.discovery import Discovery
from fencepost.wire.address import Address
from fencepost.wire.cluster.slots import Slots
from fencepost.wire.resp import as_dict, pack
from fencepost.wire.sentinel import Sentinels
from fencepost.wire.sync.connection import open_connection

_TIMEOUT: Final = 5.0
_HANG_UP: Final = re.compile(r"the handshake with .* failed: .*(closed|reset|aborted|Broken pipe)")
_QUERIES: Final = ("MASTER", "REPLICAS", "SENTINELS", "CKQUORUM")
#: The advice for an error that contains the text. Such a server is running, and accepts the login.
_FIXES: Final = {
    "max number of clients": "Run fewer processes, or raise the server's maxclients.",
    "MISCONF ": DISK_FIX,
    "LOADING ": "Wait until the server has loaded its data. Another restart would begin that again.",
    "BUSY ": "Find the script that blocks the server. SCRIPT KILL ends it if it has not written.",
    "CLUSTERDOWN ": "Run CLUSTER NODES, and restore the nodes that have failed.",
    "add +cluster to": "Add +cluster to the URL's scheme, here and in the application.",
}


def check_servers(url: str, namespace: str, *, embedded: bool = False) -> list[Finding]:
    """Run ``check_client`` on a temporary client. An invalid URL is a finding too."""
    try:
        with connect(url, namespace) as client:
            return check_client(client, embedded=embedded)
    except FencepostError as error:
        return [_connection_failure(error)]


def connect(url: str, namespace: str) -> Client:
    """Return a client whose timeout suits the checks."""
    return Client.from_url(url, namespace=namespace, timeout=_TIMEOUT)


def is_reachable(findings: list[Finding]) -> bool:
    """Return whether the checks of a server could connect to it."""
    return not has_danger(findings, "connection")


def accepts_jobs(findings: list[Finding]) -> bool:
    """Return whether a relay could write to the server that has these findings."""
    return not has_danger(findings, "connection", "replication", "memory")


def check_client(client: Client, *, embedded: bool = False) -> list[Finding]:
    """Check a single server, a Sentinel primary or a cluster. A connection error is a finding too."""
    findings = []
    namespace = client.namespace
    try:
        if isinstance(client._endpoint, Sentinels):
            findings += check_sentinels(client._endpoint)
        client.command("PING")
        primaries = {"": ""}
        if isinstance(slots := client._endpoint, Slots):
            primaries = {str(address): key for address, key in slots.primaries().items()}
        for name, key in primaries.items():
            results = _check_node(Node(client.port, key), namespace, embedded)
            findings += [replace(finding, node=name) for finding in results]
        discovery = Discovery(client)
        findings += run_sync(check_journals(client, discovery))
        findings += run_sync(check_work(client, discovery))
        if not discovery.is_empty:  # This scan covers more keys than the sample of one node.
            findings = [finding for finding in findings if finding.check != "namespace"]
        # The permission probes are writes, which a server with these problems rejects anyway.
        if not has_danger(findings, "connection", "replication", "persistence"):
            findings += run_sync(check_permissions(client.port, namespace))
            first = Node(client.port, next(iter(primaries.values())))
            findings += run_sync(check_budgets(first, namespace))
    except FencepostError as error:
        findings.append(_connection_failure(error))
    return _without_misleading_advice(findings)


def _without_misleading_advice(findings: list[Finding]) -> list[Finding]:
    """Drop the advice for whatever another failure explains, such as to start a worker."""
    is_down = has_danger(findings, "connection", "replication")
    is_unreadable = is_down or has_danger(findings, "permissions", "version")

    def is_explained(finding: Finding) -> bool:
        if isinstance(finding, Unchecked):
            return is_unreadable
        return is_down and (isinstance(finding, Symptom) or finding.check == "backlog")

    return [replace(each, fix="") if is_explained(each) else each for each in findings]


def _check_node(node: Node, namespace: str, embedded: bool) -> list[Finding]:
    try:
        others = run_sync(describe_other_keys(node, namespace))
        findings = run_sync(check_server(node, embedded=embedded, other_keys=others))
    except FencepostError as error:
        return [_connection_failure(error)]
    with suppress(FencepostError):  # A size must not fail the check.
        findings += run_sync(estimate_keys(node, namespace))
    return findings


def _connection_failure(error: FencepostError) -> Finding:
    fix = "Check that the URL names a running primary and has the right credentials."
    if known := [advice for text, advice in _FIXES.items() if text in str(error)]:
        fix = known[0]
    elif _HANG_UP.search(str(error)):
        fix += (
            " A proxy such as twemproxy hangs up on commands that it does not know, so connect to "
            "the server itself. A port that expects TLS hangs up too, and needs rediss://. "
            "So can a server that has reached its maxclients."
        )
    return Finding("danger", "connection", str(error), fix)


@dataclass(frozen=True, slots=True)
class _View:
    """What one sentinel reports about the service."""

    primary: dict[str, str]
    replicas: list[dict[str, str]]
    peers: list[dict[str, str]]
    has_quorum: bool

    @property
    def usable(self) -> int:
        return 1 + sum(map(_is_up, self.peers))

    @property
    def needed(self) -> int:
        """A failover needs both the configured quorum and a majority of the known sentinels."""
        return max(int(self.primary["quorum"]), (len(self.peers) + 1) // 2 + 1)


def check_sentinels(sentinels: Sentinels) -> list[Finding]:
    """Query every sentinel in the URL. An unreachable sentinel is a finding too."""
    findings, views = [], []
    for address in sentinels.watchers:
        try:
            views.append(_query(address, sentinels.service))
        except FencepostError as error:
            text = f"The sentinel {address.host_port} could not be checked: {error}"
            fix = f"Restore it, and allow the SENTINEL subcommands {', '.join(_QUERIES)}."
            findings.append(Finding("warning", "sentinel", text, fix))
    if views:
        findings += _assess(views)
    text = "The sentinels have a quorum and a replica to promote."
    return findings or [Finding("ok", "sentinel", text)]


def _query(address: Address, service: str) -> _View:
    connection = open_connection(address, _TIMEOUT, _TIMEOUT)
    try:
        *records, quorum = [
            connection.request(pack(("SENTINEL", query, service)), monotonic() + _TIMEOUT)
            for query in _QUERIES
        ]
    finally:
        connection.close("the query finished")
    for reply in (*records, quorum):
        if isinstance(reply, ServerError) and reply.code != "NOQUORUM":
            raise reply
    primary, replicas, peers = records
    has_quorum = not isinstance(quorum, ServerError)
    return _View(as_dict(primary), [*map(as_dict, replicas)], [*map(as_dict, peers)], has_quorum)


def _is_up(record: dict[str, str]) -> bool:
    return not {"s_down", "o_down", "disconnected"} & set(record["flags"].split(","))


def _can_be_promoted(replica: dict[str, str], primary: dict[str, str]) -> bool:
    priority = replica.get("slave-priority", replica.get("replica-priority"))
    # Sentinel passes over a replica that lost its link long before the primary failed.
    limit_ms = 10 * int(primary["down-after-milliseconds"]) + int(primary.get("s-down-time", 0))
    is_recent = int(replica.get("master-link-down-time", 0)) <= limit_ms
    return _is_up(replica) and priority != "0" and is_recent


def _assess(views: list[_View]) -> Iterator[Finding]:
    best = max(views, key=lambda view: (view.has_quorum, view.usable - view.needed))
    count = f"Usable sentinels: {best.usable}. A failover needs {best.needed}"
    fix = (
        "Run at least three sentinels, with a quorum below their number. "
        "If you have removed one for good, run SENTINEL RESET NAME on the others, one at a time."
    )
    if not best.has_quorum or best.usable < best.needed:
        yield Finding("danger", "sentinel", f"{count}, so there is no quorum for one.", fix)
    elif best.usable == best.needed:
        yield Finding("warning", "sentinel", f"{count}, so losing one sentinel prevents it.", fix)
    replicas = [
        replica
        for view in views
        for replica in view.replicas
        if _can_be_promoted(replica, view.primary)
    ]
    fix = "Run a replica that follows the primary and whose replica-priority is not 0."
    if not replicas:
        yield Finding("danger", "sentinel", "The sentinels have no replica to promote.", fix)
    elif all(replica.get("master-link-status") != "ok" for replica in replicas):
        text = "No replica that could be promoted is connected to the primary."
        yield Finding("warning", "sentinel", text, fix)
    primaries = sorted({f"{view.primary['ip']}:{view.primary['port']}" for view in views})
    if len(primaries) > 1:
        text = f"The sentinels report different primaries: {', '.join(primaries)}."
        fix = "Unless a failover is in progress, correct their `sentinel monitor` settings."
        yield Finding("warning", "sentinel", text, fix)


# -- Check the default memory budgets of the like caches that have been swept.

_MAX_SCANS: Final = 1_000  # Of 1,000 keys each. The defaults endanger only small servers.


async def check_budgets(node: Node, namespace: str) -> list[Finding]:
    """Warn if the like caches without ``memory`` could take too much of a server."""
    shown = (await node.info()).get("maxmemory")
    if shown == "0":
        return []
    try:
        caches = await _count_defaults(node.io, namespace)
    except ServerError, Denied:  # The check of permissions reports this.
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
