"""Shows the watchdog the ORM's calls during a flush or a load. Other calls are only passed on."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from fencepost._core import sql_limits
from fencepost.sql.connections.watchdog import Wait


def call(connection: Any, method: Callable[..., Any], *args: Any) -> Any:
    """Call a method that waits for the server of a Django connection."""
    block = sql_limits.watched()
    if block is None or not block.active or connection.vendor not in ("postgresql", "mysql"):
        return method(*args)
    with Wait(connection.connection):
        return method(*args)
