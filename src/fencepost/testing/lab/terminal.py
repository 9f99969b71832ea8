"""Print lab results in a terminal."""

from collections.abc import Sequence
from itertools import cycle

from rich import box
from rich.console import Console, Group
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from fencepost.testing.lab.story import Performed, Story

_KINDS = {"usual": "common design", "fix": "common fix", "ours": "fencepost", "peer": "library"}
_COLOURS = ("cyan", "magenta", "yellow", "blue", "green", "bright_cyan", "bright_magenta")


def show(console: Console, story: Story, columns: Sequence[Performed]) -> None:
    """Print a race's designs side by side."""
    title = Text.assemble((story.title, "bold"), (f"   {story.name} {story.race}", "dim"))
    console.print(Padding(Group(title, Text(story.sense, "dim")), (1, 1, 0, 1)))
    table = Table(box=box.ROUNDED, expand=True, padding=(0, 1), show_lines=False)
    for result in columns:
        heading = Text(_KINDS[result.column.kind], "bold" if result.column.kind == "ours" else "")
        table.add_column(
            Group(heading, Text(f"{result.column.title} ({result.column.by})", "dim")), ratio=1
        )
    table.add_row(*map(_schedule, columns))
    table.add_section()
    table.add_row(*map(_verdict, columns))
    console.print(table)


def _schedule(result: Performed) -> Text:
    """Format one step per line, coloured by actor."""
    text = Text()
    actors = dict.fromkeys(beat.actor for beat in result.beats[1:])
    colours = dict(zip(actors, cycle(_COLOURS)))
    width = max(len(beat.actor) for beat in result.beats)
    for number, beat in enumerate(result.beats[1:], 1):
        is_fault = beat.step == "crash" or beat.actor == "world"
        text.append(f"{number:2} ", "dim")
        text.append(f"{beat.actor:{width}} ", "bold red" if is_fault else colours[beat.actor])
        text.append(f"{beat.step}\n")
    return text


def _verdict(result: Performed) -> Text:
    sign = ("✓ ", "bold green") if result.verdict.holds else ("✗ ", "bold red")
    return Text.assemble(sign, (result.verdict.text, sign[1].removeprefix("bold ")))


def show_summary(console: Console, story: Story, columns: Sequence[Performed]) -> None:
    """Print one line per design, followed by its schedule if it failed."""
    for result in columns:
        sign = "[bold green]✓[/]" if result.verdict.holds else "[bold red]✗[/]"
        console.print(f"{sign} [bold]{story.name}[/] [dim]{story.race}[/]  ", end="")
        console.print(f"{result.column.title}: {result.verdict.text}", markup=False)
        if not result.verdict.holds:
            console.print(f"    {result.column.schedule}", style="dim", markup=False)
