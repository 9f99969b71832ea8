"""``fencepost leaders``: list the leader of each election."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from fencepost._core.keys import escape
from fencepost.cli.locks import display_name, holders, scan_holder_keys
from fencepost.cli.output import echo, echo_json
from fencepost.cli.server import asked, server_options
from fencepost.election.leader import LOCK_PREFIX, Leader, leader_of

if TYPE_CHECKING:
    from fencepost import Client


@click.command()
@server_options
def leaders(url: str | None, namespace: str, as_json: bool) -> None:
    """List the leader of each election, with its fencing token and metadata."""
    rows = asked(url, namespace, _rows)
    if as_json:
        echo_json(rows)
        return
    if not rows:
        echo(f"no election has a leader in namespace {namespace!r}")
    for row in rows:
        metadata = "".join(f", {name}={value}" for name, value in sorted(row["metadata"].items()))
        echo(
            f"{row['name']}: {row['identity']}, fence {row['fence']}, "
            f"since {_format_time(row['since'])}, held for {row['held']:.1f} s, "
            f"expires in {row['remaining']:.1f} s{metadata}"
        )


def _rows(client: Client) -> list[dict[str, Any]]:
    prefix = escape(LOCK_PREFIX)
    return [
        _row(leader_of(display_name(stored), holder), client.port.server_ms() / 1000)
        for stored in scan_holder_keys(client, f"lock:{prefix}")
        for holder in holders(client, "lock", prefix + stored)
    ]


def _row(leader: Leader, now: float) -> dict[str, Any]:
    return {
        "name": leader.name,
        "identity": leader.identity,
        "metadata": dict(leader.metadata),
        "fence": leader.fence,
        "since": leader.since,
        "held": max(now - leader.since, 0.0),
        "until": now + leader.remaining,
        "remaining": leader.remaining,
        "ttl": leader.ttl,
    }


def _format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(sep=" ", timespec="seconds")
