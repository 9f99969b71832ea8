"""``fencepost db``: manage fencepost's SQL tables."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
lazy from sqlalchemy import Engine

from fencepost._core.typed import service_url
from fencepost.cli.campus import installation_options, make_settings
from fencepost.cli.output import echo, log_to_stderr, printable
from fencepost.cli.params import URL, data_option, setting
from fencepost.doctor import schemas
from fencepost.errors import FencepostError
from fencepost.server import installation
from fencepost.server.directory import check_format
lazy from fencepost.sql.migrations import SchemaStatus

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
    type=click.Choice(list(schemas.ALL_SCHEMAS)),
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
    If the role may not create the tables of reactions, they are skipped with a warning, unless
    --schema names them.
    """
    with reported_errors():
        from fencepost.sql import urls

        url = database or default_database(data)
        if url is None:
            raise click.UsageError(f"{data} contains no database; pass --database or --data")
        urls.with_engine(url, lambda engine: _upgrade(engine, names, campus, sql), read_only=sql)


def _upgrade(engine: Engine, names: tuple[str, ...], campus: bool, sql: bool) -> None:
    from fencepost.sql import migrations
    from fencepost.sql.migrations import runner

    with engine.connect() as connection:
        selected = set(names or schemas.SCHEMA_MODULES.keys() - schemas.CAMPUS_SCHEMAS)
        needs_campus = campus or "campus" in names or "details" in names or "ends" in names
        if needs_campus or (not names and "campus" in schemas.installed_schemas(connection)):
            selected |= schemas.CAMPUS_SCHEMAS
        required = [schemas.load_schema(name) for name in schemas.ALL_SCHEMAS if name in selected]
        statuses = [schema.status(connection) for schema in required]
        unrequested = () if names else map(schemas.load_schema, schemas.OPTIONAL_SCHEMAS)
        extras = {
            schema: status
            for schema in unrequested
            if (status := runner.status_if_allowed(connection, schema))
        }
    if sql:
        click.echo(migrations.upgrade_sql(engine, *required, *extras) or "-- Nothing to upgrade.")
        return
    migrations.upgrade(engine, *required, strict=True)
    for status in statuses:
        _report(status)
    for schema, status in extras.items():
        with runner.skip_if_denied(schema):
            migrations.upgrade(engine, schema, strict=True)
            _report(status)


def _report(before: SchemaStatus) -> None:
    action = "up to date" if before.current else "upgraded" if before.installed else "created"
    if before.installed and before.absent:
        action = f"added {', '.join(before.absent)}, on which the application needs privileges"
    revision = before.revision if before.is_ahead else before.head
    echo(f"{before.name}: {action} (revision {revision})")


@db.command()
@click.argument("target", envvar="FENCEPOST_TARGET", type=service_url)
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
    url = installation.masked(target)
    echo(f"The copy is complete. To use it, start campus with FENCEPOST_DATABASE={url}")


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
