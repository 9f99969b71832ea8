"""``fencepost dashboard``: serve the operations page."""

import contextlib
import socket
from pathlib import Path
from typing import Any

import click

from fencepost import Client
from fencepost.cli.output import echo, log_to_stderr, printable, reported
from fencepost.cli.params import data_option, is_typed, setting
from fencepost.cli.server import namespace_option, resolve, server_of, url_option
from fencepost.operations.root_path import parse_root_path, set_root_path
from fencepost.server import installation
from fencepost.server.directory import server_folder


@click.command()
@url_option
@data_option
@namespace_option
@click.option("--host", default="127.0.0.1", help="Address to listen on.")
@click.option(
    "--port", type=click.IntRange(0, 65535), default=8001, help="Port; 0 picks a free one."
)
@setting(
    "--token",
    envvar="FENCEPOST_DASHBOARD_TOKEN",
    help="Password of at least 16 characters, required beyond loopback. Prefer the environment"
    " variable, because other users of this machine can see command lines.",
)
@click.option(
    "--allow-host", "allowed_hosts", multiple=True, help="Host name to serve. Can be repeated."
)
@click.option("--root-path", default="", help="Path prefix under which a proxy serves the page.")
@click.option("--actions", is_flag=True, help="Allow changes, such as replay, cancel and pause.")
def dashboard(
    url: str | None,
    data: Path,
    namespace: str,
    host: str,
    port: int,
    token: str | None,
    allowed_hosts: tuple[str, ...],
    root_path: str,
    actions: bool,
) -> None:
    """Serve a web page with queues, flush lag, locks, leaders and hot keys."""
    try:
        import uvicorn

        from fencepost.dashboard.access import is_loopback
        from fencepost.dashboard.app import create_app
    except ModuleNotFoundError as error:
        raise click.ClickException(f"{error}; install the dashboard extra") from error
    url, namespace = resolve(url, data, namespace)
    host = host.strip().strip("[]")
    if token is None and (allowed_hosts or root_path or not is_loopback(host)):
        raise click.UsageError(
            "--allow-host, --root-path and a public --host let other machines see job arguments; "
            "set FENCEPOST_DASHBOARD_TOKEN to a random password of at least 16 characters"
        )
    url_host = f"[{host}]" if ":" in host else host
    with reported():
        root = parse_root_path(root_path)
        with Client(_server(url, data), namespace=namespace) as client:
            app = create_app(
                client,
                token=token,
                local_only=token is None,
                allowed_hosts=(url_host, *allowed_hosts),
                actions=actions,
            )

            async def mounted(scope: Any, receive: Any, send: Any) -> None:
                if scope["type"] == "http":
                    set_root_path(scope, root)
                await app(scope, receive, send)

            client.command("PING")  # Report a wrong URL now rather than on the first page.
            config = uvicorn.Config(
                mounted, ws="none", log_config=None, timeout_graceful_shutdown=5
            )
            with _listen(host, port) as listener, contextlib.suppress(KeyboardInterrupt):
                log_to_stderr()
                echo(
                    f"the dashboard is on http://{url_host}:{listener.getsockname()[1]}{root} "
                    f"(namespace {namespace!r}, {'actions enabled' if actions else 'read-only'})"
                )
                uvicorn.Server(config).run([listener])


def _server(url: str | None, data: Path) -> str | Path:
    """Return the server to watch. An embedded server in ``--data`` takes precedence over a URL."""
    if is_typed("data") and data.is_dir() and not installation.read(data).url:
        if folder := server_folder(data.absolute()):
            return folder
        if installation.namespace_of(data) is None:  # The application may start later.
            return data.absolute()
    return url or server_of(data)


def _listen(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family)
    except OSError as error:
        message = f"cannot listen: {error.strerror}; pass another --host or --port"
        raise click.ClickException(printable(message)) from error
