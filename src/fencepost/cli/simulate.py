"""``fencepost simulate``: compare eviction policies on a trace of keys."""

from pathlib import Path

import click

from fencepost.cli.output import echo, echo_json, printable, reported, show_progress
from fencepost.cli.params import LocalPath
from fencepost.cli.server import json_option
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
    help="One key per line, 4 bytes per key, or a delimited table. Default: by the file's name.",
)  # fmt: skip
@click.option(
    "--column",
    help="The name of the column with the keys, or its index from 0 if there is no header.",
)
@click.option(
    "--sampled",
    type=click.FloatRange(0, 1, min_open=True),
    default=1.0,
    help="Fraction of the keys in the trace, as given to `fencepost record --rate`.",
)
@click.option(
    "--requests", type=click.IntRange(1),
    help="Total requests before sampling, as printed by `fencepost record`. Improves the estimate.",
)  # fmt: skip
@json_option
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

    The recommended size is the smallest that gets 90% of the largest size's hits. The recommended
    policy is s3fifo, unless another gains over one percentage point.

    A table can use commas, semicolons, tabs, bars or spaces. Its keys come from the column named
    "key", or from --column, and its header must be the first row.
    """

    def progress(policy: str, size: int) -> None:
        show_progress(f"{policy} at {size:,}", quiet=as_json)

    with reported(OSError):
        keys = read_trace(trace, kind, column, lambda text: echo(f"Warning: {text}", err=True))
        distinct = len(set(keys))
        counts = [_size(text, distinct, sampled) for text in sizes]
        result = engine.simulate(keys, policies, counts, sampled, requests, progress)
    show_progress("", quiet=as_json)
    policy, size, reason = result.recommend()
    if as_json:
        fields = ("requests", "keys", "sampled", "ceiling", "ratios")
        summary = {name: getattr(result, name) for name in fields}
        echo_json({**summary, "recommended": {"policy": policy, "size": size, "reason": reason}})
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
    except ValueError, OverflowError:
        size = 0
    if size < 1:
        raise click.UsageError(
            f"--size must be a positive number of entries or a percentage like 10%, got {text!r}"
        )
    return size
