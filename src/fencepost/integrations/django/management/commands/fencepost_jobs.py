"""``manage.py fencepost_jobs``: ``fencepost jobs`` for the server in a project's settings."""

import contextlib
import sys
from argparse import Namespace
from collections.abc import Sequence
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError

from fencepost._core.text import printable
from fencepost.integrations.django.clients import get_client


class Command(BaseCommand):
    """Passes all arguments except Django's own to the subcommands of ``fencepost jobs``."""

    help = "List, show, retry and cancel tasks. Run it with --help to see its subcommands."
    requires_system_checks = ()  # An unrelated error must not keep an operator from the queue.

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> Any:
        """Return a parser that collects unknown arguments instead of rejecting them."""
        parser = super().create_parser(prog_name, subcommand, add_help=False, allow_abbrev=False)

        def parse_args(args: Sequence[str]) -> Namespace:
            options, others = parser.parse_known_args(args)
            return Namespace(**vars(options), args=others)

        parser.parse_args = parse_args
        return parser

    def handle(self, *args: str, **options: Any) -> None:
        """Run a subcommand, or list the queues."""
        try:
            import click

            from fencepost.cli.jobs import for_client
        except ImportError as error:
            raise CommandError(f"{error}; install fencepost's cli extra") from error
        with (
            contextlib.redirect_stdout(options.get("stdout") or sys.stdout),
            contextlib.redirect_stderr(options.get("stderr") or sys.stderr),
        ):
            try:
                command = for_client(get_client(), "manage.py fencepost_jobs")
                command.main(args, command.name, standalone_mode=False, show_default=True)
            except click.ClickException as error:
                message = printable(error.format_message())
                raise CommandError(message, returncode=error.exit_code) from error
            except click.Abort:
                raise CommandError("aborted") from None
            except ImproperlyConfigured as error:
                raise CommandError(str(error)) from error
