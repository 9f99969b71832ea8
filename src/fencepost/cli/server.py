"""Options and error handling for the commands that query a server."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

from fencepost import Client
from fencepost.cli.output import echo, printable
from fencepost.errors import FencepostError, ServerError

T = TypeVar("T")

json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
namespace_option = click.option(
    "--namespace",
    envvar="FENCEPOST_NAMESPACE",
    default="fp",
    show_default=True,
    show_envvar=True,
    help="The namespace of the application's clients.",
)


def server_options(command: Any) -> Any:
    """Add the ``--url``, ``--namespace`` and ``--json`` options to a command."""
    url = click.option(
        "--url", envvar="FENCEPOST_URL", show_envvar=True, help="The Redis or Valkey URL."
    )
    return url(namespace_option(json_option(command)))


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
    if url is None:
        raise click.UsageError("pass --url or set FENCEPOST_URL")
    try:
        with Client.from_url(url, namespace=namespace) as client:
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
