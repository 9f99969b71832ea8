"""``fencepost locks`` and ``fencepost leaders``: list the holders of leases, and release locks."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime

import click

from fencepost import Client
from fencepost._core.keys import lock_keys, lock_keys_from_stored
from fencepost._core.port import run_sync
from fencepost.cli.server import ServerGroup, Target, pass_target, read_or_skip, server_options
from fencepost.lock import Holder
from fencepost.lock.options import MAX_FENCE
from fencepost.lock.protocol import LockTarget
from fencepost.lock.sweep import sweep_all
from fencepost.operations import locks as queries
from fencepost.operations.discovery import discover
from fencepost.operations.locks import KINDS, HolderRow, display_name, read_holders, read_leader


@click.group(cls=ServerGroup, invoke_without_command=True)
@server_options
def locks(target: Target) -> None:
    """List the holders of locks, semaphores and read/write locks."""
    if click.get_current_context().invoked_subcommand is None:
        rows = list(_all_rows(target.client))
        nothing = f"no locks are held in namespace {target.namespace!r}"
        target.print(rows, [*map(_format_holder, rows)] or [nothing])


def _format_holder(row: HolderRow) -> str:
    detail = {"semaphore": f" (permits: {row.weight})", "rwlock": f" ({row.mode})"}
    waiters = f", {row.waiters} waiting" if row.waiters else ""
    return (
        f"{row.name}: {row.owner}{detail.get(row.kind, '')}, fence {row.fence}, "
        f"held for {row.held:.1f} s, {row.remaining:.1f} s left{waiters}"
    )


@locks.command()
@click.argument("name")
@click.option("--kind", type=click.Choice(KINDS), default="lock", help="The type of NAME.")
@click.option(
    "--fence",
    type=click.IntRange(0, MAX_FENCE),
    help="Remove only the semaphore or rwlock holder with this fencing token.",
)
@pass_target
def release(target: Target, name: str, kind: str, fence: int | None) -> None:
    """Force-release the lock NAME. Exits 1 if it is not held.

    The holder keeps working until its next renewal, for up to a third of its TTL. Only a fencing
    check stops its writes during that time.
    """
    if kind == "lock" and fence is not None:
        raise click.UsageError("--fence requires --kind semaphore or --kind rwlock")
    removed = _force_release(target.client, kind, name, fence)
    rows = [queries.holder_row(kind, name, holder, time.time()) for holder in removed]
    lines = [f"{name}: removed holder {row.owner} (fence {row.fence})" for row in rows]
    nothing = f"found no matching holder of {name} in namespace {target.namespace!r}"
    value = rows if kind != "lock" else next(iter(rows), None)
    target.print(value, lines or [nothing], ok=bool(rows))


@locks.command()
@pass_target
def sweep(target: Target) -> None:
    """Free the memory of leases that expired without a release.

    Processes that use locks do this gradually, by scanning about 10,000 keys every 10 seconds.
    Locks that are still held are not affected.
    """
    count = run_sync(sweep_all(target.client.port, target.client.namespace))
    target.print({"removed": count}, [f"expired locks removed: {count}"])


def _force_release(client: Client, kind: str, name: str, fence: int | None) -> tuple[Holder, ...]:
    candidates = [lock_keys(client.namespace, name, kind)]
    if "~" in name and "}" not in name:  # It may be a shortened name from the listing.
        candidates.append(lock_keys_from_stored(client.namespace, name, kind))
    for keys in candidates:
        if kind == "lock":
            if holder := run_sync(LockTarget(name, keys).force_release(client.port)):
                return (holder,)
        elif removed := run_sync(
            queries.shared_target(kind, name, keys).remove_holders(client.port, fence)
        ):
            return removed
    return ()


def _all_rows(client: Client) -> Iterator[HolderRow]:
    discovery = run_sync(discover(client))
    for kind in KINDS:
        for stored in discovery.names(kind):
            for rows in read_or_skip(display_name(stored), read_holders(client, kind, stored)):
                yield from rows


@click.command()
@server_options
def leaders(target: Target) -> None:
    """List the leader of each election, with its fencing token and metadata."""
    rows = [
        row
        for stored in run_sync(discover(target.client)).names("lock")
        if queries.is_election("lock", stored)
        for row in read_or_skip(display_name(stored), read_leader(target.client, stored))
        if row is not None
    ]
    nothing = f"no election has a leader in namespace {target.namespace!r}"
    target.print(rows, [*map(_format_leader, rows)] or [nothing])


def _format_leader(row: queries.LeaderRow) -> str:
    since = datetime.fromtimestamp(row.since, UTC).isoformat(sep=" ", timespec="seconds")
    metadata = "".join(f", {name}={value}" for name, value in sorted(row.metadata.items()))
    return (
        f"{row.name}: {row.identity}, fence {row.fence}, since {since}, "
        f"held for {row.held:.1f} s, expires in {row.remaining:.1f} s{metadata}"
    )
