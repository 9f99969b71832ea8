"""``fencepost db``: manage fencepost's SQL tables."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from fencepost.cli.output import echo, printable
from fencepost.cli.params import URL, data_option, setting
from fencepost.doctor.schemas import ALL_SCHEMAS, CAMPUS_SCHEMAS, installed_schemas, load_schema
from fencepost.errors import FencepostError
from fencepost.server import installation
from fencepost.server.format import check_format

if TYPE_CHECKING:
    from sqlalchemy import Engine

database_option = setting(
    "--database", **URL, help="A SQLAlchemy URL. The default is the database of the data folder."
)


@click.group()
def db() -> None:
    """Manage fencepost's SQL tables."""


@db.command()
@database_option
@data_option
@click.option(
    "--schema",
    "names",
    type=click.Choice(list(ALL_SCHEMAS)),
    multiple=True,
    help="Upgrade only this group of tables. May be repeated.",
)
@click.option("--campus", is_flag=True, help="Also create the tables of `fencepost serve`.")
@click.option("--sql", is_flag=True, help="Print the pending statements instead of running them.")
def upgrade(
    database: str | None, data: Path, names: tuple[str, ...], campus: bool, sql: bool
) -> None:
    """Create or upgrade the fencepost_* tables, and those of campus if the database has them.

    It is safe to run this repeatedly or concurrently. With --sql the database is only read.
    """
    with reported_errors():
        from fencepost.sql import urls

        url = database or default_database(data)
        if url is None:
            raise click.UsageError(f"{data} contains no database; pass --database or --data")
        urls.with_engine(url, lambda engine: _upgrade(engine, names, campus, sql), read_only=sql)


def _upgrade(engine: Engine, names: tuple[str, ...], campus: bool, sql: bool) -> None:
    from fencepost.sql import migrations

    with engine.connect() as connection:
        selected = set(names or ALL_SCHEMAS.keys() - CAMPUS_SCHEMAS)
        needs_activities = "campus" in names or "details" in names
        if needs_activities or campus or (not names and "campus" in installed_schemas(connection)):
            selected |= CAMPUS_SCHEMAS
        schemas = [load_schema(name) for name in ALL_SCHEMAS if name in selected]
        statuses = [schema.status(connection) for schema in schemas]
    if sql:
        click.echo(migrations.upgrade_sql(engine, *schemas) or "-- Nothing to upgrade.")
        return
    migrations.upgrade(engine, *schemas, strict=True)
    for status in statuses:
        action = "up to date" if status.current else "upgraded" if status.installed else "created"
        if status.installed and status.absent:
            action = f"added {', '.join(status.absent)}, on which the application needs privileges"
        echo(f"{status.name}: {action} (revision {status.head})")


def default_database(data: Path) -> str | None:
    """Return the URL of the database that ``fencepost serve`` last used with ``data``, if any."""
    check_format(data)
    if url := installation.database_url(data):
        return url
    path = data / installation.CAMPUS_DATABASE
    return f"sqlite:///{path.absolute()}" if path.exists() else None


@contextlib.contextmanager
def reported_errors() -> Iterator[None]:
    """Turn expected errors into a one-line message and exit status 1."""
    try:
        yield
    except FencepostError as error:
        raise click.ClickException(printable(" ".join(str(error).split()))) from error
    except ModuleNotFoundError as error:
        raise click.ClickException(
            f"{error}; install the `sql` extra, or `serve` for campus"
        ) from error
