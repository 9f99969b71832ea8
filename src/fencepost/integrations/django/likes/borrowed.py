"""Runs the store's reads on the calling thread's Django connection, inside its transaction."""

from __future__ import annotations

from typing import Any

from django.db import connections
from sqlalchemy import Engine, NullPool

from fencepost.likes.sql.lists import ONE_STATEMENT


def borrowing(engine: Engine, using: str) -> Engine:
    """Return an engine like ``engine`` that sends its statements through Django's cursors.

    It opens no connection and sends no statement of its own, because ``assertNumQueries`` would count
    that. Its dialect therefore does not know the server's version. Its errors are those of Django.
    """
    dialect_class: Any = type(engine.dialect)
    # Django takes %s on every database.
    dialect = dialect_class(dbapi=engine.dialect.dbapi, paramstyle="format")
    driver: Any = _Driver
    pool = NullPool(lambda: driver(connections[using]))
    return Engine(pool, dialect, engine.url, execution_options={ONE_STATEMENT: True})


class _Driver:
    """A Django connection in the role of a driver's connection."""

    def __init__(self, wrapper: Any) -> None:
        wrapper.ensure_connection()  # SQLAlchemy would wrap an error of cursor().
        self.cursor = wrapper.cursor

    def close(self) -> None:
        """Leave the connection and its transaction to Django."""

    rollback = close
