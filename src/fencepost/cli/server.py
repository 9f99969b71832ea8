"""Options and error handling for the commands that query a server."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click
from click.core import ParameterSource

from fencepost import Client
from fencepost.cli.output import echo, printable
from fencepost.cli.params import URL, data_option, is_default, setting
from fencepost.errors import FencepostError, ServerError
from fencepost.server import installation
from fencepost.server.directory import server_folder
from fencepost.wire.config import parse_endpoint

T = TypeVar("T")

_DATA = "fencepost.data"

url_option = setting("--url", **URL, help="The Redis or Valkey URL.")
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
namespace_option = setting(
    "--namespace",
    default="fp",
    show_default="that of the data folder, or fp",
    help="The namespace of the application's clients.",
)


def server_options(command: Any) -> Any:
    """Add ``--url``, ``--data``, ``--namespace`` and ``--json`` to a command.

    The command receives no ``data``. If its ``url`` is None, ``with_client`` uses the data folder.
    """

    @functools.wraps(command)
    def with_data(*, url: str | None, data: Path, namespace: str, **options: Any) -> Any:
        click.get_current_context().meta[_DATA] = data
        url, namespace = resolve(url, data, namespace)
        return command(url=url, namespace=namespace, **options)

    return url_option(data_option(namespace_option(json_option(with_data))))


def resolve(url: str | None, data: Path, namespace: str) -> tuple[str | None, str]:
    """Return the URL and the namespace to use. The URL is None if the data folder decides."""
    url = None if url == installation.EMBEDDED else url
    if url and is_default("data") and not _records_server(data, url):
        return url, namespace  # A folder that happens to be here is another installation.
    source = click.get_current_context().get_parameter_source
    try:
        # The command line overrides the environment, except where that supplies a password.
        if (
            source("data") is ParameterSource.COMMANDLINE
            and source("url") is ParameterSource.ENVIRONMENT
            and server_folder(data)
            and not installation.read(data).url
        ):
            url = None
        if is_default("namespace"):
            namespace = installation.namespace_of(data) or namespace
    except (FencepostError, OSError) as error:
        raise click.ClickException(printable(error)) from error
    return url, namespace


def _records_server(data: Path, url: str) -> bool:
    """Return whether the data folder last used this server, with any credentials and options."""
    with contextlib.suppress(FencepostError):
        recorded = installation.read(data).url or ""
        if recorded == installation.masked(url):
            return True
        given, known = (str(parse_endpoint(each)) for each in (url, recorded))
        return given.replace("localhost", "127.0.0.1") == known.replace("localhost", "127.0.0.1")
    return False


def server_of(data: Path) -> str | Path:
    """Return the server URL that a data folder remembers, or the folder of its embedded server."""
    if server := installation.server_url(data) or server_folder(data.absolute()):
        return server
    raise click.UsageError(f"{data} contains no server; pass --url or --data, or set FENCEPOST_URL")


class ServerGroup(click.Group):
    """A command group whose options can appear before or after the subcommand."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        common = {name: param for param in self.params for name in param.opts}
        before, rest, remaining = list[str](), list[str](), iter(args)
        for arg in remaining:
            option = common.get(arg.partition("=")[0])
            if arg == "--":
                rest += [arg, *remaining]
            elif not isinstance(option, click.Option):
                rest.append(arg)
            elif option.is_flag or "=" in arg:
                before.append(arg)
            elif (value := next(remaining, None)) is not None:
                before += [arg, value]
            else:
                raise click.BadOptionUsage(arg, f"Option {arg!r} requires an argument.", ctx)
        return super().parse_args(ctx, before + rest)


def with_client(url: str | None, namespace: str, work: Callable[[Client], Any]) -> Any:
    """Call ``work`` with a client, and report any fencepost error in one line."""
    try:
        server = url or server_of(click.get_current_context().meta[_DATA])
        with Client(server, namespace=namespace) as client:
            return work(client)
    except FencepostError as error:
        raise click.ClickException(printable(error)) from error


def read_or_skip(name: str, read: Callable[..., T], *args: Any) -> list[T]:
    """Return ``[read(*args)]``, or warn and return ``[]`` so that one bad key hides no others."""
    try:
        return [read(*args)]
    except ServerError as error:
        echo(f"{name} is left out because it cannot be read: {error}", err=True)
        return []
