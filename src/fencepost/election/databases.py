"""Closes a leader's broken Django connections, so that its next query reconnects.

Django does this between requests, and a leader has none. A working connection stays open, because
it belongs to the application and may hold a cursor, a setting or an advisory lock.
"""

from __future__ import annotations

import sys

from fencepost._core import undocumented
from fencepost._core.aio import django_connections


def close_broken() -> None:
    """Close this thread's broken connections. Only one that has raised an error is tested."""
    for connection in django_connections():
        if connection.connection is None or undocumented.autocommit_is_off(connection):
            continue  # Only the application may end its transaction.
        if undocumented.take_error_flag(connection) and not connection.is_usable():
            connection.close()


async def close_broken_after(error: BaseException | None) -> None:
    """Call ``close_broken`` in the async ORM's thread, if ``error`` comes from a database.

    That thread may be busy, so a leader without such an error does not wait for it.
    """
    if _is_from_database(error):
        await sys.modules["asgiref.sync"].sync_to_async(close_broken)()


def _is_from_database(error: BaseException | None) -> bool:
    if not isinstance(error, Exception):
        return False
    if isinstance(error, ExceptionGroup):
        return any(map(_is_from_database, error.exceptions))
    database_error = getattr(sys.modules.get("django.db"), "Error", ())
    return isinstance(error, database_error) or _is_from_database(error.__context__)
