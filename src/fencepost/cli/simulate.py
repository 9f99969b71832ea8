"""``fencepost simulate``: compare eviction policies on a trace of keys."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import click

from fencepost.cli.output import echo, printable
from fencepost.cli.params import LocalPath
from fencepost.errors import Refused
from fencepost.local import simulate as engine
from fencepost.local.trace import Format, read_trace

_WIDTH = 40  # The length of a bar at 100%.


@click.command()
@click.argument("trace", type=LocalPath(allow_dash=True))
@click.option(
    "--policy",
    "policies",
    multiple=True,
    help="Policy to test: s3fifo, lru, lfu or wtinylfu. May be repeated. Default: all.",
)
@click.option(
    "--size", "sizes", multiple=True,
    help="Cache size in entries, or as a percentage of the keys. May be repeated. Default: 0.5% to 40%.",
)  # fmt: skip
@click.option(
    "--format", "kind", type=click.Choice(["text", "u32le", "csv"]),
    help="One key per line, 4 bytes per key, or a delimited table. Default: detected.",
)  # fmt: skip
@click.option(
    "--column", help="The table column with the keys: its name, or its index starting at 0."
)
@click.option(
    "--sampled", type=click.FloatRange(0, 1, min_open=True), default=1.0, show_default=True,
    help="Fraction of the keys in the trace, as given to `fencepost record --rate`.",
)  # fmt: skip
@click.option(
    "--requests", type=click.IntRange(1),
    help="Total requests before sampling, as printed by `fencepost record`. Improves the estimate.",
)  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def simulate(
    trace: str,
    policies: tuple[str, ...],
    sizes: tuple[str, ...],
    kind: Format | None,
    column: str | None,
    sampled: float,
    requests: int | None,
    as_json: bool,
) -> None:
    """Compare eviction policies and cache sizes on the keys in TRACE.

    TRACE is a file, optionally compressed as .gz or .xz, or - for standard input. The results
    include "belady", the optimal policy that knows all future requests.
    """
    try:
        keys = read_trace(
            trace, kind, column, lambda message: echo(f"Warning: {message}", err=True)
        )
        distinct = len(set(keys))
        show_progress = sys.stderr.isatty() and not as_json

        def progress(policy: str, size: int) -> None:
            if show_progress:
                click.echo(f"\r\x1b[K{policy} at {size:,} …", nl=False, err=True)

        result = engine.simulate(
            keys,
            policies,
            [_size(text, distinct, sampled) for text in sizes],
            sampled,
            requests,
            progress,
        )
        if show_progress:
            click.echo("\r\x1b[K", nl=False, err=True)
    except (Refused, OSError) as error:
        raise click.ClickException(printable(error)) from error
    policy, size, reason = result.recommend()
    if as_json:
        click.echo(
            json.dumps(
                {
                    "requests": result.requests,
                    "keys": result.keys,
                    "sampled": result.sampled,
                    "ceiling": result.ceiling,
                    "ratios": result.ratios,
                    "recommended": {"policy": policy, "size": size, "reason": reason},
                }
            )
        )
        return
    name = "stdin" if trace == "-" else printable(Path(trace).name)
    click.echo(
        f"{name}: {result.requests:,} requests for {result.keys:,} keys; "
        f"at most {result.ceiling:.1%} can hit\n"
    )
    for entries, row in result.ratios.items():
        click.echo(f"{entries:,} entries")
        for label, hit in row.items():
            bar = "█" * round(hit * _WIDTH)
            click.echo(f"  {label:9} {hit:6.1%}  {bar.ljust(_WIDTH, '·')}")
    click.echo(f'\nRecommended: LocalCache({size}, policy="{policy}")')
    for line in reason.split("; "):
        click.echo(f"  - {line}")


def _size(text: str, keys: int, sampled: float) -> int:
    is_percentage = text.endswith("%")
    try:
        number = float(text.rstrip("%"))
        size = round(number / 100 * keys / sampled) if is_percentage else round(number)
    except (ValueError, OverflowError):
        size = 0
    if size < 1:
        raise click.UsageError(
            f"--size must be a positive number of entries or a percentage like 10%, got {text!r}"
        )
    return size
