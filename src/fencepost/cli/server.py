"""Options and error handling for the commands that query a server."""

import contextlib
import functools
from collections.abc import Coroutine, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from fencepost import Client
from fencepost._core.port import run_sync
from fencepost.cli.output import echo, reported, show
from fencepost.cli.params import URL, data_option, is_default, is_typed, setting
from fencepost.errors import FencepostError, ServerError
from fencepost.server import installation
from fencepost.server.directory import server_folder
from fencepost.wire.config import parse_endpoint

url_option = setting("--url", **URL, help="The Redis or Valkey URL.")
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
namespace_option = setting(
    "--namespace",
    default="fp",
    show_default="that of the data folder, or fp",
    help="The namespace of the application's clients.",
)


@dataclass(frozen=True)
class Target:
    """The server and namespace that a command works on, and the form of its output."""

    url: str | None
    data: Path
    namespace: str
    as_json: bool

    @functools.cached_property
    def client(self) -> Client:
        """A client that is closed when the command ends. Without a URL, the folder decides."""
        client = Client(self.url or server_of(self.data), namespace=self.namespace)
        return click.get_current_context().with_resource(client)

    def describe(self, kind: str, name: str) -> str:
        """Name a queue or a cache together with its namespace."""
        return f"{kind} {name!r} in namespace {self.namespace!r}"

    def print(self, value: object, lines: Iterable[str], *, ok: bool = True) -> None:
        """Print ``value`` as JSON or ``lines`` as text, and exit with status 1 unless ``ok``."""
        show(self.as_json, value, lines)
        if not ok:
            raise SystemExit(1)


def server_options(command: Any) -> Any:
    """Add ``--url``, ``--data``, ``--namespace`` and ``--json``, and pass them as a ``Target``."""

    @functools.wraps(command)
    def run(*, url: str | None, data: Path, namespace: str, as_json: bool, **own: Any) -> Any:
        url, namespace = resolve(url, data, namespace)
        click.get_current_context().obj = Target(url, data, namespace, as_json)
        return pass_target(command)(**own)

    return url_option(data_option(namespace_option(json_option(run))))


def pass_target(command: Any) -> Any:
    """Pass the group's ``Target`` to a subcommand, and report any fencepost error in one line."""
    return click.pass_obj(reported()(command))


def resolve(url: str | None, data: Path, namespace: str) -> tuple[str | None, str]:
    """Return the URL and the namespace to use. The URL is None if the data folder decides."""
    url = None if url == installation.EMBEDDED else url
    if url and is_default("data") and not _records_server(data, url):
        return url, namespace  # A folder that happens to be here is another installation.
    source = click.get_current_context().get_parameter_source
    with reported(OSError):
        # The command line overrides the environment, except where that supplies a password.
        overrides_url = is_typed("data") and source("url") is ParameterSource.ENVIRONMENT
        if overrides_url and server_folder(data) and not installation.read(data).url:
            url = None
        if is_default("namespace"):
            namespace = installation.namespace_of(data) or namespace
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


def read_or_skip[T](name: str, read: Coroutine[Any, Any, T]) -> list[T]:
    """Return ``[run_sync(read)]``, or warn and return ``[]`` so that one bad key hides no others."""
    try:
        return [run_sync(read)]
    except ServerError as error:
        echo(f"{name} is left out because it cannot be read: {error}", err=True)
        return []
