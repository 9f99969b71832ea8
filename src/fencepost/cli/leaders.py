"""``fencepost leaders``: list the leader of each election."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from fencepost._core.port import run_sync
from fencepost.cli.output import echo, echo_json
from fencepost.cli.server import read_or_skip, server_options, with_client
from fencepost.dashboard.queries.discovery import discover
from fencepost.dashboard.queries.locks import LeaderRow, display_name, is_election, read_leader

if TYPE_CHECKING:
    from fencepost import Client


@click.command()
@server_options
def leaders(url: str | None, namespace: str, as_json: bool) -> None:
    """List the leader of each election, with its fencing token and metadata."""
    rows = with_client(url, namespace, _rows)
    if as_json:
        echo_json(rows)
        return
    if not rows:
        echo(f"no election has a leader in namespace {namespace!r}")
    for row in rows:
        metadata = "".join(f", {name}={value}" for name, value in sorted(row.metadata.items()))
        echo(
            f"{row.name}: {row.identity}, fence {row.fence}, "
            f"since {_format_time(row.since)}, held for {row.held:.1f} s, "
            f"expires in {row.remaining:.1f} s{metadata}"
        )


def _rows(client: Client) -> list[LeaderRow]:
    return [
        row
        for stored in run_sync(discover(client)).names("lock")
        if is_election("lock", stored)
        for row in read_or_skip(display_name(stored), run_sync, read_leader(client, stored))
        if row is not None
    ]


def _format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat(sep=" ", timespec="seconds")
