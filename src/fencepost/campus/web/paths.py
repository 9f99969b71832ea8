"""Paths with and without the prefix under which campus is served.

Code and templates handle paths without the prefix, and add it when they write a link or a header.
"""

import re
from typing import Final
from urllib.parse import quote

lazy from starlette.requests import HTTPConnection
lazy from starlette.types import Scope

# Browsers read "//" and "/\" as the start of another host, and ".." could leave the prefix.
_LOCAL: Final = re.compile(r"/(?:users/[\w.%~-]+|(?:[\w-]+/)*[\w-]*)(?:[?#][!-~]*)?", re.ASCII)
_LOCAL_MAX: Final = 2600  # A search has 200 characters, and an escaped one up to 12 bytes.


def root(request: HTTPConnection) -> str:
    """Return the prefix for links, which is empty or starts with a slash."""
    return quote(request.scope.get("root_path", "").rstrip("/"))


def route_path(scope: Scope) -> str:
    """Return the path that the router matches, which excludes the prefix."""
    path: str = scope["path"]
    prefix: str = scope.get("root_path", "")
    return path.removeprefix(prefix) if path.startswith(f"{prefix}/") else path


def local_page(target: str) -> str:
    """Return ``target`` if a redirect to it stays within campus, or else an empty string."""
    return target if len(target) <= _LOCAL_MAX and _LOCAL.fullmatch(target) else ""


def current_page(request: HTTPConnection) -> str:
    """Return the requested page without its one-time notice, as a target for after sign-in."""
    query = request.url.remove_query_params("notice").query
    path = quote(route_path(request.scope))
    return local_page(f"{path}?{query}" if query else path) or local_page(path)
