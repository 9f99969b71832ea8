"""``fencepost locks``: list the holders of locks, and force-release them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final

import click

from fencepost import Client
from fencepost._core.keys import LockKeys, escape, lock_keys, lock_keys_from_stored, unescape
from fencepost._core.port import run_sync
from fencepost.cli.output import echo, echo_json
from fencepost.cli.server import ServerGroup, asked, readable, server_options
from fencepost.election.leader import LOCK_PREFIX, decode_owner
from fencepost.lock import Holder
from fencepost.lock.options import MAX_FENCE, MAX_PERMITS
from fencepost.lock.protocol import LockTarget
from fencepost.lock.shared import RWLOCK_PERMITS, SharedTarget

_SCAN_COUNT: Final = 1000
_KINDS: Final = ("lock", "semaphore", "rwlock")
_HOLDER_KEY_SUFFIX: Final = "}:l"


@click.group(cls=ServerGroup, invoke_without_command=True)
@server_options
@click.pass_context
def locks(context: click.Context, url: str | None, namespace: str, as_json: bool) -> None:
    """List the holders of locks, semaphores and read/write locks."""
    context.obj = (url, namespace, as_json)
    if context.invoked_subcommand is not None:
        return
    rows = asked(url, namespace, lambda client: list(_all_rows(client)))
    if as_json:
        echo_json(rows)
        return
    if not rows:
        echo(f"no locks are held in namespace {namespace!r}")
    for row in rows:
        detail = {"semaphore": f" (permits: {row['weight']})", "rwlock": f" ({row['mode']})"}
        waiters = f", {row['waiters']} waiting" if row["waiters"] else ""
        echo(
            f"{row['name']}: {row['owner']}{detail.get(row['kind'], '')}, fence {row['fence']}, "
            f"held for {row['held']:.1f} s, {row['remaining']:.1f} s left{waiters}"
        )


@locks.command()
@click.argument("name")
@click.option(
    "--kind", type=click.Choice(_KINDS), default="lock", show_default=True, help="The type of NAME."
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
    removed = asked(url, namespace, lambda client: _force_release(client, kind, name, fence))
    rows = [_row(kind, name, holder, time.time()) for holder in removed]
    if as_json:
        echo_json(rows if kind != "lock" else next(iter(rows), None))
    elif not rows:
        echo(f"found no matching holder of {name} in namespace {namespace!r}")
    else:
        for row in rows:
            echo(f"{name}: removed holder {row['owner']} (fence {row['fence']})")
    if not rows:
        raise SystemExit(1)


def _force_release(client: Client, kind: str, name: str, fence: int | None) -> tuple[Holder, ...]:
    candidates = [lock_keys(client.namespace, name, kind)]
    if "~" in name and "}" not in name:  # This may be a long name as the listing shortens it.
        candidates.append(lock_keys_from_stored(client.namespace, name, kind))
    for keys in candidates:
        if kind == "lock":
            if holder := run_sync(LockTarget(name, keys).force_release(client.port)):
                return (holder,)
        elif removed := run_sync(_shared(kind, name, keys).remove_holders(client.port, fence)):
            return removed
    return ()


def _all_rows(client: Client) -> Iterator[dict[str, Any]]:
    # One scan serves all kinds. It also finds cache leases, which match no kind.
    found = [tag.partition(":") for tag in scan_holder_keys(client, "")]
    for kind in _KINDS:
        for stored in [stored for prefix, _, stored in found if prefix == kind]:
            for holder in holders(client, kind, stored):
                yield _row(kind, display_name(stored), holder, client.port.server_ms() / 1000)


def holders(client: Client, kind: str, stored: str) -> list[Holder]:
    """Return the holders for a name as stored in keys. An unreadable key only prints a warning."""
    name, keys = display_name(stored), lock_keys_from_stored(client.namespace, stored, kind)

    def read() -> tuple[Holder, ...]:
        if kind != "lock":
            return run_sync(_shared(kind, name, keys).holders(client.port))
        holder = run_sync(LockTarget(name, keys).inspect(client.port))
        return () if holder is None else (holder,)

    return [holder for result in readable(name, read) for holder in result]


def display_name(stored: str) -> str:
    """Decode a name from a key. A long name is stored as a prefix and a hash, and stays so."""
    return stored if "~" in stored else unescape(stored)


def _shared(kind: str, name: str, keys: LockKeys) -> SharedTarget:
    return SharedTarget(name, keys, permits=RWLOCK_PERMITS if kind == "rwlock" else MAX_PERMITS)


def scan_holder_keys(client: Client, prefix: str) -> list[str]:
    """Find the keys ``{namespace:<prefix><rest>}:l`` and return their sorted ``rest`` parts."""
    start = f"{{{escape(client.namespace)}:{prefix}"
    literal = "".join(f"\\{char}" if char in "*?[]\\^-" else char for char in start)
    pattern = f"{literal}*{_HOLDER_KEY_SUFFIX}"
    cursor, keys = b"0", set[str]()
    while True:
        cursor, page = client.command("SCAN", cursor, "MATCH", pattern, "COUNT", _SCAN_COUNT)
        keys.update(key.decode(errors="replace") for key in page)
        if cursor == b"0":
            return [
                key.removeprefix(start).removesuffix(_HOLDER_KEY_SUFFIX) for key in sorted(keys)
            ]


def _row(kind: str, name: str, holder: Holder, now: float) -> dict[str, Any]:
    owner = holder.owner
    if name.startswith(LOCK_PREFIX):
        owner, _, _ = decode_owner(owner)
    return {
        "kind": kind,
        "name": name,
        "owner": owner,
        "fence": holder.fence,
        "since": holder.since,
        "held": max(now - holder.since, 0.0),
        "remaining": holder.remaining,
        "waiters": holder.waiters,
        "weight": holder.weight,
        "mode": holder.mode,
    }
