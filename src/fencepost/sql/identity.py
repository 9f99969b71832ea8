"""Identify the database behind an engine, so that a copy is not mistaken for the original.

A copy has the same rows, so no stored id can do this. A database is known by two names instead. Its
address stays the same in a failover. What the server reports stays the same through a pooler, another
driver or another host name.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, Engine

from fencepost.journal.owner import Database
from fencepost.sql.fence import fences
from fencepost.sql.transactions import transact, transact_async

_LOCAL_HOSTS: Final = ("", "localhost", "127.0.0.1", "::1")
_POSTGRES: Final = (
    "SELECT current_database(), current_setting('port'), current_schema(), "
    "(SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass('fencepost_fence')), "
    "has_function_privilege(to_regproc('pg_control_system')::oid, 'EXECUTE')"
)


def identifier(engine: Any, server: str) -> Callable[[], Any] | None:
    """Return a plain or async function that identifies an engine's database, or None.

    Args:
        engine: A store's ``engine`` attribute, which need not be SQLAlchemy's.
        server: The client's ``location``.
    """
    work = partial(_identify, server)
    if isinstance(engine, Engine):
        return partial(transact, engine, work, write=False)
    if isinstance(getattr(engine, "sync_engine", None), Engine):
        return partial(transact_async, engine, work, write=False)
    return None


def _identify(server: str, connection: Connection) -> Database:
    if connection.dialect.name == "sqlite":
        return _sqlite_file(server, connection)
    query, url = connection.exec_driver_sql, connection.engine.url
    schema = connection.schema_for_object(fences)
    if connection.dialect.name == "postgresql":
        kind, (database, port, default, found, permitted) = "PostgreSQL", query(_POSTGRES).one()
        name = f"{database}.{schema or found or default}"
        system = "SELECT system_identifier FROM pg_control_system()"
        instance = [port, query(system).scalar() if permitted else ""]
    else:
        database, *instance = query("SELECT DATABASE(), @@hostname, @@port, @@datadir").one()
        kind, name = "MySQL", schema or database
    host = str(url.query.get("unix_socket") or url.query.get("host") or url.host or "")
    address = f"{host or 'localhost'}:{url.port or url.query.get('port', '')}".rstrip(":")
    if host in _LOCAL_HOSTS or host.startswith("/"):
        address += f" on {socket.gethostname()}"
    return Database(f"{kind} database {name} at {address}", (f"{instance}/{name}",))


def _sqlite_file(server: str, connection: Connection) -> Database:
    files = {row[1]: row[2] for row in connection.exec_driver_sql("PRAGMA database_list")}
    host = socket.gethostname()
    if not files["main"]:
        return Database(f"in-memory SQLite database of process {os.getpid()} on {host}")
    path, aliases = os.path.realpath(files["main"]), []
    if os.path.exists(path):  # Containers can mount one file under different paths.
        status = os.stat(path)
        aliases.append(f"inode {status.st_dev}:{status.st_ino}")
    if server.startswith("embedded:"):  # A data folder can be moved or restored as a whole.
        aliases.append(os.path.relpath(path, os.path.realpath(server.removeprefix("embedded:"))))
    return Database(f"SQLite file {path} on {host}", tuple(aliases))
