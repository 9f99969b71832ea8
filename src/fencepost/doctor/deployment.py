"""Run the server checks on every primary that a URL leads to."""

from __future__ import annotations

from dataclasses import replace

from fencepost._core.port import run_sync
from fencepost.client import Client
from fencepost.doctor.findings import Finding
from fencepost.doctor.node import Node
from fencepost.doctor.permissions import check_permissions
from fencepost.doctor.sentinel import check_sentinels
from fencepost.doctor.server import check_server
from fencepost.errors import FencepostError
from fencepost.wire.cluster.slots import Slots
from fencepost.wire.sentinel import Sentinels


def check_servers(url: str, namespace: str, *, embedded: bool = False) -> list[Finding]:
    """Check a single server, a Sentinel primary or a cluster. A connection error is a finding too."""
    findings = []
    try:
        with Client.from_url(url, namespace=namespace, timeout=5) as client:
            if isinstance(client.endpoint, Sentinels):
                findings += check_sentinels(client.endpoint)
            client.command("PING")
            primaries = {"": ""}
            if isinstance(slots := client.endpoint, Slots):
                primaries = {str(address): key for address, key in slots.primaries().items()}
            for name, key in primaries.items():
                try:
                    results = run_sync(check_server(Node(client.port, key), embedded=embedded))
                except FencepostError as error:
                    results = [_connection_failure(error)]
                findings += [replace(finding, node=name) for finding in results]
            # The permission probes are writes, which a server with these problems rejects anyway.
            blocking = ("connection", "replication", "persistence")
            if not any(found.level == "danger" and found.check in blocking for found in findings):
                findings += run_sync(check_permissions(client.port, namespace))
    except FencepostError as error:
        findings.append(_connection_failure(error))
    return findings


def _connection_failure(error: FencepostError) -> Finding:
    fix = "Check that the URL names a running primary and has the right credentials."
    return Finding("danger", "connection", str(error), fix)
