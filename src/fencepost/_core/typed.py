"""Correct settings that people type or paste, where only one meaning is possible."""

import contextlib
import os
import re
from collections.abc import Iterable

from fencepost.observe import log


def local_path(text: str | os.PathLike[str]) -> str:
    """Trim a path and expand ``~``, unless something already exists under the literal name."""
    literal = os.fspath(text)
    corrected = os.path.expanduser(literal.strip())
    if corrected != literal and os.path.exists(literal):
        log.warning("%r exists, so it is used as it is written instead of %r", literal, corrected)
        return literal
    return corrected


def service_url(text: str) -> str:
    """Trim the URL of a server or a database, and correct the path of a SQLite file."""
    scheme, _, path = text.lstrip().partition(":///")
    is_file = scheme.startswith("sqlite") and path and "?" not in path
    return f"{scheme}:///{local_path(path)}" if is_file else text.strip()


def host_names(values: Iterable[str]) -> list[str]:
    """Return the names in lists of hosts or URLs, as they appear in a Host header without a port."""
    names = []
    for value in re.findall(r"[^\s,;]+", " ".join(values).lower()):
        name = value.rpartition("://")[2].partition("/")[0] or value
        is_bare_ipv6 = name.count(":") > 1 and not name.startswith("[")
        name = f"[{name}]" if is_bare_ipv6 else re.sub(r":\d*$", "", name)
        with contextlib.suppress(UnicodeError):
            name = name.encode("idna").decode()
        names.append(name)
    return names
