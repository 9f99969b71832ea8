"""The ``fencepost`` command and its subcommands."""

from __future__ import annotations

import difflib
import os
from typing import Any

import click

from fencepost import __version__
from fencepost.cli.backup import backup, restore
from fencepost.cli.cache import cache
from fencepost.cli.dashboard import dashboard
from fencepost.cli.db import db
from fencepost.cli.doctor import doctor
from fencepost.cli.explore import explore
from fencepost.cli.growth import copy, reshard
from fencepost.cli.jobs import jobs
from fencepost.cli.lab import lab
from fencepost.cli.likes import likes
from fencepost.cli.locks import leaders, locks
from fencepost.cli.output import printable
from fencepost.cli.params import PREFIX, VARIABLES
from fencepost.cli.quorum import quorum
from fencepost.cli.record import record
from fencepost.cli.serve import serve
from fencepost.cli.simulate import simulate
from fencepost.cli.top import top
from fencepost.observe import log


class _MainGroup(click.Group):
    """Escapes control characters in the errors of all subcommands, which may quote user input."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except click.ClickException as error:
            error.message = "\n".join(map(printable, error.message.split("\n")))  # type: ignore[misc]
            raise


_SETTINGS = {"help_option_names": ["-h", "--help"], "show_default": True}


@click.group(cls=_MainGroup, context_settings=_SETTINGS)
@click.version_option(__version__, prog_name="fencepost")
def main() -> None:
    """Caching and coordination on Redis or Valkey."""
    for name, value in os.environ.items():
        if name == "FENCEPOST_NAMESPACE" and value != value.strip():
            log.warning("%s=%r includes white space, which is part of the namespace", name, value)
        elif name.startswith(PREFIX) and (suffix := name.removeprefix(PREFIX)) not in VARIABLES:
            for meant in difflib.get_close_matches(suffix, VARIABLES, 1, 0.75):
                if PREFIX + meant not in os.environ:
                    log.warning("%r is not a setting; did you mean %s%s?", name, PREFIX, meant)


db.add_command(copy)
for command in (backup, cache, dashboard, db, doctor, explore, jobs, lab, leaders, likes, locks):
    main.add_command(command)
for command in (quorum, record, reshard, restore, serve, simulate, top):
    main.add_command(command)
