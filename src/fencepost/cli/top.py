"""``fencepost top``: show the most requested keys."""

import contextlib
import sys
import time
from collections.abc import Callable
from dataclasses import asdict

import click
lazy from rich.table import Table

from fencepost._core.port import run_sync
from fencepost.cli.output import printable
from fencepost.cli.params import Duration
from fencepost.cli.server import Target, server_options
from fencepost.hotkeys.protocol import HotKey, Merged, tracker_context
lazy from fencepost.hotkeys.server import ServerKey


@click.command()
@server_options
@click.option(
    "-n", "limit", type=click.IntRange(1, 1000), default=20, help="Maximum number of keys."
)
@click.option("--once", is_flag=True, help="Print once and exit. Implied by --json and by a pipe.")
@click.option(
    "--every",
    type=Duration(0.1, 3600),
    default=1.0,
    help="Time between refreshes, or the measuring time with --server.",
)
@click.option(
    "--server", is_flag=True, help="Print the server's HOTKEYS or LFU statistics instead."
)
def top(target: Target, limit: int, once: bool, every: float, server: bool) -> None:
    """Show the most requested keys, with their reads and writes per second.

    The data comes from the processes that have called client.hotkeys.start().
    """
    client, namespace = target.client, target.namespace

    def read() -> Merged:
        return run_sync(tracker_context(namespace).read(client.port, limit))

    if server:
        keys = client.hotkeys.server_top(limit, seconds=every)
        nothing = f"the server reports no keys in namespace {namespace!r}"
        target.print([key._asdict() for key in keys], [*map(_format_server_key, keys)] or [nothing])
    elif target.as_json or once or not sys.stdout.isatty():
        merged = read()
        rows = [{**asdict(key), "hot": key.hot} for key in merged.keys]
        lines = [_format_key(key, merged.at) for key in merged.keys]
        value = {"at": merged.at, "processes": merged.processes, "keys": rows}
        target.print(value, lines or [_summary(merged, namespace)])
    else:
        _live(read, every, namespace)


def _summary(merged: Merged, namespace: str) -> str:
    if not merged.processes:
        return (
            f"no process reports to namespace {namespace!r}; if the application uses another, pass "
            "--namespace. Otherwise call client.hotkeys.start() in its processes"
        )
    if not merged.keys:
        return f"no recent calls in namespace {namespace!r}"
    return f"reporting processes: {merged.processes}"


def _format_key(key: HotKey, now: float) -> str:
    since = "" if key.since is None else f", hot for {max(now - key.since, 0):.0f} s"
    return (
        f"{key.name}: {key.estimate:,} (+{key.error:,}) calls/s, {key.reads:,} reads, "
        f"{key.writes:,} writes{since}"
    )


def _format_server_key(key: ServerKey) -> str:
    if key.counter is not None:
        return f"{key.key}: counter {key.counter}"
    return f"{key.key}: {key.cpu or 0:.1%} of CPU time, {key.net or 0:.1%} of traffic"


def _live(read: Callable[[], Merged], every: float, namespace: str) -> None:
    from rich.live import Live

    with (
        Live(table(read(), namespace), auto_refresh=False, screen=True) as live,
        contextlib.suppress(KeyboardInterrupt),
    ):
        while True:
            time.sleep(every)
            live.update(table(read(), namespace), refresh=True)


def table(merged: Merged, namespace: str) -> Table:
    """Build the table of the live view. ``Text`` keeps names from being parsed as markup."""
    from rich.text import Text

    result = Table("key", title=Text(_summary(merged, namespace)), expand=True)
    for heading in ("calls/s", "up to", "reads", "writes", "hot for"):
        result.add_column(heading, justify="right")
    for key in merged.keys:
        since = "" if key.since is None else f"{max(merged.at - key.since, 0):.0f} s"
        rates = (key.estimate, key.estimate + key.error, key.reads, key.writes)
        cells = [f"{rate:,}" for rate in rates]
        result.add_row(Text(printable(key.name)), *cells, since, style="bold" if key.hot else "")
    return result
