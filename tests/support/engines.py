"""Keeps background work from being reported as a connection that a test has leaked.

A test may dispose of its engine before it closes its client. A background load can then still hold or
open a connection, which would warn in whichever later test collects it. The connections of an engine
that is never disposed of still warn.
"""

import weakref

from sqlalchemy import Engine, event

_connections = weakref.WeakKeyDictionary()
_disposed = weakref.WeakSet()
_kept = {}


def keep_connections_of_disposed_engines():
    @event.listens_for(Engine, "engine_connect")
    def remember(connection):
        engine, driver = connection.engine, connection.connection.driver_connection
        _connections.setdefault(engine, {})[id(driver)] = driver
        if engine in _disposed:
            _kept[id(driver)] = driver

    @event.listens_for(Engine, "engine_disposed")
    def keep(engine):
        _disposed.add(engine)
        _kept.update(_connections.get(engine, {}))
