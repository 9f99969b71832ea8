"""``fencepost dashboard``: serve the operations page."""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path

import click

from fencepost import Client
from fencepost.cli.log import log_to_stderr
from fencepost.cli.output import echo, printable
from fencepost.cli.server import namespace_option
from fencepost.errors import FencepostError


@click.command(context_settings={"show_default": True})
@click.option("--url", envvar="FENCEPOST_URL", show_envvar=True, help="The Redis or Valkey URL.")
@click.option(
    "--data",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="The folder of an embedded server, to use instead of the URL.",
)
@namespace_option
@click.option("--host", default="127.0.0.1", help="Address to listen on.")
@click.option(
    "--port", type=click.IntRange(0, 65535), default=8001, help="Port; 0 picks a free one."
)
@click.option(
    "--token",
    envvar="FENCEPOST_DASHBOARD_TOKEN",
    show_envvar=True,
    help="Password of at least 16 characters, required beyond loopback. Prefer the environment"
    " variable, because other users of this machine can see command lines.",
)
@click.option(
    "--allow-host", "allowed_hosts", multiple=True, help="Host name to serve. Can be repeated."
)
@click.option("--actions", is_flag=True, help="Allow retry, discard, pause and invalidate.")
def dashboard(
    url: str | None,
    data: Path | None,
    namespace: str,
    host: str,
    port: int,
    token: str | None,
    allowed_hosts: tuple[str, ...],
    actions: bool,
) -> None:
    """Serve a web page with queues, flush lag, locks, leaders and hot keys."""
    try:
        import uvicorn

        from fencepost.dashboard.access import is_loopback
        from fencepost.dashboard.app import create_app
    except ModuleNotFoundError as error:
        raise click.ClickException(f"{error}; install the dashboard extra") from error
    if data is None and not url:
        raise click.UsageError("pass --url or --data, or set FENCEPOST_URL")
    if token is None and (allowed_hosts or not is_loopback(host)):
        raise click.UsageError("set FENCEPOST_DASHBOARD_TOKEN to allow access beyond loopback")
    ipv6 = ":" in host
    url_host = f"[{host}]" if ipv6 else host
    try:
        with Client(url if data is None else data.absolute(), namespace=namespace) as client:
            app = create_app(
                client,
                token=token,
                local_only=token is None,
                allowed_hosts=(url_host, *allowed_hosts),
                actions=actions,
            )
            client.command("PING")  # Report a wrong URL now rather than on the first page.
            config = uvicorn.Config(app, ws="none", log_config=None, timeout_graceful_shutdown=5)
            with _listen(host, port, ipv6) as listener, contextlib.suppress(KeyboardInterrupt):
                log_to_stderr()
                echo(
                    f"the dashboard is on http://{url_host}:{listener.getsockname()[1]} "
                    f"(namespace {namespace!r}, {'actions enabled' if actions else 'read-only'})"
                )
                uvicorn.Server(config).run([listener])
    except FencepostError as error:
        raise click.ClickException(printable(error)) from error


def _listen(host: str, port: int, ipv6: bool) -> socket.socket:
    try:
        return socket.create_server(
            (host, port), family=socket.AF_INET6 if ipv6 else socket.AF_INET
        )
    except OSError as error:
        message = f"cannot listen: {error.strerror}; pass another --host or --port"
        raise click.ClickException(printable(message)) from error
