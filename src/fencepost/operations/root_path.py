"""Serves an ASGI application under a path prefix, behind a reverse proxy."""

import re
from collections.abc import MutableMapping
from typing import Any

from fencepost.errors import Refused


def parse_root_path(text: str) -> str:
    """Return a prefix with a leading slash and without a trailing one.

    Raises:
        Refused: The prefix is not a plain path.
    """
    path = "/" + text.strip().removeprefix("/")
    if not re.fullmatch(r"(/[\w~-][\w.~-]*)*/?", path, re.ASCII):
        raise Refused(f"--root-path must be a path such as /apps/campus, got {text!r}")
    return path.rstrip("/")


def set_root_path(scope: MutableMapping[str, Any], root: str) -> None:
    """Place a request under ``root``, whether or not the proxy has removed that prefix."""
    path = scope["path"]
    if path == root:
        scope["path"] = f"{root}/"
    elif not path.startswith(f"{root}/"):
        scope["path"] = root + path
    scope["root_path"] = root
