"""``fencepost explore``: search the scenarios in a file, or replay one schedule."""

import contextlib
import json
import shlex
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import click
from rich.markup import escape
lazy from rich.console import Console

from fencepost.cli.output import echo, echo_json, printable
from fencepost.cli.params import LocalPath
from fencepost.errors import FencepostError
lazy from fencepost import testing
lazy from fencepost.testing.explorer.explore import ScenarioFactory

_PASSED, _FAILED, _INCOMPLETE = "[bold green]✓[/]", "[bold red]✗[/]", "[bold yellow]~[/]"
_LOG_INTERVAL = 5.0  # Seconds between progress lines when stderr is not a terminal.


@click.command()
@click.argument("file", type=LocalPath(exists=True, dir_okay=False, path_type=Path))
@click.option("--only", "names", multiple=True, help="Run only this scenario. May be repeated.")
@click.option("--replay", "schedule", help="Run one schedule from a report instead of searching.")
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=400_000,
    help="Maximum number of states or schedules per scenario.",
)
@click.option(
    "--search",
    type=click.Choice(["graph", "re-execution", "every-schedule"]),
    default="graph",
    help="Search a state graph, or execute whole schedules with or without partial-order reduction.",
)
@click.option(
    "--preemptions",
    type=click.IntRange(0),
    help="Maximum number of switches away from a runnable actor per schedule.",
)
@click.option(
    "--walks",
    type=click.IntRange(0),
    default=0,
    show_default=False,
    help="Random schedules to run after an incomplete search.",
)
@click.option("--seed", type=int, default=0, help="Random seed for --walks.")
@click.option("--list", "listing", is_flag=True, help="List the scenarios without running them.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per scenario.")
def explore(
    file: Path,
    names: tuple[str, ...],
    schedule: str | None,
    listing: bool,
    as_json: bool,
    search: str,
    preemptions: int | None,
    **bounds: Any,
) -> None:
    """Run the scenarios in FILE in every interleaving, on a private server.

    Exits 1 if a check fails, and prints the failing schedule for use with --replay.
    """
    chosen = _choose(file, names)
    if listing:
        for name in chosen:
            echo(name)
        return
    if schedule is not None and len(chosen) > 1:
        raise click.UsageError(
            f"--replay needs a single scenario; choose with --only {', --only '.join(chosen)}"
        )
    console = Console(highlight=False, soft_wrap=True)
    has_failed = False
    try:
        with testing.ScratchServer() as server:
            for name, make in chosen.items():
                scenario = make()
                if schedule is not None:
                    done = testing.replay(scenario, schedule, server=server, live=search != "graph")
                    _print_replay(console, name, done, as_json)
                    has_failed |= bool(done.violation)
                    continue
                run = _search_function(search, bounds)
                if preemptions is not None:
                    scenario.preemptions = preemptions
                with _progress(printable(name), quiet=as_json) as display:
                    report = run(scenario, server=server, progress=display)
                _print_report(console, file, name, report, as_json)
                has_failed |= report.finding is not None
    except NotImplementedError as error:  # The scenario needs re-execution.
        raise click.ClickException(f"{name}: {error}: --search re-execution") from error
    except testing.UndeclaredKey as error:
        raise click.ClickException(printable(f"{name}: {error}")) from error
    except (FencepostError, testing.PlayError) as error:
        raise click.ClickException(str(error)) from error
    if has_failed:
        raise SystemExit(1)


def _choose(file: Path, names: tuple[str, ...]) -> dict[str, ScenarioFactory]:
    from fencepost.testing.explorer.explore import load

    try:
        available = load(file)
    except (FencepostError, ImportError) as error:
        raise click.ClickException(f"{file}: {error}") from error
    if unknown := [name for name in names if name not in available]:
        raise click.ClickException(
            f"unknown scenario {', '.join(unknown)}; {file} defines {', '.join(available)}"
        )
    return {name: available[name] for name in names or available}


def _search_function(search: str, bounds: dict[str, Any]) -> Callable[..., testing.Report]:
    if search == "graph":
        return partial(testing.explore, **bounds)
    return partial(testing.reexecute, limit=bounds["limit"], reduce=search == "re-execution")


def _print_report(
    console: Console, file: Path, name: str, report: testing.Report, as_json: bool
) -> None:
    if as_json:
        click.echo(json.dumps({"scenario": name, **_as_dict(report)}))
        return
    sign = _PASSED if report.complete else _INCOMPLETE
    console.print(f"{_FAILED if report.finding else sign} {_bold(name)}  {report}")
    if report.finding is not None:
        for line in f"  {report.finding}".split("\n"):
            echo(line)
        search = ["--search", "re-execution"] if report.search == "re-execution" else []
        command = ["fencepost", "explore", str(file), "--only", name, *search]
        again = shlex.join([*command, "--replay", report.finding.schedule])
        echo(f"  replay: {again}")


def _bold(name: str) -> str:
    return f"[bold]{escape(printable(name))}[/]"


@contextlib.contextmanager
def _progress(name: str, *, quiet: bool) -> Iterator[Callable[[testing.Progress], None]]:
    """Show progress on stderr, in place on a terminal and as periodic lines elsewhere."""
    console = Console(stderr=True, highlight=False, soft_wrap=True, quiet=quiet)
    next_line = _LOG_INTERVAL

    def update(progress: testing.Progress) -> None:
        nonlocal next_line
        line = f"{name}: {progress.search}, {progress}"
        if console.is_terminal:
            status.update(escape(line))
        elif progress.seconds >= next_line:
            next_line = progress.seconds + _LOG_INTERVAL
            console.print(line, markup=False)

    with console.status(f"{escape(name)} …") as status:
        yield update


def _print_replay(console: Console, name: str, done: testing.Replayed, as_json: bool) -> None:
    results = {actor: repr(result) for actor, result in done.view.results.items()}
    keys = {key: repr(stored.value) for key, stored in done.view.keys.items()}
    if as_json:
        document = {
            "scenario": name,
            "told": done.schedule,
            "wrong": done.violation,
            "results": results,
            "keys": keys,
            # The two fields above hold Python reprs, which existing consumers parse.
            "result_values": dict(done.view.results),
            "key_values": {key: stored.value for key, stored in done.view.keys.items()},
        }
        echo_json(document)
        return
    console.print(f"{_FAILED if done.violation else _PASSED} {_bold(name)}", end="  ")
    echo(done.violation or "no violation")
    for title, section in (("steps", {"": done.schedule}), ("results", results), ("server", keys)):
        for key, text in section.items():
            echo(f"  {title:8}{key and key + ' '}{text}")


def _as_dict(report: testing.Report) -> dict[str, Any]:
    finding = report.finding
    return {
        "search": report.search,
        "states": report.states,
        "transitions": report.transitions,
        "schedules": report.schedules,
        "bounded_by": report.bounded_by,
        "seconds": round(report.seconds, 3),
        "wrong": finding.message if finding else "",
        "schedule": finding.schedule if finding else "",
    }
