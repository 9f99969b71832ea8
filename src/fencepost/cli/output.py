"""Print command output without letting stored text control the terminal."""

from __future__ import annotations

import json
import math

import click
import msgspec

from fencepost._core.text import printable

__all__ = ["echo", "echo_json", "printable"]


def echo(line: object = "", *, err: bool = False) -> None:
    """Print exactly one line. Control characters, including newlines, are escaped."""
    click.echo(printable(line), err=err)


def echo_json(value: object, *, indent: int | None = None) -> None:
    """Print ``value`` as ASCII JSON.

    Dataclasses become objects, times become ISO 8601 strings and bytes become base64. NaN and the
    infinities become null, because JSON cannot represent them.
    """
    click.echo(json.dumps(_json_value(msgspec.to_builtins(value, enc_hook=str)), indent=indent))


def _json_value(value: object) -> object:
    if isinstance(value, dict):
        return {str(key): _json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_json_value(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value
