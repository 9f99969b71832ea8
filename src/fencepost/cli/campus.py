"""Options and settings shared by the commands that work on campus, the bundled web application."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from fencepost.errors import Refused

if TYPE_CHECKING:
    from fencepost.campus.settings import Settings

F = TypeVar("F", bound=Callable[..., Any])

_OPTIONS = [
    click.option(
        "--data",
        type=click.Path(file_okay=False, path_type=Path),
        default=Path(".data"),
        show_default=True,
        envvar="FENCEPOST_DATA",
        show_envvar=True,
        help="Data directory.",
    ),
    click.option(
        "--url",
        envvar="FENCEPOST_URL",
        show_envvar=True,
        help="Redis or Valkey URL. Defaults to an embedded server in the data directory.",
    ),
    click.option(
        "--database",
        envvar="FENCEPOST_DATABASE",
        show_envvar=True,
        help="SQLAlchemy URL. Defaults to a SQLite file in the data directory.",
    ),
    click.option(
        "--namespace",
        envvar="FENCEPOST_NAMESPACE",
        default="campus",
        show_default=True,
        show_envvar=True,
        help="Key prefix that separates installations on the same server.",
    ),
]


def installation_options(command: F) -> F:
    """Add the options that select a campus installation to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def make_settings(**options: Any) -> Settings:
    """Build the settings from command options. An invalid value becomes a one-line error."""
    try:
        from fencepost.campus.settings import Settings
    except ImportError as error:
        raise missing_extras_error(error) from error
    overrides = {name: value for name, value in options.items() if value not in (None, "")}
    try:
        return Settings(**overrides)
    except Refused as error:
        raise click.ClickException(str(error)) from error


def missing_extras_error(error: ImportError) -> click.ClickException:
    """Return the error that names the extras which campus needs."""
    extras = "campus,cli,embedded,prometheus,sql"
    return click.ClickException(f"{error}; campus needs these extras: fencepost[{extras}]")
