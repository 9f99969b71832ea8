"""The ``fencepost`` command and its subcommands."""

from __future__ import annotations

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
from fencepost.cli.leaders import leaders
from fencepost.cli.likes import likes
from fencepost.cli.locks import locks
from fencepost.cli.output import printable
from fencepost.cli.quorum import quorum
from fencepost.cli.record import record
from fencepost.cli.serve import serve
from fencepost.cli.simulate import simulate
from fencepost.cli.top import top


class _MainGroup(click.Group):
    """Escapes control characters in the errors of all subcommands, which may quote user input."""

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except click.ClickException as error:
            error.message = "\n".join(map(printable, error.message.split("\n")))  # type: ignore[misc]
            raise


@click.group(cls=_MainGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="fencepost")
def main() -> None:
    """Caching and coordination on Redis or Valkey."""


main.add_command(serve)
main.add_command(likes)
main.add_command(locks)
main.add_command(leaders)
main.add_command(quorum)
main.add_command(jobs)
main.add_command(explore)
main.add_command(lab)
main.add_command(simulate)
main.add_command(record)
main.add_command(doctor)
main.add_command(top)
main.add_command(backup)
main.add_command(restore)
main.add_command(db)
db.add_command(copy)
main.add_command(reshard)
main.add_command(cache)
main.add_command(dashboard)
