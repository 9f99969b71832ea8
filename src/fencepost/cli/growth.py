"""``fencepost db copy`` and ``fencepost reshard``: outgrow the defaults of an installation."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from typing import Any

import click

from fencepost.cli.campus import installation_options, make_settings
from fencepost.cli.db import reported_errors
from fencepost.cli.log import log_to_stderr
from fencepost.cli.output import echo
from fencepost.cli.params import load_object
from fencepost.server.installation import masked


@click.command()
@click.argument("target", envvar="FENCEPOST_TARGET")
@installation_options
def copy(target: str, **options: Any) -> None:
    """Copy a stopped campus from SQLite to the empty PostgreSQL or MySQL database TARGET.

    The copy includes pending likes and id sequences, and every row is verified. The source stays
    complete and usable. Repeat the command if it is interrupted. To keep a password off the command
    line, put the URL in FENCEPOST_TARGET.
    """
    settings = make_settings(**options)
    log_to_stderr()
    with reported_errors():
        from fencepost.campus.copy import copy_database

        copy_database(settings, target, echo)
    echo(f"The copy is complete. To use it, start campus with FENCEPOST_DATABASE={masked(target)}")


@click.command()
@click.argument("shards", type=click.IntRange(1, 999))
@click.option(
    "--app",
    help="package.module:name of a like cache or a write-behind writer, or of a function that"
    " returns one or a context manager for one. The default is the like cache of campus.",
)
@installation_options
def reshard(shards: int, app: str | None, **options: Any) -> None:
    """Give a drained like cache or write-behind cache SHARDS shards.

    Processes with the old number get an error from then on. Repeat the command if it is interrupted.
    """

    async def change() -> str:
        from fencepost import resharding
        from fencepost.cache import WriteBehind
        from fencepost.likes import Likes

        async with contextlib.AsyncExitStack() as stack:
            if app is None:
                from fencepost.campus.flush import likes_of

                target: Any = likes_of(make_settings(**options))
            elif callable(target := load_object(app)):
                target = target()
            if inspect.isawaitable(target):
                target = await target
            if hasattr(target, "__aenter__"):
                target = await stack.enter_async_context(target)
            elif hasattr(target, "__enter__"):
                target = stack.enter_context(target)
            if isinstance(target, Likes | WriteBehind):
                await asyncio.to_thread(resharding.reshard, target, shards)
            else:
                await resharding.reshard_async(target, shards)
            return str(target.name)

    with reported_errors():
        name = asyncio.run(change())
    step = f"Start every process with shards={shards}" if app else "Restart every campus process"
    echo(f"{name!r} now has {shards} shards. {step}.")
