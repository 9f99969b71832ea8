"""Options and settings shared by the commands that work on campus, the bundled web application."""

from collections.abc import Callable
from typing import Any

import click

from fencepost.cli.params import URL, data_option, setting
from fencepost.errors import FencepostError
lazy from fencepost.campus.settings import Settings

_OPTIONS = [
    data_option,
    setting(
        "--url",
        **URL,
        help="Redis or Valkey URL, or `embedded`. Defaults to the server that the data folder last"
        " used, and at first to an embedded one.",
    ),
    setting(
        "--database",
        **URL,
        help="SQLAlchemy URL. Defaults to the database that the data folder last used, and at first"
        " to a SQLite file in it.",
    ),
    setting(
        "--namespace",
        show_default="that of the data folder, or campus",
        help="Key prefix that separates installations on the same server.",
    ),
]


def installation_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options that select a campus installation to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def make_settings(**options: Any) -> Settings:
    """Build the settings from command options. An invalid value becomes a one-line error."""
    try:
        from fencepost.campus.connections import load_settings
    except ImportError as error:
        raise missing_extras_error(error) from error
    overrides = {name: value for name, value in options.items() if value not in (None, "")}
    try:
        return load_settings(**overrides)
    except FencepostError as error:
        raise click.ClickException(str(error)) from error


def missing_extras_error(error: ImportError) -> click.ClickException:
    """Return the error that names the one extra with all that campus needs."""
    return click.ClickException(f"{error}; to use campus, install fencepost[serve]")
