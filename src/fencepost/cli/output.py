"""Print command output and logs without letting stored text control the terminal."""

import contextlib
import json
import logging
import math
import sys
from collections.abc import Iterable, Iterator

import click
import msgspec

from fencepost._core.text import printable
from fencepost.errors import FencepostError

__all__ = ["echo", "echo_json", "printable", "reported", "show", "show_progress"]


def echo(line: object = "", *, err: bool = False) -> None:
    """Print exactly one line. Control characters, including newlines, are escaped."""
    click.echo(printable(line), err=err)


def echo_json(value: object) -> None:
    """Print ``value`` as ASCII JSON.

    Dataclasses become objects, times become ISO 8601 strings and bytes become base64. NaN and the
    infinities become null, because JSON cannot represent them.
    """
    click.echo(json.dumps(_json_value(msgspec.to_builtins(value, enc_hook=str))))


def show(as_json: bool, value: object, lines: Iterable[str]) -> None:
    """Print a command's result: ``value`` as JSON, or else ``lines``."""
    if as_json:
        echo_json(value)
    else:
        for line in lines:
            echo(line)


def show_progress(text: str, *, quiet: bool) -> None:
    """Replace the progress line, if stderr is a terminal. An empty text removes the line."""
    if not quiet and sys.stderr.isatty():
        click.echo(f"\r\x1b[K{text and text + ' …'}", nl=False, err=True)


@contextlib.contextmanager
def reported(*others: type[Exception]) -> Iterator[None]:
    """Turn a fencepost error, or one of ``others``, into one line and exit status 1."""
    expected: tuple[type[Exception], ...] = (FencepostError, *others)
    try:
        yield
    except expected as error:
        raise click.ClickException(printable(error)) from error


def _json_value(value: object) -> object:
    if isinstance(value, dict):
        return {str(key): _json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_json_value(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


# -- Logging for commands that run until they are stopped.


class _TerminalFormatter(logging.Formatter):
    """Escapes control characters, and indents extra lines so that they cannot pass as records."""

    def format(self, record: logging.LogRecord) -> str:
        return "\n  ".join(map(printable, super().format(record).split("\n")))


def log_to_stderr() -> None:
    """Log warnings, recoveries and failed job attempts to standard error.

    An application's own logging configuration takes precedence.
    """
    handler = logging.StreamHandler()
    handler.setFormatter(_TerminalFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(level=logging.WARNING, handlers=[handler])
    logger = logging.getLogger("fencepost")
    logger.setLevel(logger.level or logging.INFO)
