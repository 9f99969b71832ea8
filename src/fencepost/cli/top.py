"""``fencepost top``: the keys that are asked for most, over all processes that count; live, or once."""

from __future__ import annotations

import json
import sys
import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.cli.server import asked, server_options
from fencepost.hotkeys.protocol import tracker_context

if TYPE_CHECKING:
    from rich.table import Table

    from fencepost.hotkeys.scripts import Merged
    from fencepost.hotkeys.server import ServerKey

_NOBODY = "no process counts in this namespace; in each: client.hotkeys.start()"


@click.command()
@server_options
@click.option(
    "-n", "most", type=click.IntRange(1, 1000), default=20, show_default=True, help="Keys at most."
)
@click.option("--once", is_flag=True, help="Print one look, and end; so do `--json` and a pipe.")
@click.option(
    "--every", type=click.FloatRange(0.1, 3600), default=1.0, show_default=True,
    help="Seconds between two looks.",
)  # fmt: skip
@click.option(
    "--server", is_flag=True, help="Ask the server itself, once: no process needs to count."
)
def top(
    url: str | None,
    namespace: str,
    as_json: bool,
    most: int,
    once: bool,
    every: float,
    server: bool,
) -> None:
    """The keys that are asked for most: calls a second, reads and writes, and since when they are hot.

    Looks at what the processes say of themselves, so they must count (client.hotkeys.start()). It changes
    nothing and costs the server one small script a look.
    """
    place = tracker_context(namespace)

    def work(client: Client) -> None:
        def look() -> Merged:
            return run_sync(place.look(client.port, most))

        if server:
            _print_server(client.hotkeys.server_top(most, seconds=every), as_json)
        elif as_json:
            click.echo(json.dumps(_shown(look())))
        elif once or not sys.stdout.isatty():  # a screen is nothing for a pipe or a file
            _print(look())
        else:
            _live(look, every)

    asked(url, namespace, work)


def _shown(merged: Merged) -> dict[str, Any]:
    keys = [{**asdict(one), "hot": one.hot} for one in merged.keys]
    return {"at": merged.at, "processes": merged.processes, "keys": keys}


def _print(merged: Merged) -> None:
    if not merged.keys:
        click.echo("no key is asked for just now" if merged.processes else _NOBODY)
    for one in merged.keys:
        since = "" if one.since is None else f", hot for {max(merged.at - one.since, 0):.0f} s"
        click.echo(
            f"{safe(one.name)}: {one.estimate:,} (+{one.error:,}) calls a second, {one.reads:,} reads, "
            f"{one.writes:,} writes{since}"
        )


def _print_server(keys: list[ServerKey], as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps([one._asdict() for one in keys]))
        return
    for one in keys:
        if one.counter is not None:
            said = f"counter {one.counter}"
        else:
            said = f"{one.cpu or 0:.1%} of the time, {one.net or 0:.1%} of the bytes"
        click.echo(f"{safe(one.key)}: {said}")


def safe(name: str) -> str:
    """Names are others' text: no control sequences reach the terminal."""
    return "".join(sign if sign.isprintable() else "\ufffd" for sign in name)


def _live(look: Any, every: float) -> None:
    from rich.live import Live

    merged = look()
    with Live(table(merged), auto_refresh=False, screen=True) as live:
        try:
            while True:
                time.sleep(every)
                live.update(table(look()), refresh=True)
        except KeyboardInterrupt:
            return


def table(merged: Merged) -> Table:
    """What a look shows."""
    from rich.table import Table
    from rich.text import Text

    title = f"{merged.processes} processes count" if merged.processes else _NOBODY
    shown = Table("key", title=title, expand=True)
    for head in ("calls/s", "up to", "reads", "writes", "hot for"):
        shown.add_column(head, justify="right")
    for one in merged.keys:
        since = "" if one.since is None else f"{max(merged.at - one.since, 0):.0f} s"
        figures = (one.estimate, one.estimate + one.error, one.reads, one.writes)
        name = Text(safe(one.name))  # no markup
        shown.add_row(
            name, *[f"{figure:,}" for figure in figures], since, style="bold" if one.hot else ""
        )
    return shown
