"""Closes Django's database connections in code that runs outside a request.

Django closes connections at the end of a request. A worker thread or a leader has no request, so its
connections would stay open even after they break.
"""

import sys
from typing import Any

from fencepost._libraries.django import loaded, undocumented


def django_connections(*, or_all: bool = False) -> list[Any]:
    """Return the connections that this thread has used.

    Args:
        or_all: On Django 4.0 and earlier, return every connection instead of none.
    """
    db = loaded("django.db")
    try:
        return [] if db is None else db.connections.all(initialized_only=True)
    except TypeError:
        # Django 4.0 and earlier lack that parameter. They do not mark a TestCase's transaction
        # either, so work that waited for the end of a transaction would never run in tests.
        return db.connections.all() if or_all else []


def close_connections(*, only_obsolete: bool = False) -> None:
    """Close the connections of this thread, which must belong to fencepost."""
    if (db := loaded("django.db")) is not None:
        if only_obsolete:
            db.close_old_connections()
        else:
            db.connections.close_all()


def close_broken() -> None:
    """Close this thread's broken connections. Only one that has raised an error is tested.

    A working connection stays open, because it belongs to the application and may hold a cursor, a
    setting or an advisory lock.
    """
    for connection in django_connections(or_all=True):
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
    database_error = getattr(loaded("django.db"), "Error", ())
    return isinstance(error, database_error) or _is_from_database(error.__context__)
