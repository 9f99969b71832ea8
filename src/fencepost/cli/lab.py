"""``fencepost lab``: demonstrate well-known races on a real server."""

import json
from pathlib import Path

import click

from fencepost.cli.output import echo
from fencepost.cli.params import LocalPath
from fencepost.errors import FencepostError
lazy from fencepost.testing.lab.story import Column, Performed, Story

_LIBRARY_ALIASES = {"dogpile": "dogpile.cache"}


@click.command()
@click.argument("names", metavar="[STORY]...", nargs=-1)
@click.option(
    "--against",
    "library",
    help="Test one library: redis-py, cashews, aiocache, dogpile, django-redis or arq.",
)
@click.option("--json", "as_json", is_flag=True, help="Print every step and its state as JSON.")
@click.option(
    "--html",
    "page",
    type=LocalPath(dir_okay=False, writable=True, path_type=Path),
    help="Write a self-contained page for stepping through the results.",
)
@click.option("--list", "listing", is_flag=True, help="List the races without running them.")
def lab(
    names: tuple[str, ...], library: str | None, as_json: bool, page: Path | None, listing: bool
) -> None:
    """Run each named race against a common design, a common fix and fencepost.

    All races run by default, on a private server. Exits 1 if fencepost fails a race, or if the
    library chosen with --against does.
    """
    library = _LIBRARY_ALIASES.get(library or "", library)
    stories = _choose(names, library)
    if listing:
        for story in stories.values():
            click.echo(f"{story.name:{max(map(len, stories))}} {story.title}")
        return
    from fencepost.testing.lab.page import as_data, render

    results = _run_stories(stories, library)
    if page is not None:
        try:
            page.write_text(render(as_data(results, stories)), encoding="utf-8")
        except OSError as error:
            raise click.FileError(str(page), error.strerror) from error
        echo(f"Wrote {page}. Open it in a browser.", err=as_json)
    if as_json:
        click.echo(json.dumps(as_data(results, stories), ensure_ascii=False, indent=2))
    elif page is None:
        _print(stories, results, library)
    performed = [result for columns in results.values() for result in columns]
    if any(not each.verdict.holds for each in performed if library or each.column.kind == "ours"):
        raise SystemExit(1)


def _choose(names: tuple[str, ...], library: str | None) -> dict[str, Story]:
    try:
        from fencepost.testing.lab.stories import STORIES
    except ImportError as error:
        raise click.ClickException(
            f"{error}; the lab needs the 'embedded' and 'sql' extras"
        ) from error
    if unknown := [name for name in names if name not in STORIES]:
        raise click.ClickException(f"unknown race {unknown[0]!r}; choose from {', '.join(STORIES)}")
    libraries = {
        name: {column.by for column in (*story.columns, *story.peers)}
        for name, story in STORIES.items()
    }
    if library is not None and not any(library in by for by in libraries.values()):
        available = sorted(set().union(*libraries.values()))
        raise click.UsageError(f"no adapter for {library!r}; choose from {', '.join(available)}")
    selected = [name for name, by in libraries.items() if library is None or library in by]
    if unsupported := [name for name in names if name not in selected]:
        raise click.UsageError(
            f"{library} is not tested in {', '.join(unsupported)}; choose from {', '.join(selected)}"
        )
    return {name: STORIES[name] for name in names or selected}


def _run_stories(stories: dict[str, Story], library: str | None) -> dict[str, list[Performed]]:
    from fencepost.testing import PlayError, ScratchServer
    from fencepost.testing.lab import run

    def wanted(column: Column) -> bool:
        return column.kind != "peer" if library is None else column.by == library

    results = {}
    try:
        with ScratchServer() as server:
            for name, story in stories.items():
                columns = run(story, server.url, wanted)
                if columns:
                    results[name] = columns
    except (FencepostError, PlayError) as error:
        raise click.ClickException(str(error)) from error
    return results


def _print(
    stories: dict[str, Story], results: dict[str, list[Performed]], library: str | None
) -> None:
    from rich.console import Console

    from fencepost.testing.lab import terminal

    console = Console(highlight=False)
    for name, columns in results.items():
        if library is None:
            terminal.show(console, stories[name], columns)
        else:
            terminal.show_summary(console, stories[name], columns)
    if library is not None:
        passed = [bool(each.verdict.holds) for columns in results.values() for each in columns]
        console.print(f"{sum(passed)} of {len(passed)} designs on {library} passed")
