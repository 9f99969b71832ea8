"""Keeps background work from being reported as a connection that a test has leaked.

A test may dispose of its engine before it closes its client. A background load can then still hold or
open a connection, which would warn in whichever later test collects it. The connections of an engine
that is never disposed of still warn.
"""

import contextlib
import weakref

from sqlalchemy import Engine, event

_connections = weakref.WeakKeyDictionary()
_disposed = weakref.WeakSet()
_kept = set()


def keep_connections_of_disposed_engines():
    @event.listens_for(Engine, "engine_connect")
    def remember(connection):
        if connection.dialect.name != "sqlite":
            engine, driver = connection.engine, connection.connection.driver_connection
            with contextlib.suppress(TypeError):  # Some connections have no weak references.
                _connections.setdefault(engine, weakref.WeakSet()).add(driver)
            if engine in _disposed:
                _kept.add(driver)

    @event.listens_for(Engine, "engine_disposed")
    def keep(engine):
        _disposed.add(engine)
        with contextlib.suppress(RuntimeError):  # Another thread connects, and keeps its own.
            _kept.update(_connections.get(engine, ()))
