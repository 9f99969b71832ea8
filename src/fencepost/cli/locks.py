"""``fencepost locks`` and ``fencepost leaders``: list the holders of leases, and release locks."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime

import click

from fencepost import Client
from fencepost._core.keys import lock_keys, lock_keys_from_stored
from fencepost._core.port import run_sync
from fencepost.cli.output import echo, echo_json
from fencepost.cli.server import ServerGroup, read_or_skip, server_options, with_client
from fencepost.dashboard.queries.discovery import discover
from fencepost.dashboard.queries.locks import (
    KINDS,
    HolderRow,
    LeaderRow,
    display_name,
    holder_row,
    is_election,
    read_holders,
    read_leader,
    shared_target,
)
from fencepost.lock import Holder
from fencepost.lock.options import MAX_FENCE
from fencepost.lock.protocol import LockTarget
from fencepost.lock.sweep import sweep_all


@click.group(cls=ServerGroup, invoke_without_command=True)
@server_options
@click.pass_context
def locks(context: click.Context, url: str | None, namespace: str, as_json: bool) -> None:
    """List the holders of locks, semaphores and read/write locks."""
    context.obj = (url, namespace, as_json)
    if context.invoked_subcommand is not None:
        return
    rows = with_client(url, namespace, lambda client: list(_all_rows(client)))
    if as_json:
        echo_json(rows)
        return
    if not rows:
        echo(f"no locks are held in namespace {namespace!r}")
    for row in rows:
        detail = {"semaphore": f" (permits: {row.weight})", "rwlock": f" ({row.mode})"}
        waiters = f", {row.waiters} waiting" if row.waiters else ""
        echo(
            f"{row.name}: {row.owner}{detail.get(row.kind, '')}, fence {row.fence}, "
            f"held for {row.held:.1f} s, {row.remaining:.1f} s left{waiters}"
        )


@locks.command()
@click.argument("name")
@click.option(
    "--kind", type=click.Choice(KINDS), default="lock", show_default=True, help="The type of NAME."
)
@click.option(
    "--fence",
    type=click.IntRange(0, MAX_FENCE),
    help="Remove only the semaphore or rwlock holder with this fencing token.",
)
@click.pass_obj
def release(common: tuple[str | None, str, bool], name: str, kind: str, fence: int | None) -> None:
    """Force-release the lock NAME. Exits 1 if it is not held.

    The holder keeps working until its next renewal, for up to a third of its TTL. Only a fencing
    check stops its writes during that time.
    """
    url, namespace, as_json = common
    if kind == "lock" and fence is not None:
        raise click.UsageError("--fence requires --kind semaphore or --kind rwlock")
    removed = with_client(url, namespace, lambda client: _force_release(client, kind, name, fence))
    rows = [holder_row(kind, name, holder, time.time()) for holder in removed]
    if as_json:
        echo_json(rows if kind != "lock" else next(iter(rows), None))
    elif not rows:
        echo(f"found no matching holder of {name} in namespace {namespace!r}")
    else:
        for row in rows:
            echo(f"{name}: removed holder {row.owner} (fence {row.fence})")
    if not rows:
        raise SystemExit(1)


@locks.command()
@click.pass_obj
def sweep(common: tuple[str | None, str, bool]) -> None:
    """Free the memory of leases that expired without a release.

    Processes that use locks do this gradually. Locks that are still held are not affected.
    """
    url, namespace, as_json = common
    count = with_client(
        url, namespace, lambda client: run_sync(sweep_all(client.port, client.namespace))
    )
    if as_json:
        echo_json({"removed": count})
    else:
        echo(f"expired locks removed: {count}")


def _force_release(client: Client, kind: str, name: str, fence: int | None) -> tuple[Holder, ...]:
    candidates = [lock_keys(client.namespace, name, kind)]
    if "~" in name and "}" not in name:  # It may be a shortened name from the listing.
        candidates.append(lock_keys_from_stored(client.namespace, name, kind))
    for keys in candidates:
        if kind == "lock":
            if holder := run_sync(LockTarget(name, keys).force_release(client.port)):
                return (holder,)
        elif removed := run_sync(
            shared_target(kind, name, keys).remove_holders(client.port, fence)
        ):
            return removed
    return ()


def _all_rows(client: Client) -> Iterator[HolderRow]:
    discovery = run_sync(discover(client))
    for kind in KINDS:
        for stored in discovery.names(kind):
            for rows in read_or_skip(
                display_name(stored), run_sync, read_holders(client, kind, stored)
            ):
                yield from rows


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
