"""SQLAlchemy engines for Django's databases. Relays and likes run their own transactions on them.

The project's database backend opens each connection, so credentials, session settings and the signal
``connection_created`` work as they do for the ORM. SQLAlchemy only pools the connections.
They stay open, so PostgreSQL needs ``dropdb --force`` while a site runs.
"""

import contextlib
import contextvars
import math
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, Error, connections
from django.db.backends.base.creation import TEST_DATABASE_PREFIX
from django.db.backends.signals import connection_created

from fencepost import _lazy
from fencepost._core import uwsgi
from fencepost._core.aio import running_loop
from fencepost.sql.connections.watchdog import Wait

with _lazy.from_extra("sql"):
    from sqlalchemy import URL, Connection, Engine, NullPool, QueuePool, create_engine, event
    from sqlalchemy.exc import DisconnectionError

    from fencepost.sql.connections import connecting, watchdog

_DRIVERS: Final = {
    "sqlite3.dbapi2": "sqlite+pysqlite",
    "psycopg": "postgresql+psycopg",
    "psycopg2": "postgresql+psycopg2",
    "MySQLdb": "mysql+mysqldb",
    "pymysql": "mysql+pymysql",
}
_KEEPALIVE: Final = 60  # Seconds. Gateways silently drop connections after a few idle minutes.
_WRAPPER: Final = "fencepost_django_connection"
_IDENTITY: Final = "fencepost_database_identity"
_destinations: Final[WeakKeyDictionary[Engine, Destination]] = WeakKeyDictionary()
_engines: Final[dict[object, Engine]] = {}

CHECK_INTERVAL = 10.0
"""Seconds for which an answer stays valid, in addition to ``CONN_MAX_AGE``."""
# The user is included, because rotated credentials can leave the old role without privileges.
_POSTGRES: Final = (
    "SELECT extract(epoch FROM pg_postmaster_start_time()), current_database(), session_user"
)
_MYSQL: Final = "SELECT @@hostname, @@port, @@server_id, DATABASE(), CURRENT_USER()"


def get_engine(using: str = DEFAULT_DB_ALIAS) -> Engine:
    """Return the process's engine for an alias in ``DATABASES``.

    The engine has its own connections, so it does not take part in ``transaction.atomic()``.
    """
    wrapper = connections[using]
    identity = (using, wrapper.settings_dict["NAME"])  # Django's test runner changes the name.
    return _engines.get(identity) or _engines.setdefault(identity, _create_engine(wrapper))


def wrapper_of(connection: Connection) -> Any:
    """Return the Django connection that has opened a connection of ``get_engine``."""
    return connection.info[_WRAPPER]


def check_destination(engine: Engine) -> None:
    """Make sure that a write after a pause does not go to a server that was replaced meanwhile."""
    if destination := _destinations.get(engine):
        destination.check()


def _create_engine(wrapper: Any) -> Engine:
    driver = _DRIVERS.get(wrapper.Database.__name__) if hasattr(wrapper, "Database") else None
    if driver is None:
        raise ImproperlyConfigured(
            f"database {wrapper.alias!r} has the ENGINE {wrapper.settings_dict['ENGINE']!r}, whose "
            "driver is not supported; use SQLite, PostgreSQL with psycopg or psycopg2, or MySQL or "
            "MariaDB with mysqlclient or PyMySQL"
        )
    config = wrapper.settings_dict
    name = str(config["NAME"])
    # The creator connects without this address. Journals use it to tell databases apart.
    given = {"host": config["HOST"], "port": config["PORT"], **config["OPTIONS"]}
    host = given.get("unix_socket") or given["host"]
    port = str(given["port"])
    address: Any = {
        "host": str(host) if host else None,
        "port": int(port) if port.isdigit() else None,
    }
    open_wrapper = partial(_connect, wrapper, config["NAME"])

    def connect(record: Any) -> Any:
        opened = record.info[_WRAPPER] = open_wrapper()
        return opened.connection

    url = URL.create(driver, database=name, **({} if wrapper.vendor == "sqlite" else address))
    if name.startswith(TEST_DATABASE_PREFIX) or name == config["TEST"]["NAME"]:
        # An idle connection would prevent dropping the database.
        return create_engine(url, creator=connect, poolclass=NullPool)
    engine = create_engine(url, creator=connect, poolclass=QueuePool, pool_use_lifo=True)
    if wrapper.vendor == "sqlite":
        event.listen(engine, "checkout", partial(_reject_replaced_file, name))
    else:
        destination = _destinations[engine] = Destination(wrapper, open_wrapper)
        event.listen(engine, "checkout", destination.on_checkout)
    return engine


def _reject_replaced_file(path: str, _connection: Any, record: Any, _proxy: Any) -> None:
    inode = _inode(path)
    if record.info.setdefault(_IDENTITY, inode) != inode:
        raise DisconnectionError  # The pool opens another connection.


