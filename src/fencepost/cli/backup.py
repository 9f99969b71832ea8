"""``fencepost backup`` and ``fencepost restore``."""

import os
import shlex
import sys
from pathlib import Path

import click

from fencepost._core import platforms
from fencepost._core.typed import service_url
from fencepost.cli.db import reported_errors
from fencepost.cli.output import echo
from fencepost.cli.params import LocalPath, data_option
from fencepost.server import installation

_LEFT_OUT = (
    "That leaves out what only Redis held: likes and write-behind values that had not reached SQL,"
    " queued and dead jobs, locks and cached values. Campus recovers its seat holds and reminders"
    " from SQL."
)


@click.command()
@click.argument("archive", type=LocalPath(dir_okay=False, path_type=Path))
@data_option
def backup(archive: Path, data: Path) -> None:
    """Copy an embedded installation to the new ZIP file ARCHIVE.

    The service can keep running. The backup holds the embedded server's data, the SQLite databases
    in the data folder and the session key, with every change acknowledged before it began.
    """
    with reported_errors():
        platforms.require_unix("fencepost backup")
        _require_embedded(data)
        from fencepost.server import backup as backups

        names = backups.backup(data, archive)
    echo(f"Wrote {archive} ({archive.stat().st_size:,} bytes): {', '.join(names)}")
    if not backups.sqlite_files(data):
        echo(f"{data} contains no SQLite database. Back up any SQL data separately.", err=True)


@click.command()
@click.argument("archive", type=LocalPath(exists=True, dir_okay=False, path_type=Path))
@data_option
@click.option("--force", is_flag=True, help="Replace existing data, keeping it in a subfolder.")
@click.option(
    "--sql-only",
    is_flag=True,
    help=f"Restore the SQLite databases and start with an empty server. {_LEFT_OUT}",
)
def restore(archive: Path, data: Path, force: bool, sql_only: bool) -> None:
    """Restore the data folder from ARCHIVE. Stop the service first.

    The command first verifies the checksums, that the folder is not in use, and that a server on
    this machine can read the Redis data. If none can, install the version that the message names,
    or pass --sql-only to leave out whatever only Redis held.
    """
    with reported_errors():
        platforms.require_unix("fencepost restore")
        from fencepost.server import restore as restores

        try:
            previous = restores.restore(archive, data, force=force, sql_only=sql_only)
        except restores.UnreadableSnapshot as error:
            offer = f"{error}.\nYou can restore the SQL part alone with --sql-only. {_LEFT_OUT}"
            if not sys.stdin.isatty():
                raise click.ClickException(offer) from error
            for line in offer.split("\n"):
                echo(line, err=True)
            sql_only = click.confirm("Restore the SQL part alone?", abort=True, err=True)
            previous = restores.restore(archive, data, force=force, sql_only=True)
    echo(f"Restored {data} from {archive}")
    if sql_only:
        echo(f"Only the SQL part was restored. {_LEFT_OUT}")
    if previous is not None:
        echo(
            f"The replaced data is in {previous}. "
            "Deleting it loses the changes that were made after the backup."
        )


def _require_embedded(data: Path) -> None:
    """Reject a backup that would silently leave out the data that the service really uses."""
    from fencepost.server.backup import sqlite_files

    record, files = installation.read(data), sqlite_files(data.resolve())

    def is_outside(database: str | None, base: Path) -> bool:
        path = (database or "").partition(":///")[2].partition("?")[0]
        return bool(database) and (base / path).resolve() not in files

    if os.environ.get("FENCEPOST_URL", "").strip() not in ("", installation.EMBEDDED):
        setting = "FENCEPOST_URL"
    elif is_outside(service_url(os.environ.get("FENCEPOST_DATABASE", "")), Path()):
        setting = "FENCEPOST_DATABASE"
    elif record.url:
        setting = f"The remembered server {record.url}"
    elif files and is_outside(record.database, data):  # The SQLite files are out of date.
        setting = f"The remembered database {record.database}"
    else:
        return
    run = "Run"
    if setting in os.environ:
        run = "If the folder's service does not use that variable, unset it. Otherwise run"
    raise click.ClickException(
        f"{setting} points outside the data folder, so this backup would be incomplete. {run} "
        "`fencepost likes drain --app MODULE:NAME` for each like cache (for campus, `fencepost likes "
        f"drain --data {shlex.quote(str(data))}`), and then your database's backup tool. That leaves "
        "out what only Redis holds, such as queued jobs (see docs/operations.md#backup-and-restore)."
    )
