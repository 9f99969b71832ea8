"""Runs SQLAlchemy's statements on the calling thread's Django connection, in its transaction.

They bypass Django's cursors, so ``assertNumQueries`` does not count them.
"""

import functools
from typing import Any

from django.db import connections
from sqlalchemy import Connection, Engine, NullPool

from fencepost.integrations.django.db.database import get_engine


def borrow(using: str) -> Connection:
    """Return the ORM's connection. Closing the result leaves it and its transaction open."""
    connections[using].cursor().close()  # This fails if the test may not use the database.
    return _borrowing(get_engine(using), using).connect()


@functools.lru_cache(maxsize=16)
def _borrowing(engine: Engine, using: str) -> Engine:
    # The dialect learns the server's version here. A new one would reconfigure Django's connection.
    engine.connect().close()
    creator: Any = functools.partial(_Driver, using)
    return Engine(NullPool(creator), engine.dialect, engine.url)


class _Driver:
    """The driver's connection behind a Django connection."""

    def __init__(self, using: str) -> None:
        self._connection = connections[using].connection

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def close(self) -> None:
        """Leave the connection and its transaction to Django."""

    rollback = close
