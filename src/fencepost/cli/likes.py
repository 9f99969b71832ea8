"""``fencepost likes``: inspect, flush, audit and repair a like cache."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from fencepost.cli.campus import installation_options
from fencepost.cli.likes_runner import call, flusher, run_command
from fencepost.cli.log import log_to_stderr
from fencepost.cli.output import echo, echo_json
from fencepost.cli.params import DURATION
from fencepost.errors import FencepostError

if TYPE_CHECKING:
    from fencepost.cli.likes_runner import AnyLikes
    from fencepost.likes import AuditReport

_sample_option = click.option(
    "--sample",
    type=click.IntRange(1),
    help="Check this many random items, plus some with pending changes, instead of all.",
)


@click.group()
def likes() -> None:
    """Inspect, flush, audit and repair likes.

    The commands work on campus, the bundled service, unless --app names your own like cache.
    """


def _common_options(command: Any) -> Any:
    app = click.option(
        "--app",
        help="package.module:name of a Likes or AsyncLikes object, or of a function that returns "
        "one or a context manager for one.",
    )
    as_json = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
    return installation_options(as_json(app(command)))


@likes.command()
@_common_options
def status(as_json: bool, **options: Any) -> None:
    """Show the number and the age of the changes that are not yet in SQL."""

    async def run(cache: AnyLikes) -> int:
        backlog = await call(cache.backlog)
        qualifier = "at least " if backlog.items > 1000 else ""
        _print(
            as_json,
            backlog,
            f"{backlog.items} items have {qualifier}{backlog.changes} pending changes; "
            f"the oldest is {backlog.oldest:.1f} s old"
            if backlog.items
            else f"no pending changes {_location(cache)}",
        )
        return 0

    run_command(run, options)


@likes.command()
@_common_options
@click.option(
    "--limit",
    "--most",
    "limit",
    type=click.IntRange(1, 10_000),
    default=20,
    show_default=True,
    help="Maximum number of changes to list.",
)
def poison(limit: int, as_json: bool, **options: Any) -> None:
    """List the likes and unlikes that the database rejected, newest first."""

    async def run(cache: AnyLikes) -> int:
        changes = await call(cache.poison, limit)
        lines = [
            f"{datetime.fromtimestamp(change.at, UTC):%Y-%m-%d %H:%M:%S}Z  "
            f"{'like' if change.liked else 'unlike'} of item {change.item} "
            f"by user {change.user}: {change.reason}"
            for change in changes
        ] or [f"no rejected changes {_location(cache)}"]
        _print(as_json, changes, *lines)
        return 0

    run_command(run, options)


@likes.command()
@_common_options
@click.option("--within", type=DURATION, default=30.0, show_default=True, help="Time limit.")
def drain(within: float, as_json: bool, **options: Any) -> None:
    """Flush all pending changes to SQL now. Exits 1 if any remain."""

    async def run(cache: AnyLikes) -> int:
        log_to_stderr()  # Failed flushes are logged, not raised.
        before = (await call(cache.backlog)).items

        async def describe() -> str:
            return f"{(await call(cache.backlog)).items} of {before} items are left"

        async with _progress(as_json, describe):
            left = await call(cache.drain, within)
        summary = f"{before} items were pending {_location(cache)}; {left} are left"
        _print(as_json, {"waited": before, "left": left}, summary)
        return 1 if left else 0

    run_command(run, options)


@likes.command()
@_common_options
@click.option(
    "--drain",
    "seconds",
    type=DURATION,
    default=5.0,
    show_default=True,
    help="Time limit for the final flush.",
)
def flush(seconds: float, as_json: bool, **options: Any) -> None:
    """Run a flusher until SIGTERM or Ctrl-C. Any number can run at once."""

    async def run(cache: AnyLikes) -> int:
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        log_to_stderr()
        echo(f"flushing {cache.name!r}; stop with Ctrl-C or SIGTERM", err=True)
        async with flusher(cache, seconds):
            await stop.wait()
            echo("stopping after a final flush", err=True)
        left, stats = (await call(cache.backlog)).items, cache.stats()
        saved = stats["entries"] - stats["stuck"]
        summary = f"flushed {saved} changes; {left} items are left in the journal"
        _print(as_json, {**stats, "left": left}, summary)
        return 1 if left else 0

    run_command(run, options)


@likes.command()
@_common_options
@click.confirmation_option(prompt="Save all pending and future likes to this database?")
def adopt(as_json: bool, **options: Any) -> None:
    """Move the journal and its pending changes to this database.

    Processes that use the former database are rejected from then on.
    """

    async def run(cache: AnyLikes) -> int:
        await call(cache.adopt_database)
        items = (await call(cache.backlog)).items
        summary = f"adopted the database {_location(cache)}; {items} items are pending"
        _print(as_json, {"pending": items}, summary)
        return 0

    run_command(run, options)


@likes.command()
@_common_options
@_sample_option
def audit(sample: int | None, as_json: bool, **options: Any) -> None:
    """Compare cached likes, SQL rows and counts. Exits 1 if they differ."""
    _compare(sample, as_json, options, fix=False)


@likes.command()
@_common_options
@_sample_option
def repair(sample: int | None, as_json: bool, **options: Any) -> None:
    """Find and repair differences between cached likes, SQL rows and counts."""
    _compare(sample, as_json, options, fix=True)


def _compare(sample: int | None, as_json: bool, options: dict[str, Any], *, fix: bool) -> None:
    async def run(cache: AnyLikes) -> int:
        compared = 0

        def record(count: int) -> None:
            nonlocal compared
            compared = count

        async def describe() -> str:
            return f"{compared} items compared"

        async with _progress(as_json, describe):
            report: AuditReport = await call(
                cache.repair if fix else cache.audit, sample, progress=record
            )
        lines = [
            f"{diff.item}  {diff.kind}: expected {diff.expected}, found {diff.found}  ({diff.explanation})"
            for diff in report.differences
        ]
        summary = f"{report.items} items compared, {len(lines)} differences found"
        if fix and lines:
            summary += " and repaired"
        if not report.items:
            summary += f" {_location(cache)}"
        _print(as_json, report, *lines, summary)
        return 1 if lines and not fix else 0

    run_command(run, options)


@contextlib.asynccontextmanager
async def _progress(quiet: bool, describe: Callable[[], Awaitable[str]]) -> AsyncIterator[None]:
    """Update a progress line twice per second, if stderr is a terminal."""
    if quiet or not sys.stderr.isatty():
        yield
        return

    async def update() -> None:
        while True:
            await asyncio.sleep(0.5)
            click.echo(f"\r\x1b[K{await describe()} …", nl=False, err=True)

    task = asyncio.create_task(update())
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError, FencepostError):
            await task
        click.echo("\r\x1b[K", nl=False, err=True)


def _location(cache: AnyLikes) -> str:
    return f"for {cache.name!r} in namespace {cache.namespace!r}"


def _print(as_json: bool, value: object, *lines: str) -> None:
    if as_json:
        echo_json(value)
    else:
        for line in lines:
            echo(line)