def _connect(template: Any, database: object) -> Any:
    """Open a Django connection with the current settings, whose password may have been rotated."""
    config = {**template.settings_dict, "NAME": database}
    config["OPTIONS"] = dict(config["OPTIONS"])
    # A request that held the last connection of Django's pool would wait for itself.
    config["OPTIONS"].pop("pool", None)
    if template.vendor == "postgresql":
        config["OPTIONS"].setdefault("keepalives_idle", _KEEPALIVE)
    wrapper = type(template)(config, template.alias)
    wrapper.inc_thread_sharing()
    if template.vendor != "sqlite":
        is_tuned = any(name.startswith("keepalives") for name in template.settings_dict["OPTIONS"])
        wrapper.get_new_connection = partial(_open, ref(wrapper), is_tuned)

    def connect() -> None:
        try:
            wrapper.connect()
            wrapper.commit()  # Without AUTOCOMMIT, receivers may have opened a transaction.
            wrapper.set_autocommit(False)
        except BaseException as error:
            with contextlib.suppress(Error):
                wrapper.close()
            if isinstance(error, Error) and error.__cause__:  # SQLAlchemy needs the driver's error.
                raise error.__cause__ from None
            raise

    # The sync API may be called from an async view, where Django refuses to connect.
    if running_loop() is not None:
        with ThreadPoolExecutor(1) as thread:
            thread.submit(contextvars.copy_context().run, connect).result()
    else:
        connect()
    return wrapper


def _open(reference: ref[Any], is_tuned: bool, parameters: dict[str, Any]) -> Any:
    """Call the backend's ``get_new_connection`` with a time limit."""
    wrapper: Any = reference()
    timeout = connecting.apply_timeout(wrapper.Database.__name__, (), parameters)
    attempt = partial(type(wrapper).get_new_connection, wrapper, parameters)
    address = connecting.address_of(wrapper.vendor, parameters)
    connection = connecting.connect(attempt, address, timeout, wrapper.Database.OperationalError)
    if wrapper.vendor == "postgresql" and not is_tuned:
        watchdog.tuned_by_fencepost.add(connection)
    return connection


def _inode(path: str) -> int | None:
    try:
        return os.stat(path).st_ino
    except OSError:
        return None


# -- An address that leads to another server, as after a change of DNS or a proxy.
#
# Only a new connection can show that, and a read must not wait for one. The ORM opens new connections
# anyway, so they are asked which server they have reached. A process whose ORM does not connect opens
# one for this purpose. Pooled connections stay open for as long as the answer stays the same.


class Destination:
    """Tracks the server that new connections of one database alias reach.

    Args:
        template: A Django connection with the alias and its settings.
        connect: Opens another Django connection.

    Attributes:
        identity: The latest answer, or None before the pool's first connection.
    """

    def __init__(self, template: Any, connect: Callable[[], Any]) -> None:
        self.identity: object = None
        self._database = (template.alias, template.settings_dict["NAME"])
        self._connect = connect
        max_age = template.settings_dict["CONN_MAX_AGE"]
        self._max_age = math.inf if max_age is None else max_age
        self._answered_at = math.inf
        self._started_at = -math.inf
        connection_created.connect(self._on_connection)

    def ask(self, wrapper: Any) -> object:
        """Record and return the identity of the server that a new connection has reached."""
        identity: object
        try:
            # The driver's cursor keeps the query out of the project's query counts.
            with Wait(wrapper.connection), wrapper.connection.cursor() as cursor:
                cursor.execute(_MYSQL if wrapper.vendor == "mysql" else _POSTGRES)
                identity = cursor.fetchone()
        except wrapper.Database.Error:
            identity = object()  # It equals no other, so each check replaces the connections.
        if not wrapper.autocommit:
            with contextlib.suppress(wrapper.Database.Error):  # The next statement reports it.
                wrapper.connection.rollback()
        self.identity = identity
        self._answered_at = time.monotonic()
        return identity

    def check(self) -> None:
        """Ask through a new connection, unless the latest answer is still valid."""
        if not self._has_expired(self._answered_at):
            return
        self._started_at = time.monotonic()
        try:
            wrapper = self._connect()
            with contextlib.closing(wrapper.connection):
                self.ask(wrapper)
        except Exception:  # A server that refuses new connections may still serve the open ones.
            self._answered_at = time.monotonic()

    def on_checkout(self, _connection: Any, record: Any, _proxy: Any) -> None:
        """Reject a pooled connection to a replaced server, or else ``check`` without waiting for it."""
        if _IDENTITY not in record.info:
            record.info[_IDENTITY] = self.ask(record.info[_WRAPPER])
        elif record.info[_IDENTITY] != self.identity:
            raise DisconnectionError
        elif self._has_expired(max(self._answered_at, self._started_at)) and not uwsgi.is_loading():
            self._started_at = time.monotonic()
            with contextlib.suppress(RuntimeError):  # The interpreter is exiting.
                threading.Thread(target=self.check, name="fencepost-database", daemon=True).start()

    def _has_expired(self, since: float) -> bool:
        return time.monotonic() - since >= self._max_age + CHECK_INTERVAL

    def _on_connection(self, connection: Any, **_: object) -> None:
        if (connection.alias, connection.settings_dict["NAME"]) != self._database:
            return
        if connection.allow_thread_sharing or not connection.autocommit:
            return  # It is fencepost's own, or another receiver may have opened a transaction.
        # Asking early keeps the answer valid throughout the request that has connected.
        if time.monotonic() - self._answered_at >= CHECK_INTERVAL / 2:
            self.ask(connection)
