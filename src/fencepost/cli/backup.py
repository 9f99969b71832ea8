"""``fencepost backup`` and ``fencepost restore``."""

from __future__ import annotations

import os
from pathlib import Path

import click

from fencepost.cli.db import reported_errors
from fencepost.cli.output import echo
from fencepost.cli.params import data_option


@click.command()
@click.argument("archive", type=click.Path(dir_okay=False, path_type=Path))
@data_option
def backup(archive: Path, data: Path) -> None:
    """Copy an embedded installation to the new ZIP file ARCHIVE.

    The service can keep running. The backup holds the embedded server's data, the SQLite databases
    in the data folder and the session key, with every change acknowledged before it began.
    """
    _require_embedded(data)
    with reported_errors():
        from fencepost.server import backup as backups

        names = backups.backup(data, archive)
    echo(f"Wrote {archive} ({archive.stat().st_size:,} bytes): {', '.join(names)}")
    if not backups.sqlite_files(data):
        echo(f"{data} contains no SQLite database. Back up any SQL data separately.", err=True)


@click.command()
@click.argument("archive", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@data_option
@click.option("--force", is_flag=True, help="Replace existing data, keeping it in a subfolder.")
def restore(archive: Path, data: Path, force: bool) -> None:
    """Restore the data folder from ARCHIVE. Stop the service first."""
    with reported_errors():
        from fencepost.server import restore as restores

        previous = restores.restore(archive, data, force=force)
    echo(f"Restored {data} from {archive}")
    if previous is not None:
        echo(f"The replaced data is in {previous}. Delete it when you no longer need it.")


def _require_embedded(data: Path) -> None:
    """Reject a backup that would silently leave out the data that the service really uses."""
    from fencepost.server.backup import sqlite_files

    database = os.environ.get("FENCEPOST_DATABASE", "")
    file = Path(database.partition(":///")[2].partition("?")[0]).resolve()
    if os.environ.get("FENCEPOST_URL"):
        variable = "FENCEPOST_URL"
    elif database and file not in sqlite_files(data.resolve()):
        variable = "FENCEPOST_DATABASE"
    else:
        return
    raise click.ClickException(
        f"{variable} points outside the data folder, so this backup would be incomplete. Run "
        "`fencepost likes drain` and then your database's backup tool (see docs/operations.md), "
        "or unset the variable to back up only the folder."
    )
